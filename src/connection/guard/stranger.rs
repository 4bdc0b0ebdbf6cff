//! A connection to the peer port that has not shown that it is a member's.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nezha_transport::ClientCertificate;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, StatusCode, Version};

use super::cluster::Entry;
use super::peer_guard::{NAME_MEMBERS, PeerGuard, SHARE_SECRET};
use crate::transport::Io;

/// Interval at which an open connection looks for changes that no event reports, such as the feature level.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Decides, call by call, whether one such connection is served.
pub(crate) struct Stranger {
    guard: Arc<PeerGuard>,
    from: SocketAddr,
    /// Set if the port tells members by their certificates.
    certificate: Option<ClientCertificate>,
    /// Whether a member with the host of the certificate has become known.
    is_member: AtomicBool,
    /// Whether it may have open streams.
    was_served: AtomicBool,
}

/// Finds out who has opened a connection. Returns no [`Stranger`] for a member.
///
/// Errors: the connection has failed, or its certificate is refused.
pub(crate) async fn identify(
    guard: &Arc<PeerGuard>,
    stream: Box<dyn Io>,
    certificate: Option<ClientCertificate>,
    from: SocketAddr,
) -> io::Result<(Box<dyn Io>, Option<Arc<Stranger>>)> {
    let (stream, has_secret) = guard.respond(stream).await?;
    let certificate = match certificate {
        Some(certificate) if guard.may_be_user(&certificate).await => Some(certificate),
        _ if guard.requires_secret() && !has_secret => None,
        _ => return Ok((stream, None)),
    };
    let stranger = Stranger {
        guard: guard.clone(),
        from,
        certificate,
        is_member: AtomicBool::new(false),
        was_served: AtomicBool::new(false),
    };
    if stranger.certificate.is_some() {
        // No response, as for a certificate without an allowed name.
        stranger.check().map_err(io::Error::other)?;
    }
    Ok((stream, Some(Arc::new(stranger))))
}

impl Stranger {
    /// Checks that the connection may be served now.
    fn check(&self) -> Result<(), Status> {
        if self.is_member.load(Ordering::Relaxed) || self.guard.serves_strangers() {
            return Ok(());
        }
        let cluster = &self.guard.cluster;
        let reason = match &self.certificate {
            Some(certificate) if cluster.has_host_of(certificate) => {
                self.is_member.store(true, Ordering::Relaxed);
                return Ok(());
            }
            // A member that has not caught up may lack the newest members, and need them to elect a leader.
            Some(certificate) if cluster.entry() == Entry::Unknown && certificate.has_hosts() => {
                return Ok(());
            }
            Some(_) => {
                cluster.refresh_members();
                format!(
                    "the certificate is not valid for a member's host. If it is a member's, {NAME_MEMBERS}"
                )
            }
            None => format!("the caller has not proven their secret. If it is a member, {SHARE_SECRET}"),
        };
        if cluster.entry() != Entry::Closed {
            return Err(Status::unavailable(format!(
                "until it has caught up, this peer port serves only members, and {reason}"
            )));
        }
        tracing::warn!(from = %self.from, reason, "refused a caller of the peer port");
        Err(Status::unauthenticated(format!(
            "this peer port serves only members, and {reason}"
        )))
    }

    /// Returns the response to `request` if it must not be served.
    pub(crate) fn refuse(&self, request: &Request<Body>) -> Option<Response<Body>> {
        let Err(refusal) = self.check() else {
            self.was_served.store(true, Ordering::Relaxed);
            return None;
        };
        let mut response = refusal.into_http();
        if request.version() != Version::HTTP_2 {
            *response.status_mut() = StatusCode::UNAUTHORIZED;
        }
        Some(response)
    }

    /// Waits until the connection must be closed, because its streams may no longer be served.
    pub(crate) async fn expelled(&self) {
        while !self.was_served.load(Ordering::Relaxed) || self.check().is_ok() {
            let _ = tokio::time::timeout(CHECK_INTERVAL, self.guard.cluster.users_changed()).await;
        }
    }
}

//! Reports the node's state to systemd, for units with `Type=notify`.
//!
//! `systemctl start` returns once the member has caught up, so a rolling restart never loses the majority. It
//! does not insist on a majority, however, because the operator may start the other machines only afterwards.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use nezha_server::NodeState;

/// Report startup as complete after this long without a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Report startup as complete after this long even if the member still lags, because the machine's boot waits
/// for it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether systemd has started this process.
pub(super) fn is_supervisor() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Sends `assignments`, one per line, as `sd_notify(3)` describes.
fn notify(assignments: &str) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET")
        && let Err(error) = send(&socket, assignments)
    {
        tracing::warn!(%error, "notifying systemd failed");
    }
}

/// `socket` is a path, or `@` and a name in the abstract namespace. The crate sd-notify knows only paths.
fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
}

/// Sets the text that `systemctl status` shows.
pub(super) fn set_status(text: &str) {
    notify(&format!("STATUS={text}\n"));
}

/// Completes the start of a new member, whose next steps need the other members.
pub(super) fn report_waiting() {
    notify("READY=1\nSTATUS=no data yet: waiting for the other members or the restore\n");
}

/// Reports a requested stop. Not for failures: systemd would kill a process that executes its program again.
pub(super) fn report_stopping() {
    notify("STOPPING=1\nSTATUS=stopping\n");
}

/// Completes the start, and then reports each change of the role. Returns at once without systemd.
pub(super) async fn report_state(state: Arc<NodeState>) {
    if !is_supervisor() {
        return;
    }
    let began = Instant::now();
    let mut had_leader = began;
    let mut reported = None;
    loop {
        let info = state.responder.leader_info();
        let status = match &info.leader {
            None => "no leader, waiting for a majority of the members".to_owned(),
            Some(_) if !state.readiness.is_ready() => "catching up with the Raft log".to_owned(),
            Some(leader) if leader.id == state.node_id => "serving as the leader".to_owned(),
            Some(leader) => format!("serving, the leader is {}", leader.endpoint),
        };
        let status = state
            .raft
            .monitor()
            .health()
            .why_unready()
            .map_or(status, str::to_owned);
        if info.leader.is_some() {
            had_leader = Instant::now();
        }
        let is_started = state.readiness.is_ready()
            || had_leader.elapsed() > LEADER_TIMEOUT
            || began.elapsed() > CATCH_UP_TIMEOUT;
        let current = Some((status.clone(), is_started));
        if reported != current {
            reported = current;
            set_status(&status);
            if is_started {
                notify("READY=1\n");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a name with `@` was taken for a path, so such a supervisor waited forever.
    #[test]
    fn the_socket_may_be_a_path_or_an_abstract_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = format!("{}/notify", dir.path().display());
        for (socket, address) in [
            (path.clone(), SocketAddr::from_pathname(&path)),
            (format!("@{path}"), SocketAddr::from_abstract_name(&path)),
        ] {
            let supervisor = UnixDatagram::bind_addr(&address.unwrap()).unwrap();
            supervisor.set_nonblocking(true).unwrap();
            send(socket.as_ref(), "READY=1\n").unwrap();
            let mut received = [0; 64];
            let len = supervisor.recv(&mut received).unwrap();
            assert_eq!(&received[..len], b"READY=1\n", "{socket}");
        }
    }
}

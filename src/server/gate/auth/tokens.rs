//! Issues and verifies tokens. The key is replicated, so each member accepts them, also after a restart.
//!
//! ```text
//! version "1" . user id . login revision . expiry in ms since 1970 . HMAC-SHA256 in base64url
//! ```
//!
//! The HMAC covers the cluster id and the other fields. Only the member at which a token is used extends its
//! lifetime, and only until it restarts.

use std::num::NonZero;
use std::time::{Duration, SystemTime};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use lru::LruCache;
use nezha_api::log::Secret;
use nezha_store::system::auth::{Caller, Settings};
use parking_lot::Mutex;

use crate::config::AuthOptions;

/// Number of verified tokens that a member keeps. An evicted token loses the extension of its lifetime.
const CACHED_MAX: NonZero<usize> = NonZero::new(100_000).expect("it is above zero");

/// The tokens of one member.
pub struct Tokens {
    cluster_id: u64,
    ttl_ms: u64,
    is_sliding: bool,
    /// The caller and the expiry of each verified token.
    verified: Mutex<LruCache<String, (Caller, u64)>>,
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Returns the caller and the expiry that a token claims, without verifying them.
pub(super) fn claims(token: &str) -> Option<(Caller, u64)> {
    let mut numbers = token
        .strip_prefix("1.")?
        .split('.')
        .map_while(|text| text.parse().ok());
    let caller = Caller {
        user_id: numbers.next()?,
        login_revision: numbers.next()?,
    };
    Some((caller, numbers.next()?))
}

impl Tokens {
    pub(super) fn new(options: &AuthOptions, cluster_id: u64) -> Self {
        let ttl = Duration::from_secs(options.auth_token_ttl.into());
        // A bounded cache would allocate its whole capacity at once.
        let mut verified = LruCache::unbounded();
        verified.resize(CACHED_MAX);
        Self {
            cluster_id,
            ttl_ms: options.auth_token.ttl.unwrap_or(ttl).as_millis() as u64,
            is_sliding: options.auth_token.is_sliding,
            verified: Mutex::new(verified),
        }
    }

    /// Returns a new token of `caller`.
    pub fn issue(&self, key: &Secret, caller: Caller) -> String {
        self.encode(key, caller, now_ms() + self.ttl_ms)
    }

    fn encode(&self, key: &Secret, caller: Caller, expiry: u64) -> String {
        let claims = format!("1.{}.{}.{expiry}", caller.user_id, caller.login_revision);
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key.bytes);
        let signature = hmac::sign(&key, format!("{}.{claims}", self.cluster_id).as_bytes());
        format!("{claims}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }

    /// Returns the caller of a token, unless it is forged or has expired. Its user may no longer exist.
    pub(super) fn verify(&self, settings: &Settings, token: &str) -> Option<Caller> {
        let (key, now) = (settings.token_key.as_ref()?, now_ms());
        let extend = |(caller, expiry): &mut (Caller, u64)| {
            let is_valid = now < *expiry;
            if is_valid && self.is_sliding {
                *expiry = (*expiry).max(now + self.ttl_ms);
            }
            is_valid.then_some(*caller)
        };
        if let Some(claims) = self.verified.lock().get_mut(token) {
            return extend(claims);
        }
        let mut claims = claims(token)?;
        verify_slices_are_equal(self.encode(key, claims.0, claims.1).as_bytes(), token.as_bytes()).ok()?;
        let caller = extend(&mut claims)?;
        self.verified.lock().put(token.to_owned(), claims);
        Some(caller)
    }
}

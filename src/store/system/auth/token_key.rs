//! Creates the key that signs tokens, and keeps it out of backups.
//!
//! A **private** key never appears in a backup. State hashes omit it too, so that a restored backup has the
//! same hash as its cluster. All new keys are private; only data written by 0.2.0 has others.

use std::borrow::Cow;

use nezha_api::log::TokenKey;
use nezha_api::log::auth_change::Change;
use nezha_api::log::request::Request;
use prost::Message;

use super::rows::Settings;
use crate::system::row::SystemRow;

/// Returns a random private key, for a cluster that has removed `former_members` members so far.
pub fn generate(former_members: u64) -> TokenKey {
    TokenKey {
        bytes: rand::random::<[u8; 32]>().to_vec().into(),
        is_private: true,
        former_members,
    }
}

/// Removes the bytes of a private key from `request`. Returns whether it has such a key.
pub(crate) fn redact_request(request: &mut Request) -> bool {
    let key = match request {
        Request::Import(import) => import.token_key.as_mut(),
        Request::Auth(auth) => match &mut auth.change {
            Some(Change::Enable(key) | Change::ReplaceTokenKey(key)) => Some(key),
            _ => None,
        },
        _ => None,
    };
    redact(key)
}

/// Returns the value of a row of the system table, without the bytes of a private key.
pub(crate) fn redact_row<'v>(key: &[u8], value: &'v [u8]) -> Cow<'v, [u8]> {
    if key == [Settings::TABLE]
        && let Ok(mut settings) = Settings::decode(value)
        && redact(settings.token_key.as_mut())
    {
        return settings.encode_to_vec().into();
    }
    value.into()
}

fn redact(key: Option<&mut TokenKey>) -> bool {
    key.filter(|key| key.is_private)
        .map(|key| key.bytes.clear())
        .is_some()
}

//! Recognizes the log of an idle cluster, which a continuous backup need not copy at once.

use bytes::Bytes;
use nezha_api::log::{self, request::Request};
use nezha_api::peer::{Entries, entry::Payload};
use nezha_vlog::Command;
use prost::Message;

/// Whether log entries, as `ReadLog` returns them, hold nothing but the time and the progress of backups. The
/// revision cannot tell, because changes to users and leases leave it as it is.
pub fn is_idle_log(entries: Bytes) -> bool {
    Entries::decode(entries).is_ok_and(|decoded| {
        let mut requests = decoded
            .entries
            .into_iter()
            .map(|entry| request_of(entry.payload?));
        requests.all(|request| matches!(request, Some(Request::ClockMs(_) | Request::Backup(_))))
    })
}

/// See `src/store/command.rs` for the layout.
fn request_of(payload: Payload) -> Option<Request> {
    let Payload::Command(command) = payload else {
        return None;
    };
    let command = Command::from_bytes(command).ok()?;
    let mut request = command.request();
    log::Header::decode_length_delimited(&mut request).ok()?;
    log::Request::decode(request).ok()?.request
}

#[cfg(test)]
mod tests {
    use nezha_api::peer::Entry;

    use super::*;

    fn command(request: Request) -> Command {
        let mut bytes = log::Header::default().encode_length_delimited_to_vec();
        request.encode(&mut bytes);
        Command::with_request(&bytes, &[])
    }

    #[test]
    fn any_other_entry_ends_an_idle_period() {
        let is_idle_with = |last: Command| {
            let progress = Request::Backup(log::BackupProgress::default());
            let commands = [command(Request::ClockMs(1)), command(progress), last];
            let entries = commands.map(|command| Entry {
                log_id: None,
                payload: Some(Payload::Command(command.seal(1).as_bytes().clone())),
            });
            let entries = entries.into();
            is_idle_log(Entries { entries }.encode_to_vec().into())
        };
        assert!(is_idle_with(command(Request::ClockMs(2))));
        assert!(!is_idle_with(Command::put(b"key", b"value")));
        assert!(!is_idle_with(command(Request::Auth(Default::default()))));
        assert!(!is_idle_with(command(Request::LeaseGrant(Default::default()))));
    }
}

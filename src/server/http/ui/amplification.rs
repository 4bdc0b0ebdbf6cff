//! Shows write amplification, the number that Nezha's design is about, and splits it by cause so that a high
//! value explains itself.

use maud::{Markup, html};

use super::widgets::{RATIO_BYTES_MIN, bar, fact, note, ratio, size};
use crate::metrics::disk_writes::DiskWrites;

/// Renders `writes` relative to `put_bytes`, the keys and values that the member has appended to its log,
/// before compression.
pub(super) fn render(writes: Option<DiskWrites>, put_bytes: u64) -> Markup {
    if put_bytes < RATIO_BYTES_MIN {
        return note("Appears once clients have put 1 MiB.");
    }
    let Some(writes) = writes else {
        return note("Unknown, because the kernel does not count the writes to this file system.");
    };
    let parts = [
        ("log", writes.log, "log", "keys, compressed values and headers"),
        (
            "padding",
            writes.padding,
            "padding",
            "whole blocks for small syncs",
        ),
        ("index", writes.index, "index", "RocksDB's table files"),
        ("gc", writes.gc, "GC", "copied values, and snapshots"),
    ];
    let total = parts.iter().map(|part| part.1).sum();
    let value = html! {
        (ratio(total, put_bytes))
        small { (size(total)) " written for " (size(put_bytes)) " put" }
    };
    html! {
        dl { (fact("Bytes written per byte put", value)) }
        div {
            (bar(&parts.map(|(class, bytes, ..)| (class, bytes)), total))
            p.legend {
                @for (class, bytes, name, content) in parts {
                    span {
                        (bar(&[(class, 1)], 1)) b { (ratio(bytes, put_bytes)) } " " (name)
                        small { (content) }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_add_up_and_uncounted_writes_give_no_number() {
        let writes = DiskWrites {
            log: 110 << 20,
            padding: 200 << 20,
            index: 5 << 20,
            gc: 35 << 20,
        };
        let page = render(Some(writes), 100 << 20).into_string();
        for text in [
            "3.50<",
            "1.10</b> log",
            "2.00</b> padding",
            "0.05</b> index",
            "0.35</b> GC",
        ] {
            assert!(page.contains(text), "{text}: {page}");
        }
        let on_tmpfs = render(None, 100 << 20).into_string();
        assert!(on_tmpfs.contains("Unknown"), "{on_tmpfs}");
    }
}

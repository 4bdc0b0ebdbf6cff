//! Selects the ports of a local cluster.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

/// First client port and first peer port of a cluster that keeps its data. They must not change, because its
/// members store their addresses.
const DEFAULTS: (u16, u16) = (7379, 7479);
/// Ports of a temporary cluster. Linux uses higher ones for outgoing connections, which could otherwise take
/// the port of a node during its start.
const TEMPORARY: Range<u16> = 20_000..32_000;
const ATTEMPTS: usize = 100;

/// Returns the first client port and the first peer port. Each starts a range of `nodes` ports.
///
/// Errors: the ranges overlap or exceed 65535, or no ports are free.
pub(super) fn select(
    nodes: u16,
    (client, peer): (Option<u16>, Option<u16>),
    is_temporary: bool,
) -> Result<(u16, u16), String> {
    let defaults = if is_temporary { find_free(nodes)? } else { DEFAULTS };
    let (client, peer) = (client.unwrap_or(defaults.0), peer.unwrap_or(defaults.1));
    if client.abs_diff(peer) < nodes {
        return Err(format!(
            "client ports from {client} and peer ports from {peer} overlap; they must be at least {nodes} \
             apart"
        ));
    }
    let (first, last) = (client.max(peer), nodes - 1);
    if first.checked_add(last).is_none() {
        return Err(format!("port {first} + {last} exceeds 65535"));
    }
    Ok((client, peer))
}

fn find_free(nodes: u16) -> Result<(u16, u16), String> {
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let mut candidates = (0..ATTEMPTS).map(|_| rand::random_range(TEMPORARY));
    let first = candidates.find(|first| (*first..first + 2 * nodes).all(is_free));
    let error = || format!("no free ports in {TEMPORARY:?} on 127.0.0.1; check the loopback interface");
    first.map(|first| (first, first + nodes)).ok_or_else(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_that_overlap_or_overflow_are_rejected() {
        let select = |nodes, client, peer| select(nodes, (Some(client), Some(peer)), false);
        assert!(select(3, 7379, 7381).unwrap_err().contains("overlap"));
        assert!(select(3, 65534, 7380).unwrap_err().contains("65535"));
        assert_eq!(select(3, 7379, 7382), Ok((7379, 7382)));
    }
}

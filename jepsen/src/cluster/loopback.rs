//! Loopback addresses that are unique to each cluster, also among tests that run in different processes.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Returns the number of a subnet of 127.0.0.0/8 that no other caller receives until this process ends.
pub fn claim_subnet() -> u16 {
    let claim = |subnet: &u16| {
        let name = SocketAddr::from_abstract_name(format!("nezha-subnet-{subnet}"));
        // The kernel releases the name when the process ends.
        name.and_then(|name| UnixDatagram::bind_addr(&name))
            .map(std::mem::forget)
            .is_ok()
    };
    // Random, because the nodes of a process that was killed may still have their addresses.
    let mut subnets = (0..100).map(|_| rand::random_range(0x4000..0xff00));
    subnets
        .find(claim)
        .expect("a socket can be created, and few subnets are in use")
}

/// Returns the address of a node, counted from 0, in a subnet.
pub fn loopback_host(subnet: u16, node: usize) -> String {
    format!("127.{}.{}.{}", subnet / 256, subnet % 256, node + 1)
}

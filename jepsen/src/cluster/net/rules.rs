//! Rules for the packet filter in the namespace of a member, as text.
//!
//! Packets between members go through a proxy. The link from member `f` to member `t` has its own address in
//! the hub, [`link`]: the proxy accepts connections of `f` there, and connects to `t` from there. Both ends
//! can thus identify the other one, on connections in both directions. In a network without proxies, members
//! use the real addresses.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::StdRng;

/// Address of the clients, in the hub.
pub const CLIENTS: &str = "10.79.0.254";

/// Largest number of members: the third number of a link address starts at 128.
pub const MEMBERS_MAX: usize = 100;

/// Addresses of all links.
pub const LINKS: &str = "10.79.128.0/17";

/// First port of outgoing connections in a new namespace. Members listen on lower ports.
const EPHEMERAL_PORT_MIN: u16 = 32768;

/// One end of a link: a member, or all clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Side {
    /// A member, by position.
    Member(usize),
    /// All clients, which share one address.
    Clients,
}

impl From<usize> for Side {
    fn from(member: usize) -> Side {
        Side::Member(member)
    }
}

/// How a firewall closes the ports of a member. The outgoing connections of the member still work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClosedPorts {
    /// Whether a caller receives a reset. Otherwise its packets are dropped.
    pub refuses: bool,
    /// Whether this also affects the established connections to the ports.
    pub cuts_established: bool,
}

impl ClosedPorts {
    /// Draws the rules of a firewall.
    pub fn draw(rng: &mut StdRng) -> ClosedPorts {
        ClosedPorts {
            refuses: rng.random(),
            cuts_established: rng.random_ratio(2, 3),
        }
    }

    fn rule(self) -> String {
        let packets = if self.cuts_established {
            ""
        } else {
            " tcp flags syn"
        };
        let verdict = if self.refuses {
            "reject with tcp reset"
        } else {
            "drop"
        };
        format!("tcp dport < {EPHEMERAL_PORT_MIN}{packets} {verdict}")
    }
}

/// Packet filter of a directed link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Filter {
    /// Whether all packets are dropped.
    pub cut: bool,
    /// Percentage of randomly dropped packets.
    pub loss_percent: u8,
    /// Set if the ports of the receiver are closed.
    pub closed: Option<ClosedPorts>,
}

/// Active filters by (from, to).
pub type Filters = BTreeMap<(Side, Side), Filter>;

/// IPv4 address of the member at this position, without a port.
pub fn host(member: usize) -> String {
    format!("10.79.0.{}", member + 1)
}

/// Address in the hub of the link from one member to another.
pub fn link(from: usize, to: usize) -> String {
    format!("10.79.{}.{}", 128 + from, to + 1)
}

/// Addresses of `other` in the namespace of `member`, with and without proxies.
fn addresses(member: usize, other: Side) -> String {
    match other {
        Side::Clients => CLIENTS.to_string(),
        Side::Member(other) => format!(
            "{{ {}, {}, {} }}",
            link(member, other),
            link(other, member),
            host(other)
        ),
    }
}

/// Rules that redirect packets from `member` to the other members to the proxies.
pub fn redirections(member: usize, members: usize) -> String {
    let mut text = String::from(
        "add table ip links\nadd chain ip links out { type nat hook output priority -100; policy accept; }\n\
         flush chain ip links out\n",
    );
    for other in (0..members).filter(|other| *other != member) {
        let to = host(other);
        let through = link(member, other);
        text += &format!("add rule ip links out ip daddr {to} meta l4proto tcp dnat to {through}\n");
    }
    text
}

/// Rules that replace all packet filters in the namespace of `member`.
pub fn drops(member: usize, filters: &Filters) -> String {
    let mut text = String::from(
        "add table ip faults\n\
         add chain ip faults out { type filter hook output priority 0; policy accept; }\n\
         add chain ip faults in { type filter hook input priority 0; policy accept; }\n\
         flush table ip faults\n",
    );
    for (&(from, to), filter) in filters {
        let (chain, field, other) = match (from, to) {
            (Side::Member(from), to) if from == member => ("out", "daddr", to),
            (from, Side::Member(to)) if to == member => ("in", "saddr", from),
            _ => continue,
        };
        let addresses = addresses(member, other);
        if filter.cut {
            text += &format!("add rule ip faults {chain} ip {field} {addresses} drop\n");
        }
        // The caller needs the rule too, because a proxy would accept its connection.
        if let Some(closed) = filter.closed {
            text += &format!(
                "add rule ip faults {chain} ip {field} {addresses} {}\n",
                closed.rule()
            );
        }
        // Only one end drops random packets; for links of clients, the end of the member.
        if filter.loss_percent > 0 && (chain == "out" || from == Side::Clients) {
            text += &format!(
                "add rule ip faults {chain} ip {field} {addresses} numgen random mod 100 < {} drop\n",
                filter.loss_percent
            );
        }
    }
    text
}

#[test]
fn a_directed_cut_is_told_to_both_ends_and_to_nobody_else() {
    let cut = Filter {
        cut: true,
        ..Filter::default()
    };
    let filters = Filters::from([((0.into(), 1.into()), cut), ((Side::Clients, 2.into()), cut)]);
    let rules = |member| {
        let text = drops(member, &filters);
        let rules: Vec<String> = text
            .lines()
            .filter(|line| line.starts_with("add rule"))
            .map(String::from)
            .collect();
        rules
    };
    assert_eq!(
        rules(0),
        ["add rule ip faults out ip daddr { 10.79.128.2, 10.79.129.1, 10.79.0.2 } drop"]
    );
    assert_eq!(
        rules(1),
        ["add rule ip faults in ip saddr { 10.79.129.1, 10.79.128.2, 10.79.0.1 } drop"]
    );
    assert_eq!(rules(2), ["add rule ip faults in ip saddr 10.79.0.254 drop"]);
    assert!(rules(3).is_empty());
}

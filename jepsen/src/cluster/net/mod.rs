//! A private network: one network namespace per member, and a hub namespace for clients and proxies,
//! connected by a bridge. It has no route to other networks.

pub(crate) mod namespace;
pub(crate) mod proxy;
pub(crate) mod rules;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::{Mutex, MutexGuard};

use super::command::{run, run_with_input};
use super::leftovers;
use proxy::{LinkFaults, Proxies};
use rules::{ClosedPorts, Filter, Filters, MEMBERS_MAX, Side};

static NETWORKS: AtomicU32 = AtomicU32::new(0);

/// The network. Its namespaces are deleted when it is dropped.
///
/// Faults of links are directed: they affect what `from` sends to `to`, on connections in both directions.
pub struct Network {
    name: String,
    members: usize,
    filters: Mutex<Filters>,
    proxies: Option<Proxies>,
}

/// Namespaces to delete, also if the creation of the network fails halfway.
struct Namespaces(Vec<String>);

impl Namespaces {
    fn add(&mut self, name: &str) -> Result<()> {
        run("ip", &["netns", "add", name])?;
        self.0.push(name.to_string());
        run("ip", &["-n", name, "link", "set", "lo", "up"])?;
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for name in &self.0 {
            let _ = run("ip", &["netns", "del", name]);
        }
    }
}

/// Hardware address of the bridge.
const BRIDGE: &str = "02:00:00:00:00:01";

impl Network {
    /// Creates a namespace with one address for each member. Connections between members to one of `ports`
    /// use proxies. Without ports, members connect directly, and links support only cuts and packet loss.
    pub fn new(members: usize, ports: &[u16]) -> Result<Network> {
        leftovers::remove_once();
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let name = leftovers::name(number);
        let mut made = Namespaces(Vec::new());
        made.add(&name)?;
        let hub = ["-n", name.as_str()];
        let ip = |args: &[&str]| run("ip", &[hub.as_slice(), args].concat());
        // A fixed address: otherwise the bridge takes that of a port and changes it when a member is added,
        // which the others notice only after half a minute.
        ip(&["link", "add", "br0", "address", BRIDGE, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{}/16", rules::CLIENTS), "dev", "br0"])?;
        ip(&["link", "set", "br0", "up"])?;
        // The hub owns the addresses of all links.
        ip(&["route", "add", "local", rules::LINKS, "dev", "lo"])?;
        let proxies = match ports {
            [] => None,
            ports => Some(Proxies::start(&namespace::path(&name), ports)?),
        };
        // From here on, dropping the network deletes the namespaces.
        made.0.clear();
        let mut network = Network {
            name,
            members: 0,
            filters: Mutex::default(),
            proxies,
        };
        for _ in 0..members {
            network.grow()?;
        }
        Ok(network)
    }

    /// Adds a namespace for a new member. Returns its position.
    pub fn grow(&mut self) -> Result<usize> {
        let at = self.members;
        ensure!(
            at < MEMBERS_MAX,
            "a network supports at most {MEMBERS_MAX} members"
        );
        let hub = self.name.clone();
        let ns = self.namespace(at);
        let port = format!("port{at}");
        // Counted first, so that the namespace is deleted even if the next steps fail.
        self.members += 1;
        run("ip", &["netns", "add", &ns])?;
        run("ip", &["-n", &ns, "link", "set", "lo", "up"])?;
        run(
            "ip",
            &[
                "-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &ns,
            ],
        )?;
        run("ip", &["-n", &hub, "link", "set", &port, "master", "br0", "up"])?;
        let address = format!("{}/16", self.host(at));
        run("ip", &["-n", &ns, "addr", "add", &address, "dev", "eth0"])?;
        run("ip", &["-n", &ns, "link", "set", "eth0", "up"])?;
        let Some(proxies) = &self.proxies else {
            return Ok(at);
        };
        for other in 0..at {
            proxies.add(at, other)?;
            proxies.add(other, at)?;
        }
        for member in 0..self.members {
            self.nft(member, &rules::redirections(member, self.members))?;
        }
        Ok(at)
    }

    /// Namespace of a member, for `ip netns exec`.
    pub fn namespace(&self, member: usize) -> String {
        format!("{}n{member}", self.name)
    }

    /// Name of the hub namespace, and prefix of all other names.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// IPv4 address of the member at this position, without a port.
    pub fn host(&self, member: usize) -> String {
        rules::host(member)
    }

    /// Addresses of all members.
    pub fn hosts(&self) -> Vec<String> {
        (0..self.members).map(|i| self.host(i)).collect()
    }

    /// Moves the calling thread and its future child threads into the hub permanently.
    pub fn enter(&self) -> Result<()> {
        namespace::enter(&namespace::path(&self.name))
    }

    /// Runs `body` on a new thread in the hub.
    pub fn inside<T: Send>(&self, body: impl FnOnce() -> T + Send) -> Result<T> {
        namespace::inside(&namespace::path(&self.name), body)
    }

    /// Runs `body` on a new thread in the namespace of a member, which its child processes inherit.
    pub fn inside_member<T: Send>(&self, member: usize, body: impl FnOnce() -> T + Send) -> Result<T> {
        namespace::inside(&namespace::path(&self.namespace(member)), body)
    }

    fn nft(&self, member: usize, rules: &str) -> Result<()> {
        self.inside_member(member, || run_with_input("nft", &["-f", "-"], rules))??;
        Ok(())
    }

    fn known(&self, side: Side) -> Result<()> {
        match side {
            Side::Member(member) if member >= self.members => {
                bail!("no member {member}: the network has {} members", self.members)
            }
            _ => Ok(()),
        }
    }

    fn filters(&self) -> MutexGuard<'_, Filters> {
        self.filters.lock()
    }

    /// Changes the packet filters at both ends of the given directed links.
    fn change(&self, links: &[(Side, Side)], change: impl Fn(&mut Filter)) -> Result<()> {
        let mut ends = Vec::new();
        for &(from, to) in links {
            self.known(from)?;
            self.known(to)?;
            ensure!(from != to, "a link needs two different ends");
            for side in [from, to] {
                if !ends.contains(&side) {
                    ends.push(side);
                }
            }
        }
        let mut filters = self.filters();
        for link in links {
            let filter = filters.entry(*link).or_default();
            change(filter);
            if *filter == Filter::default() {
                filters.remove(link);
            }
        }
        for side in ends {
            if let Side::Member(member) = side {
                self.nft(member, &rules::drops(member, &filters))
                    .with_context(|| format!("cannot change the links {links:?}"))?;
            }
        }
        Ok(())
    }

    /// All links to a member, from clients and other members.
    pub fn links_to(&self, member: usize) -> Vec<(Side, Side)> {
        let others = (0..self.members)
            .filter(|other| *other != member)
            .map(Side::Member);
        let others = others.chain([Side::Clients]);
        others.map(|other| (other, Side::Member(member))).collect()
    }

    /// All links from and to a member.
    pub fn links_of(&self, member: usize) -> Vec<(Side, Side)> {
        let to = self.links_to(member);
        let from = to.iter().map(|(other, member)| (*member, *other));
        from.chain(to.iter().copied()).collect()
    }

    /// [`Network::cut`] for several links. Each end cuts all of its links at once.
    pub fn cut_all(&self, links: &[(Side, Side)]) -> Result<()> {
        self.change(links, |filter| filter.cut = true)
    }

    /// Drops all packets from `from` to `to`, without a reset of connections.
    ///
    /// Because of the proxies, `to` may still accept a new connection from `from`, but receives no data on
    /// it.
    pub fn cut(&self, from: impl Into<Side>, to: impl Into<Side>) -> Result<()> {
        self.cut_all(&[(from.into(), to.into())])
    }

    /// Undoes [`Network::cut`].
    pub fn heal(&self, from: impl Into<Side>, to: impl Into<Side>) -> Result<()> {
        self.change(&[(from.into(), to.into())], |filter| filter.cut = false)
    }

    /// Closes the ports of a member for clients and other members; `None` opens them.
    pub fn close_ports(&self, member: usize, closed: Option<ClosedPorts>) -> Result<()> {
        self.change(&self.links_to(member), |filter| filter.closed = closed)
    }

    /// Sets the packet loss from `from` to `to`, in percent; 0 ends it.
    pub fn loss(&self, from: impl Into<Side>, to: impl Into<Side>, percent: u8) -> Result<()> {
        ensure!(
            percent <= 100,
            "packet loss must be at most 100 %, not {percent} %"
        );
        self.change(&[(from.into(), to.into())], |filter| {
            filter.loss_percent = percent
        })
    }

    fn set_link_faults(&self, from: usize, to: usize, change: impl FnOnce(&mut LinkFaults)) -> Result<()> {
        let proxies = self.proxies.as_ref().context("this network has no proxies")?;
        proxies.set_faults(from, to, change)
    }

    /// Delays data from member `from` to member `to` by `delay` plus a random time of up to `jitter`, in
    /// order. Zeros end it.
    pub fn delay(&self, from: usize, to: usize, delay: Duration, jitter: Duration) -> Result<()> {
        self.set_link_faults(from, to, |faults| {
            faults.delay = delay;
            faults.jitter = jitter;
        })
    }

    /// Limits the data from member `from` to member `to`, on all connections together, in bytes per second.
    /// `None` removes the limit.
    pub fn limit_bandwidth(&self, from: usize, to: usize, bytes_per_second: Option<u64>) -> Result<()> {
        self.set_link_faults(from, to, |faults| faults.bandwidth = bytes_per_second)
    }

    /// Starts or ends discarding the data from member `from` to member `to`. Connections stay open. At the
    /// end, those that have lost data are closed.
    pub fn half_open(&self, from: usize, to: usize, discards: bool) -> Result<()> {
        self.set_link_faults(from, to, |faults| faults.half_open = discards)
    }

    /// Ends all faults of all links.
    pub fn heal_all(&self) -> Result<()> {
        let mut filters = self.filters();
        filters.clear();
        for member in 0..self.members {
            self.nft(member, &rules::drops(member, &filters))?;
        }
        if let Some(proxies) = &self.proxies {
            proxies.reset();
        }
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let members = (0..self.members).map(|i| self.namespace(i));
        drop(Namespaces(members.chain([self.name.clone()]).collect()));
    }
}

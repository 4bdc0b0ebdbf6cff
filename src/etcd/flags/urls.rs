//! Converts etcd's URLs to addresses. As in etcd, a URL's scheme decides whether it uses TLS.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};

use nezha_config::{ConfigError, Options, PortAddr, items, parse_url, parse_urls};
use nezha_connection::port::TlsMode;

use super::parse::Flags;
use super::table::{CLIENT_TLS, PEER_TLS};

const FIRST_ONLY: &str = "a member advertises one TCP address; its other URLs are ignored";

/// The settings of the client port that kvd has no options for.
pub struct ClientUrls {
    /// All addresses to listen on.
    pub listen: Vec<PortAddr>,
    /// Whether clients use TLS at the advertised address.
    pub advertises_tls: bool,
}

/// Sets the advertised client address in `options`, and returns the other settings of the client port.
pub fn clients(flags: &mut Flags, options: &mut Options) -> Result<ClientUrls, ConfigError> {
    let mut listen = urls(flags, "listen-client-urls")?;
    let requires_tls = listen.iter().all(|url| url.tls == TlsMode::Required);
    for url in urls(flags, "listen-client-http-urls")? {
        if requires_tls && url.tls != TlsMode::Required {
            return Err(url.invalid("refused: it would serve gRPC without TLS; use --listen-metrics-urls"));
        }
        listen.push(url);
    }
    let metrics = urls(flags, "listen-metrics-urls")?;
    check_tls(flags, &[&listen[..], &metrics].concat(), "", CLIENT_TLS)?;
    let given = urls(flags, "advertise-client-urls")?;
    let (addr, advertises_tls) = advertised(flags, &given, &listen, "localhost:2379");
    options.set("advertise-client", addr);
    Ok(ClientUrls {
        listen,
        advertises_tls,
    })
}

/// Sets the peer address and the initial cluster in `options`. Returns the addresses to listen on.
pub fn peers(flags: &mut Flags, options: &mut Options) -> Result<Vec<PortAddr>, ConfigError> {
    let listen = urls(flags, "listen-peer-urls")?;
    let mut given = urls(flags, "initial-advertise-peer-urls")?;
    let name = flags.get("name").unwrap_or_default().to_owned();
    if name != "default" && flags.get("initial-cluster") == Some("default=http://localhost:2380") {
        flags.ignore("initial-cluster", "the default list follows --name");
    }
    let mut members = BTreeMap::new();
    for item in items(flags.get("initial-cluster").unwrap_or_default()) {
        let invalid = || ConfigError::invalid("initial-cluster", item, "expected NAME=URL");
        let (member, url) = item.split_once('=').ok_or_else(invalid)?;
        // A member with several URLs has several items.
        let url = parse_url("initial-cluster", url)?;
        members.entry(member.to_owned()).or_insert(url);
    }
    let requires_tls = listen.iter().all(|url| url.tls == TlsMode::Required);
    for url in listen.iter().chain(&given).chain(members.values()) {
        if url.is_unix() {
            return Err(url.invalid("members need TCP; use http:// or https://"));
        }
        if url.uses_tls() && !requires_tls {
            return Err(url.invalid("refused: needs https:// in all --listen-peer-urls"));
        }
    }
    check_tls(flags, &listen, "peer-", PEER_TLS)?;
    if let Some(own) = members.get(&name) {
        // The other members use this address.
        given.sort_by_key(|url| url.addr != own.addr);
        if given.is_empty() {
            given.push(own.clone());
        }
    }
    let (addr, _) = advertised(flags, &given, &listen, "localhost:2380");
    let item = |(name, url)| format!("{name}={}", connectable(url, || None));
    let mut list: Vec<String> = members.iter().map(item).collect();
    if list.is_empty() {
        list.push(format!("{name}={addr}"));
    }
    options.set("initial-cluster", list.join(","));
    options.set("advertise-peer", addr);
    // etcd starts with a peer port without authentication. kvd still logs its warning. Members on loopback
    // need no such exception, and so prove their secret.
    if flags.get("peer-trusted-ca-file").is_none() && !listen.iter().all(is_loopback) {
        options.set("insecure", "true");
    }
    Ok(listen)
}

fn is_loopback(url: &PortAddr) -> bool {
    let addr = url.addr.parse::<SocketAddr>();
    url.addr.starts_with("localhost:") || addr.is_ok_and(|addr| addr.ip().is_loopback())
}

/// Makes 0.0.0.0 accept IPv6, too, as it does in Go.
pub fn dual_stack(mut addrs: Vec<PortAddr>) -> Vec<PortAddr> {
    for at in &mut addrs {
        if let Some(port) = at.addr.strip_prefix("0.0.0.0:") {
            at.addr = format!("[::]:{port}");
        }
    }
    addrs
}

fn urls(flags: &Flags, flag: &'static str) -> Result<Vec<PortAddr>, ConfigError> {
    let Some(list) = flags.get(flag) else {
        return Ok(Vec::new());
    };
    if items(list).next().is_none() {
        return Err(ConfigError::invalid(flag, list, "expected at least one URL"));
    }
    parse_urls(flag, list)
}

/// Requires a certificate if one of `urls` uses TLS. Otherwise ignores `tls_flags`, as etcd does.
fn check_tls(flags: &mut Flags, urls: &[PortAddr], prefix: &str, tls_flags: &str) -> Result<(), ConfigError> {
    let Some(url) = urls.iter().find(|url| url.uses_tls()) else {
        for flag in tls_flags.split_whitespace() {
            flags.ignore(flag.trim_end_matches('='), "no URL of this port has https://");
        }
        return Ok(());
    };
    let file = format!("{prefix}cert-file");
    let auto = format!("{prefix}auto-tls");
    if flags.get(&file).is_none() && !flags.is_on(&auto) {
        return Err(url.invalid(&format!("TLS needs --{file} or --{auto}")));
    }
    Ok(())
}

/// Returns the address to advertise, and whether it uses TLS: the first usable one of `given` or `listen`.
fn advertised(flags: &mut Flags, given: &[PortAddr], listen: &[PortAddr], default: &str) -> (String, bool) {
    let is_usable = |url: &&PortAddr| !url.is_unix() && !url.addr.ends_with(":0");
    let chosen = given.iter().find(is_usable);
    if let Some(other) = given.iter().find(|url| Some(*url) != chosen) {
        flags.ignored.push((format!("--{}", other.option), FIRST_ONLY));
    }
    match (chosen, listen.iter().find(is_usable)) {
        (Some(url), _) => (connectable(url, || None), url.uses_tls()),
        (None, Some(url)) => (connectable(url, default_route_host), url.uses_tls()),
        (None, None) => (default.to_owned(), false),
    }
}

/// Replaces a wildcard by `host`, or by loopback, which a connection to the wildcard reaches.
fn connectable(url: &PortAddr, host: fn() -> Option<String>) -> String {
    match url.addr.rsplit_once(':') {
        Some(("0.0.0.0" | "[::]", port)) => format!("{}:{port}", host().as_deref().unwrap_or("127.0.0.1")),
        _ => url.addr.clone(),
    }
}

/// Returns the address of this machine on its default route.
fn default_route_host() -> Option<String> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    // Only selects a route, and sends nothing. The address is reserved for documentation.
    socket.connect("203.0.113.1:1").ok()?;
    Some(socket.local_addr().ok()?.ip().to_string())
}

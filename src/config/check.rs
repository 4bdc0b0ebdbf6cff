//! Validates the merged options and fills in defaults.

use std::time::Duration;

use super::memory::memory_bytes;
use super::{
    Bootstrap, Config, ConfigError, GcMode, InitialClusterState, InitialMember, LOG_LEVEL, LogFormat, MIB,
    MetricsUrl, Options, PortTls, VALUE_BYTES_CEILING,
};

const EXAMPLE: &str = "kvd --name n1 --data-dir n1 --initial-cluster n1=127.0.0.1:7380";

impl Options {
    /// Fills in defaults and validates the result.
    pub(super) fn check(self) -> Result<Config, ConfigError> {
        let missing = |option| ConfigError::Missing {
            option,
            example: EXAMPLE,
        };
        let name = self.name.ok_or_else(|| missing("name"))?;
        check_name("name", &name)?;
        let data_dir = self.data_dir.ok_or_else(|| missing("data-dir"))?;
        let listen_client = self.listen_client.unwrap_or_else(|| "127.0.0.1:7379".to_owned());
        let listen_peer = self.listen_peer.unwrap_or_else(|| "127.0.0.1:7380".to_owned());
        check_addr("listen-client", &listen_client, true)?;
        check_addr("listen-peer", &listen_peer, true)?;
        if let Some(listen_etcd) = &self.listen_etcd {
            check_addr("listen-etcd", listen_etcd, true)?;
        }
        if listen_client == listen_peer {
            return Err(ConfigError::Invalid {
                option: "listen-peer",
                value: listen_peer,
                reason: "equals --listen-client; clients and members need separate ports".to_owned(),
            });
        }
        let advertise_client = advertised("advertise-client", self.advertise_client, &listen_client)?;
        let advertise_peer = advertised("advertise-peer", self.advertise_peer, &listen_peer)?;
        let (client_tls, peer_tls) = self.tls.check()?;
        let listen_metrics = parse_metrics_urls(self.listen_metrics_urls, client_tls != PortTls::Disabled)?;
        let auto_membership = self.membership.auto_membership.unwrap_or(false);
        // Other nodes join the cluster through the listed members.
        let listed_name = (!auto_membership).then_some(name.as_str());
        let initial_cluster_state = self.initial_cluster_state.unwrap_or_default();
        let bootstrap = match (self.initial_cluster, self.join) {
            // As in etcd, the list then has the current members, which may differ from the first ones.
            (Some(list), _) if initial_cluster_state == InitialClusterState::Existing && !auto_membership => {
                let others = parse_initial_cluster(&list, listed_name)?
                    .into_iter()
                    .filter(|member| member.name != name);
                let addrs: Vec<String> = others.map(|member| member.peer_addr).collect();
                if addrs.is_empty() {
                    Bootstrap::None
                } else {
                    Bootstrap::Join(addrs)
                }
            }
            (Some(list), _) => Bootstrap::InitialCluster(parse_initial_cluster(&list, listed_name)?),
            (None, Some(list)) => Bootstrap::Join(parse_endpoints(&list)?),
            (None, None) => Bootstrap::None,
        };
        self.membership
            .check(&name, matches!(bootstrap, Bootstrap::InitialCluster(_)))?;
        let value_bytes_max = self.value_bytes_max.unwrap_or(16 * MIB);
        check_range("value-bytes-max", value_bytes_max, 1 << 10, VALUE_BYTES_CEILING)?;
        // Four values: one that arrives, one in the queue of the log, and two more so that these two never wait for
        // each other.
        let four_values = 4 * (value_bytes_max + MIB / 2);
        let proposal_bytes_max = self.proposal_bytes_max.unwrap_or((64 * MIB).max(four_values));
        check_range(
            "proposal-bytes-max",
            proposal_bytes_max,
            four_values,
            // Raft may send all of them in one append, and the log accepts at most 1 GiB per append.
            512 * MIB,
        )?;
        let read_bytes_max = self.read_bytes_max.unwrap_or((64 * MIB).max(four_values));
        check_range(
            "read-bytes-max",
            read_bytes_max,
            four_values,
            u64::from(u32::MAX) / 2,
        )?;
        let scans_max = self.scans_max.unwrap_or(64);
        check_range("scans-max", scans_max as u64, 1, 10_000)?;
        let max_txn_ops = self.max_txn_ops.unwrap_or(128);
        check_range("max-txn-ops", max_txn_ops as u64, 1, 10_000)?;
        let log_segment_bytes = self.log_segment_bytes.unwrap_or(128 * MIB);
        check_range("log-segment-bytes", log_segment_bytes, MIB, 2048 * MIB)?;
        let log_cache_bytes = self.log_cache_bytes.unwrap_or(32 * MIB);
        check_range("log-cache-bytes", log_cache_bytes, MIB, 64 * 1024 * MIB)?;
        let machine_nodes = self.machine_nodes.unwrap_or(1);
        check_range("machine-nodes", machine_nodes, 1, 1000)?;
        let index_cache_bytes = self
            .index_cache_bytes
            .unwrap_or_else(|| (memory_bytes() / 4 / machine_nodes).max(32 * MIB));
        check_range("index-cache-bytes", index_cache_bytes, MIB, 1 << 50)?;
        let eight_segments = 8 * log_segment_bytes;
        let space_floor_bytes = self.space_floor_bytes.unwrap_or((1024 * MIB).max(eight_segments));
        // With less, the active segment alone could stall writes.
        check_range("space-floor-bytes", space_floor_bytes, eight_segments, 1 << 50)?;
        let lagging_log_bytes_max = self.lagging_log_bytes_max.unwrap_or(4096 * MIB);
        check_range("lagging-log-bytes-max", lagging_log_bytes_max, MIB, u64::MAX)?;
        let heartbeat_interval = self.heartbeat_interval.unwrap_or(Duration::from_millis(200));
        let election_timeout = self
            .election_timeout
            .unwrap_or((heartbeat_interval * 5).max(Duration::from_secs(1)));
        if heartbeat_interval < Duration::from_millis(20) || election_timeout < heartbeat_interval * 4 {
            return Err(ConfigError::Invalid {
                option: "election-timeout",
                value: format!("{}ms", election_timeout.as_millis()),
                reason: format!(
                    "must be at least four heartbeats, and a heartbeat ({}ms) at least 20ms",
                    heartbeat_interval.as_millis()
                ),
            });
        }
        let watch_progress_interval = self
            .watch_progress_notify_interval
            .unwrap_or(Duration::from_secs(5));
        if !(Duration::from_millis(100)..=Duration::from_hours(24)).contains(&watch_progress_interval) {
            return Err(ConfigError::Invalid {
                option: "watch-progress-notify-interval",
                value: humantime::format_duration(watch_progress_interval).to_string(),
                reason: "must be between 100ms and 24h".to_owned(),
            });
        }
        Ok(Config {
            name,
            data_dir,
            listen_client,
            listen_etcd: self.listen_etcd,
            listen_peer,
            listen_metrics,
            advertise_client,
            advertise_peer,
            client_tls,
            peer_tls,
            bootstrap,
            initial_cluster_state,
            cluster_token: self.cluster_token.unwrap_or_default(),
            auto_membership,
            cluster_size_from: self.membership.cluster_size_from,
            value_bytes_max,
            proposal_bytes_max,
            read_bytes_max,
            admission_timeout: self.admission_timeout.unwrap_or(Duration::from_secs(5)),
            scans_max,
            max_txn_ops,
            scan_chunk_bytes: 1 << 20,
            scan_lifetime: self.scan_lifetime.unwrap_or(Duration::from_secs(600)),
            watch_cache_bytes: self.watch_cache_bytes.unwrap_or(32 * MIB),
            watch_progress_interval,
            log_segment_bytes,
            log_cache_bytes,
            index_cache_bytes,
            history: self.history.check()?,
            gc: self.gc.unwrap_or(GcMode::Auto),
            space_amplification_max_per_mille: per_mille(self.space_amplification_max.unwrap_or(2.0))?,
            space_floor_bytes,
            disk_reserve_bytes: self.disk_reserve_bytes,
            gc_bytes_per_second: self.gc_bytes_per_second.unwrap_or(0),
            lagging_log_bytes_max,
            snapshot_bytes_per_second: self.snapshot_bytes_per_second.unwrap_or(0),
            heartbeat_interval,
            election_timeout,
            slow_request: self
                .warning_unary_request_duration
                .unwrap_or(Duration::from_millis(300)),
            shutdown_timeout: self.shutdown_timeout.unwrap_or(Duration::from_secs(10)),
            log_format: self.log_format.unwrap_or(LogFormat::Text),
            log_level: self.log_level.unwrap_or_else(|| LOG_LEVEL.to_owned()),
        })
    }
}

/// Parses the list, which must contain `name`.
fn parse_initial_cluster(list: &str, name: Option<&str>) -> Result<Vec<InitialMember>, ConfigError> {
    let invalid = |reason: String| ConfigError::Invalid {
        option: "initial-cluster",
        value: list.to_owned(),
        reason,
    };
    let mut members = Vec::new();
    for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (member, addrs) = item
            .split_once('=')
            .ok_or_else(|| invalid(format!("'{item}': expected NAME=PEER[/CLIENT]")))?;
        let (peer, client) = match addrs.split_once('/') {
            Some((peer, client)) => (peer, Some(client)),
            None => (addrs, None),
        };
        let problem = name_problem(member)
            .or_else(|| addr_problem(peer, false))
            .or_else(|| client.and_then(|client| addr_problem(client, false)));
        if let Some(reason) = problem {
            return Err(invalid(format!("'{item}': {reason}")));
        }
        members.push(InitialMember {
            name: member.to_owned(),
            peer_addr: peer.to_owned(),
            client_addr: client.map(str::to_owned),
        });
    }
    members.sort();
    for pair in members.windows(2) {
        if let [a, b] = pair
            && a.name == b.name
        {
            return Err(invalid(format!("duplicate member '{}'", a.name)));
        }
    }
    let mut addrs: Vec<&str> = members.iter().map(|m| m.peer_addr.as_str()).collect();
    addrs.sort_unstable();
    if let Some([addr, _]) = addrs.windows(2).find(|pair| matches!(pair, [a, b] if a == b)) {
        return Err(invalid(format!("duplicate peer address {addr}")));
    }
    if let Some(name) = name.filter(|name| !members.iter().any(|m| m.name == *name)) {
        return Err(invalid(format!("this node ('{name}') is missing from the list")));
    }
    if members.is_empty() {
        return Err(invalid("expected at least one NAME=PEER[/CLIENT]".to_owned()));
    }
    Ok(members)
}

fn parse_metrics_urls(urls: Option<String>, has_tls: bool) -> Result<Vec<MetricsUrl>, ConfigError> {
    let urls = urls.unwrap_or_default();
    let urls = urls.split(',').map(str::trim).filter(|url| !url.is_empty());
    let parse = |url: &str| {
        let (scheme, addr) = url.split_once("://").unwrap_or(("", url));
        let addr = addr.trim_end_matches('/').to_owned();
        let problem = match scheme {
            "http" | "https" => addr_problem(&addr, true),
            _ => Some("expected http://HOST:PORT or https://HOST:PORT".to_owned()),
        };
        let tls = scheme == "https";
        let missing = (tls && !has_tls).then(|| "https:// needs --cert-file".to_owned());
        match problem.or(missing) {
            None => Ok(MetricsUrl { addr, tls }),
            Some(reason) => Err(ConfigError::Invalid {
                option: "listen-metrics-urls",
                value: url.to_owned(),
                reason,
            }),
        }
    };
    urls.map(parse).collect()
}

fn parse_endpoints(list: &str) -> Result<Vec<String>, ConfigError> {
    let endpoints: Vec<String> = list
        .split(',')
        .map(str::trim)
        .filter(|e| !e.is_empty())
        .map(|e| {
            e.trim_start_matches("http://")
                .trim_start_matches("https://")
                .to_owned()
        })
        .collect();
    if endpoints.is_empty() {
        return Err(ConfigError::Invalid {
            option: "join",
            value: list.to_owned(),
            reason: "expected at least one HOST:PORT".to_owned(),
        });
    }
    for endpoint in &endpoints {
        check_addr("join", endpoint, false)?;
    }
    Ok(endpoints)
}

/// Returns what is wrong with the name of a member. Valid: 1 to 64 bytes of letters, digits, '-', '_' and '.', so that
/// it can be a directory name and part of a list.
pub fn name_problem(name: &str) -> Option<String> {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty() || name.len() > 64 || !name.chars().all(fits) || name.starts_with('.') {
        return Some(
            "a name has 1 to 64 letters, digits, '-', '_' or '.', and does not start with '.'".to_owned(),
        );
    }
    // "kvctl member remove 3" must not be ambiguous.
    name.chars()
        .all(|c| c.is_ascii_digit())
        .then(|| "a name of digits only could be mistaken for an id".to_owned())
}

/// Returns what is wrong with the address `host:port`. Port 0 (chosen by the system) is valid only for listening.
pub fn addr_problem(addr: &str, port_zero: bool) -> Option<String> {
    let Some((host, port)) = addr.rsplit_once(':') else {
        return Some("expected HOST:PORT".to_owned());
    };
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let is_bad = |c: char| c.is_whitespace() || c.is_control() || "/,=".contains(c);
    if host.is_empty() || host.len() > 255 || (host.contains(':') && !bracketed) || host.contains(is_bad) {
        return Some("expected HOST:PORT (an IPv6 address in brackets)".to_owned());
    }
    match port.parse::<u16>() {
        Ok(0) if !port_zero => Some("port 0 is valid only for listening".to_owned()),
        Ok(_) => None,
        Err(_) => Some(format!("invalid port '{port}'; expected 1 to 65535")),
    }
}

fn check_name(option: &'static str, name: &str) -> Result<(), ConfigError> {
    match name_problem(name) {
        Some(reason) => Err(ConfigError::Invalid {
            option,
            value: name.to_owned(),
            reason,
        }),
        None => Ok(()),
    }
}

fn check_addr(option: &'static str, addr: &str, port_zero: bool) -> Result<(), ConfigError> {
    match addr_problem(addr, port_zero) {
        Some(reason) => Err(ConfigError::Invalid {
            option,
            value: addr.to_owned(),
            reason,
        }),
        None => Ok(()),
    }
}

fn check_range(option: &'static str, value: u64, min: u64, max: u64) -> Result<(), ConfigError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(ConfigError::Invalid {
        option,
        value: value.to_string(),
        reason: format!("must be {min} to {max}"),
    })
}

/// Converts the limit on space amplification to thousandths.
fn per_mille(space_amplification_max: f64) -> Result<u32, ConfigError> {
    // NaN is in no range.
    if (1.1..=100.0).contains(&space_amplification_max) {
        return Ok((space_amplification_max * 1000.0).round() as u32);
    }
    Err(ConfigError::Invalid {
        option: "space-amplification-max",
        value: space_amplification_max.to_string(),
        reason: "must be 1.1 to 100; below 1.6, gc rewrites each byte more than twice".to_owned(),
    })
}

fn advertised(option: &'static str, given: Option<String>, listen: &str) -> Result<String, ConfigError> {
    let addr = given.unwrap_or_else(|| listen.to_owned());
    let host = addr.rsplit_once(':').map_or("", |(host, _)| host);
    if matches!(host, "0.0.0.0" | "[::]") {
        return Err(ConfigError::Invalid {
            option,
            value: addr,
            reason: format!(
                "others cannot connect to this address; set --{option} to the address of this machine"
            ),
        });
    }
    check_addr(option, &addr, false)?;
    Ok(addr)
}

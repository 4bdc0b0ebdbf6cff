//! Validates options that depend on each other, and computes their defaults.

use std::ops::RangeInclusive;
use std::time::Duration;

use nezha_connection::port::TlsMode;
use nezha_raft::{Timing, addr_problem};

use super::MIB;
use super::addresses::{PortAddr, items, parse_initial_cluster, parse_join, parse_urls};
use super::error::ConfigError;
use super::membership::{Bootstrap, InitialClusterState, OrdinalName, SizeSource, split_ordinal};
use super::memory::memory_bytes;
use super::options::Config;
use super::tls::PortTls;

impl Config {
    /// Returns the heartbeat interval and the election timeout.
    pub fn timing(&self) -> Timing {
        Timing {
            heartbeat: self.heartbeat_interval,
            election: self.election_timeout,
        }
    }

    /// Completes a parsed configuration.
    pub fn check(mut self) -> Result<Config, ConfigError> {
        let tls = self.tls_options.clone().check()?;
        self.client_tls = tls.client;
        self.peer_tls = tls.peer;
        self.ignores_certificate_names = self.tls_options.client_cert_auth == Some(false);
        self.history = self.history_options.check()?;
        self.bootstrap = self.choose_bootstrap()?;
        self.restore.check(&self.bootstrap)?;
        self.check_read_replica()?;
        self.check_cluster_size()?;
        self.check_addresses()?;
        self.check_sizes()?;
        self.check_election_timeout()?;
        if self.allow_plaintext && !self.insecure {
            let reason = "needs --insecure, because no port then requires a certificate";
            return Err(ConfigError::invalid("allow-plaintext", true, reason));
        }
        if self.auth.audit_writes && self.auth.audit_log.is_none() {
            return Err(ConfigError::invalid("audit-writes", true, "needs --audit-log"));
        }
        Ok(self)
    }

    fn choose_bootstrap(&self) -> Result<Bootstrap, ConfigError> {
        let Some(list) = &self.initial_cluster else {
            let addrs = self.join.as_deref().map(parse_join).transpose()?;
            return Ok(addrs.map_or(Bootstrap::None, Bootstrap::Join));
        };
        // For another unstarted member, etcdctl prints an empty name, and kubeadm its id.
        let is_unstarted = |item: &str| {
            self.initial_cluster_state == InitialClusterState::Existing
                && item.trim_start_matches(char::is_numeric).starts_with('=')
        };
        let list = &Vec::from_iter(items(list).filter(|item| !is_unstarted(item))).join(",");
        if self.auto_membership {
            // Nodes that are not in the list join the cluster through the listed members.
            return parse_initial_cluster(list, None).map(Bootstrap::InitialCluster);
        }
        let members = parse_initial_cluster(list, Some(&self.name))?;
        if self.initial_cluster_state != InitialClusterState::Existing {
            return Ok(Bootstrap::InitialCluster(members));
        }
        // As in etcd, the list then has the current members, which may differ from the first ones.
        let others = members.into_iter().filter(|member| member.name != self.name);
        let addrs: Vec<String> = others.map(|member| member.peer_addr).collect();
        Ok(if addrs.is_empty() {
            Bootstrap::None
        } else {
            Bootstrap::Join(addrs)
        })
    }

    fn check_read_replica(&self) -> Result<(), ConfigError> {
        if !self.read_replica {
            return Ok(());
        }
        let reason = match &self.bootstrap {
            Bootstrap::InitialCluster(members) if members.iter().any(|m| m.name == self.name) => {
                "the members of --initial-cluster are voters; use another --name, and --join"
            }
            _ if self.cluster_size_from.is_some() => {
                "the cluster size counts only voters; omit --cluster-size-from on a read replica"
            }
            _ => return Ok(()),
        };
        Err(ConfigError::invalid("read-replica", true, reason))
    }

    fn check_cluster_size(&self) -> Result<(), ConfigError> {
        let (value, stateful_set) = match &self.cluster_size_from {
            None => return Ok(()),
            Some(SizeSource::StatefulSet(set)) => (format!("statefulset:{set}"), Some(set.as_str())),
            Some(SizeSource::File(path)) => (format!("file:{}", path.display()), None),
        };
        let is_named = |name: OrdinalName<'_>| stateful_set.is_none_or(|set| set == name.prefix);
        let reason = if !self.auto_membership {
            "needs --auto-membership".to_owned()
        } else if self.initial_cluster.is_none() {
            "needs --initial-cluster, whose members are never removed".to_owned()
        } else if !split_ordinal(&self.name).is_some_and(is_named) {
            let prefix = stateful_set.unwrap_or("nezha");
            let name = &self.name;
            format!("needs a --name with an ordinal, such as {prefix}-0, but it is '{name}'")
        } else {
            return Ok(());
        };
        Err(ConfigError::invalid("cluster-size-from", value, reason))
    }

    fn check_addresses(&mut self) -> Result<(), ConfigError> {
        if self.listen_client == self.listen_peer {
            let reason = "equals --listen-client; clients and members need separate ports";
            return Err(ConfigError::invalid("listen-peer", &self.listen_peer, reason));
        }
        check_advertised(
            "advertise-client",
            &mut self.advertise_client,
            &self.listen_client,
        )?;
        check_advertised("advertise-peer", &mut self.advertise_peer, &self.listen_peer)?;
        let urls = self.listen_metrics_urls.as_deref().unwrap_or_default();
        self.listen_metrics = parse_urls("listen-metrics-urls", urls)?;
        self.advertises_tls = self.client_tls != PortTls::Disabled;
        if let Some(url) = self.listen_metrics.iter().find(|url| url.uses_tls())
            && self.client_tls == PortTls::Disabled
        {
            return Err(url.invalid("https:// needs --cert-file"));
        }
        let port_addr = |option, addr: &str, tls: &PortTls| PortAddr {
            option,
            addr: addr.to_owned(),
            tls: match tls {
                PortTls::Disabled => TlsMode::Off,
                _ if self.allow_plaintext => TlsMode::Optional,
                _ => TlsMode::Required,
            },
        };
        self.peer_addrs = vec![port_addr("listen-peer", &self.listen_peer, &self.peer_tls)];
        self.client_addrs = vec![port_addr("listen-client", &self.listen_client, &self.client_tls)];
        if let Some(addr) = &self.listen_etcd {
            self.client_addrs
                .push(port_addr("listen-etcd", addr, &self.client_tls));
        }
        Ok(())
    }

    fn check_sizes(&mut self) -> Result<(), ConfigError> {
        // Four values: one that arrives, one in the queue of the log, and two more so that these two never
        // wait for each other.
        self.values_bytes_max = (4 * (self.value_bytes_max + MIB / 2)).max(64 * MIB);
        self.divide_memory(memory_bytes() / self.machine_nodes);
        check_range(
            "client-memory-bytes",
            self.client_memory_bytes,
            16 * MIB..=1 << 50,
        )?;
        // With less than eight segments, the active segment alone could stall writes.
        let range = 8 * self.log_segment_bytes..=1 << 50;
        check_bytes(
            "space-floor-bytes",
            &mut self.space_floor_bytes,
            1024 * MIB,
            range,
        )?;
        check_range("log-cache-bytes", self.log_cache_bytes, MIB..=64 * 1024 * MIB)?;
        check_range("index-cache-bytes", self.index_cache_bytes, MIB..=1 << 50)
    }

    fn check_election_timeout(&mut self) -> Result<(), ConfigError> {
        let heartbeat = self.heartbeat_interval;
        if self.election_timeout.is_zero() {
            self.election_timeout = (heartbeat * 5).max(Duration::from_secs(1));
        }
        if heartbeat < Duration::from_millis(20) || self.election_timeout < heartbeat * 4 {
            let value = humantime::format_duration(self.election_timeout);
            let heartbeat = humantime::format_duration(heartbeat);
            let reason =
                format!("must be at least four heartbeats, and a heartbeat ({heartbeat}) at least 20ms");
            return Err(ConfigError::invalid("election-timeout", value, reason));
        }
        Ok(())
    }
}

/// Replaces 0 by `default`, or by the start of the range if that is more. Then checks the range.
fn check_bytes(
    option: &'static str,
    bytes: &mut u64,
    default: u64,
    range: RangeInclusive<u64>,
) -> Result<(), ConfigError> {
    if *bytes == 0 {
        *bytes = default.max(*range.start());
    }
    check_range(option, *bytes, range)
}

fn check_range(option: &'static str, value: u64, range: RangeInclusive<u64>) -> Result<(), ConfigError> {
    if range.contains(&value) {
        return Ok(());
    }
    let reason = format!("must be {} to {}", range.start(), range.end());
    Err(ConfigError::invalid(option, value, reason))
}

/// Replaces an empty address by `listen`, and checks that other machines can connect to it.
fn check_advertised(option: &'static str, addr: &mut String, listen: &str) -> Result<(), ConfigError> {
    if addr.is_empty() {
        listen.clone_into(addr);
    }
    let problem = match addr.rsplit_once(':') {
        Some(("0.0.0.0" | "[::]", _)) => Some(format!(
            "others cannot connect to this address; set --{option} to the address of this machine"
        )),
        _ => addr_problem(addr, false),
    };
    problem.map_or(Ok(()), |reason| Err(ConfigError::invalid(option, addr, reason)))
}

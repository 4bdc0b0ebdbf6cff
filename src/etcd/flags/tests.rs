//! Goal: flags, variables and the file have the meaning that they have in etcd. Method: sources as text,
//! results compared. `tests/e2e/migration/test_flags.py` checks their effect on running members.

use std::collections::BTreeSet;
use std::time::Duration;

use nezha_config::{Bootstrap, PortTls, Retention};
use nezha_connection::port::TlsMode;

use super::*;

/// Parses a line of a shell without the name of the program: variables, then flags.
fn parse(line: &str) -> Result<Config, String> {
    let is_variable = |word: &&str| word.starts_with("ETCD_") || word.starts_with("KVD_");
    let (env, args): (Vec<&str>, Vec<&str>) = line.split_whitespace().partition(is_variable);
    let env = env.iter().map(|word| word.split_once('=').unwrap());
    let env = env.map(|(name, value)| (name.into(), value.into())).collect();
    match EtcdCommand::parse(&Vec::from_iter(args.iter().map(OsString::from)), &env) {
        Ok(EtcdCommand::Serve(config)) => Ok(*config),
        Ok(other) => panic!("{other:?}"),
        Err(error) => Err(error),
    }
}

fn parse_file(text: &str, line: &str) -> Result<Config, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    parse(&format!("ETCD_CONFIG_FILE={} {line}", file.path().display()))
}

fn ignored(config: &Config) -> Vec<&str> {
    config
        .etcd
        .ignored
        .iter()
        .map(|(name, _)| name.as_str())
        .collect()
}

#[test]
fn each_flag_has_one_rule() {
    let names = BTreeSet::from_iter(table::all().map(|flag| flag.name));
    assert_eq!(names.len(), table::all().count());
}

#[test]
fn the_defaults_are_those_of_etcd() {
    let config = parse("").unwrap();
    assert_eq!(config.data_dir.to_str(), Some("default.etcd"));
    assert_eq!(config.advertise_client, "localhost:2379");
    assert_eq!(config.advertise_peer, "localhost:2380");
    assert_eq!(config.history.retention, Retention::Unlimited);
    assert_eq!(config.history.bytes_max, Some(2 << 30));
    assert_eq!(config.value_bytes_max, 1536 << 10);
    assert_eq!(config.watch_progress_interval, Duration::from_mins(10));
    assert!(ignored(&config).is_empty());
}

#[test]
fn flags_have_the_syntax_of_go_and_variables_add_to_them() {
    let config = parse(
        "ETCD_ELECTION_TIMEOUT=500 ETCD_DISCOVERY= ETCD_VERSION=3.5 KVD_DATA_DIR=other KVD_SCAN_LIFETIME=1s \
         --name=a -pre-vote -name b --experimental-watch-progress-notify-interval 1.5s --",
    );
    let config = config.unwrap();
    assert_eq!(config.data_dir.to_str(), Some("b.etcd"));
    assert_eq!(config.election_timeout, Duration::from_millis(500));
    assert_eq!(config.watch_progress_interval, Duration::from_millis(1500));
    assert_eq!(config.scan_lifetime, Duration::from_secs(1));
    assert_eq!(ignored(&config), ["ETCD_VERSION", "--pre-vote", "KVD_DATA_DIR"]);
}

#[test]
fn overridden_variables_of_kvd_are_reported() {
    for variable in [
        "KVD_LISTEN_CLIENT",
        "KVD_LISTEN_ETCD",
        "KVD_LISTEN_PEER",
        "KVD_ALLOW_PLAINTEXT",
        "KVD_JOIN",
        "KVD_ELECTION_TIMEOUT",
    ] {
        let config = parse(&format!("{variable}=x KVD_LISTEN_METRICS_URLS=http://a:1")).unwrap();
        assert_eq!(ignored(&config), [variable]);
        assert_eq!(config.listen_metrics.len(), 1);
    }
}

#[test]
fn overridden_keys_in_the_file_of_kvd_are_reported() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "listen-client = 'x'\nscan-lifetime = '1s'").unwrap();
    let config = parse(&format!("KVD_CONFIG={}", file.path().display())).unwrap();
    assert_eq!(ignored(&config), ["listen-client in KVD_CONFIG"]);
    assert_eq!(config.scan_lifetime, Duration::from_secs(1));
}

#[test]
fn a_list_without_the_own_name_allows_only_a_restart() {
    let line = "--name=a --initial-cluster=ab=http://b:1";
    for state in ["new", "existing"] {
        let config = parse(&format!("{line} --initial-cluster-state={state} KVD_JOIN=b:1")).unwrap();
        assert_eq!(config.bootstrap, Bootstrap::None);
        assert_eq!(ignored(&config), ["KVD_JOIN", "--initial-cluster"]);
    }
    let config = parse(&format!("{line} KVD_AUTO_MEMBERSHIP=true")).unwrap();
    assert!(matches!(config.bootstrap, Bootstrap::InitialCluster(_)));
}

#[test]
fn invalid_and_unsafe_flags_are_refused_by_name() {
    for line in [
        "--nmae=a",
        "--join=a:1",
        "--name",
        "gateway",
        "ETCD_NAME=a --name=b",
        "--client-cert-auth=",
        "--election-timeout=1s",
        "--force-new-cluster",
        "--discovery-srv=example.com",
        "--proxy=on",
        "--peer-skip-client-san-verification=false",
        "--peer-client-cert-file=c",
        "--bcrypt-cost=11",
        "--host-whitelist=a",
        "--enable-grpc-gateway=F",
        "--tls-min-version=TLS1.4",
        "--listen-client-urls=,",
        "--listen-client-urls=https://a:1",
        "--listen-client-http-urls=http://a:2 --listen-client-urls=https://a:1 --auto-tls",
        "--listen-peer-urls=https://a:1 --auto-tls",
        "--listen-peer-urls=https://a:1,http://a:2 --peer-auto-tls",
        "--listen-peer-urls=unix://a:1",
        "--initial-cluster=default=http://a:1,b=https://b:1 --peer-auto-tls",
    ] {
        let error = parse(line).unwrap_err();
        assert!(
            error.starts_with(line.split('=').next().unwrap()),
            "{line}: {error}"
        );
    }
    parse("--force-new-cluster=0 --proxy=off --bcrypt-cost=10 --host-whitelist=* --discovery=").unwrap();
}

/// Regression: users could log in with passwords that etcd refuses.
#[test]
fn token_options_that_exclude_passwords_are_refused() {
    for line in [
        "--auth-token=",
        "--auth-token=jwt,pub-key=a,sign-method=RS256",
        "ETCD_AUTH_TOKEN=jwt,pub-key=a,priv-key=",
        "KVD_AUTH_TOKEN=jwt,pub-key=a",
    ] {
        let error = parse(line).unwrap_err();
        assert!(
            error.contains("--auth-token") && error.contains("no password"),
            "{error}"
        );
    }
    parse_file("auth-token: ''", "").unwrap_err();
    parse("--auth-token=jwt,pub-key=a,priv-key=b,sign-method=RS256").unwrap();
}

#[test]
fn errors_name_the_variables_of_options_that_etcd_lacks() {
    let error = parse("KVD_AUDIT_WRITES=true").unwrap_err();
    assert!(error.ends_with("needs KVD_AUDIT_LOG"), "{error}");
}

#[test]
fn values_without_an_effect_in_etcd_are_accepted() {
    let config = parse(
        "--name=a --initial-cluster=default=http://localhost:2380 --auth-token-ttl=0 \
         --auto-compaction-mode=revision --auto-compaction-retention=5m",
    );
    assert_eq!(
        ignored(&config.unwrap()),
        ["--initial-cluster", "--auto-compaction-retention"]
    );
}

#[test]
fn the_scheme_of_a_url_decides_on_tls() {
    let urls = "--listen-client-urls=https://a:1,http://a:2,http://a:3,https://a:3,unix:///s";
    let config = parse(&format!("--auto-tls --peer-auto-tls {urls}")).unwrap();
    let modes = Vec::from_iter(config.client_addrs.iter().map(|url| url.tls));
    assert_eq!(
        modes,
        [TlsMode::Required, TlsMode::Off, TlsMode::Optional, TlsMode::Off]
    );
    assert!(config.advertises_tls && !config.insecure);
    assert_eq!(config.peer_tls, PortTls::Disabled);
    assert_eq!(ignored(&config), ["--peer-auto-tls"]);
    let config = parse("--peer-auto-tls --listen-peer-urls=https://a:1").unwrap();
    assert!(config.insecure);
    assert_eq!(config.peer_tls, PortTls::SelfSigned);
}

#[test]
fn a_member_with_several_urls_has_the_first_one_of_the_initial_cluster() {
    let config = parse(
        "--name=b --initial-cluster-state=existing --initial-advertise-peer-urls=http://b:2,http://b:1 \
         --initial-cluster=a=http://a:1,a=http://a:2,b=http://b:1,b=http://b:2",
    );
    let config = config.unwrap();
    assert_eq!(config.advertise_peer, "b:1");
    assert_eq!(config.bootstrap, Bootstrap::Join(vec!["a:1".to_owned()]));
}

#[test]
fn the_file_replaces_flags_and_variables() {
    let text = "\u{feff}name: from-file
data-dir:
other: 1
watch-progress-notify-interval: 5000000000
listen-client-urls: https://a:1
listen-peer-urls: https://a:2
client-transport-security: &tls {cert-file: c, key-file: k, trusted-ca-file: ca, client-cert-auth: yes}
peer-transport-security:
  cert-file: peer
  <<: *tls
  allowed-cn: [a, b]";
    let config = parse_file(text, "ETCD_NAME=a ETCD_DATA_DIR=d --name=b").unwrap();
    assert_eq!(config.data_dir.to_str(), Some("from-file.etcd"));
    assert_eq!(config.watch_progress_interval, Duration::from_secs(5));
    assert_eq!(ignored(&config), ["--name", "--data-dir", "other"]);
    assert!(config.client_tls.authenticates() && config.peer_tls.authenticates());
    let PortTls::Files(peer) = config.peer_tls else {
        panic!("{:?}", config.peer_tls);
    };
    assert_eq!(peer.cert_file.to_str(), Some("peer"));
    assert_eq!(peer.allowed_names.common_names, ["a", "b"]);
    for (text, expected) in [
        ("client-transport-security: {allowed-cn: [a]}", "'allowed-cn'"),
        ("discovery-config: {endpoints: [a]}", "--discovery-endpoints"),
        ("name: {a: b}", "'name'"),
        ("ETCD_NAME=a", "KEY: VALUE"),
    ] {
        let error = parse_file(text, "").unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

//! Goal: options have the right value, from the right source, and invalid ones are rejected. Method: sources
//! as text, results compared.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches};

use super::*;

/// Parses a command line as kvd does, and merges it with the variables `env`. Returns an error as text.
fn resolve_with(args: &[&str], env: &[(&str, &str)]) -> Result<Config, String> {
    let command = Options::augment_args(Command::new("kvd").no_binary_name(true));
    let matches = command
        .try_get_matches_from(args)
        .map_err(|error| error.to_string())?;
    let variable = |name: &str| {
        env.iter()
            .find(|pair| pair.0 == name)
            .map(|pair| OsString::from(pair.1))
    };
    let config = Options::from_arg_matches(&matches).unwrap().resolve(variable);
    config.map_err(|error| error.to_string())
}

const REQUIRED: [&str; 2] = ["--name=n1", "--data-dir=d"];

pub(super) fn resolve(args: &[&str]) -> Result<Config, String> {
    resolve_with(&[&REQUIRED, args].concat(), &[])
}

fn resolve_file(text: &str) -> Result<Config, String> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    std::fs::write(&file, text).unwrap();
    resolve(&["--config", file.to_str().unwrap()])
}

#[test]
fn flags_win_over_environment_and_environment_over_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    std::fs::write(
        &file,
        "name = \"from-file\"\ncluster-token = \"from-file\"\nlog-level = \"from-file\"\nvalue-bytes-max \
         = 4096\n",
    )
    .unwrap();
    let env = [
        ("KVD_CONFIG", file.to_str().unwrap()),
        ("KVD_NAME", "from-env"),
        ("KVD_CLUSTER_TOKEN", "from-env"),
    ];
    let config = resolve_with(&["--name=from-flag", "--data-dir=d"], &env).unwrap();
    assert_eq!(config.name, "from-flag");
    assert_eq!(config.cluster_token, "from-env");
    assert_eq!(config.log_level, "from-file");
    assert_eq!(config.value_bytes_max, 4096);
    assert_eq!(config.listen_client, "127.0.0.1:7379");
}

#[test]
fn a_join_flag_hides_an_initial_cluster_of_a_lower_layer() {
    let env = [("KVD_INITIAL_CLUSTER", "n1=h:1")];
    let config = resolve_with(&["--name=n1", "--data-dir=d", "--join=h:7379"], &env).unwrap();
    assert_eq!(config.bootstrap, Bootstrap::Join(vec!["h:7379".to_owned()]));
}

#[test]
fn unknown_keys_of_the_file_are_rejected_by_name() {
    let error = resolve_file("nmae = \"n1\"").unwrap_err();
    assert!(error.contains("kvd.toml: unknown key 'nmae'"), "{error}");
    assert!(error.contains("data-dir"), "lists the known keys: {error}");
    let error = resolve_file("config = \"other\"").unwrap_err();
    assert!(error.contains("unknown key 'config'"), "{error}");
}

#[test]
fn malformed_values_name_their_origin_and_option() {
    let error = resolve_file("value-bytes-max = \"16 apples\"").unwrap_err();
    assert!(
        error.contains("kvd.toml: ") && error.contains("value-bytes-max"),
        "{error}"
    );
    let error = resolve_with(&REQUIRED, &[("KVD_MAX_TXN_OPS", "many")]).unwrap_err();
    assert!(
        error.starts_with("environment: ") && error.contains("max-txn-ops"),
        "{error}"
    );
    let error = resolve_file("name = {}").unwrap_err();
    assert!(error.contains("key 'name'"), "{error}");
    assert!(resolve_file("name").is_err());
}

#[test]
fn a_flag_overrides_an_invalid_variable() {
    assert!(resolve_with(&REQUIRED, &[("KVD_NAME", "")]).is_ok());
}

#[test]
fn a_list_in_the_file_is_a_list_on_the_command_line() {
    let config = resolve_file("join = [\"a:1\", \"b:2\"]").unwrap();
    assert_eq!(
        config.bootstrap,
        Bootstrap::Join(vec!["a:1".into(), "b:2".into()])
    );
}

#[test]
fn initial_cluster_is_sorted_by_name_and_checked() {
    let config = resolve(&["--initial-cluster=n2=b:2,n1=a:1/c:3"]).unwrap();
    let Bootstrap::InitialCluster(members) = config.bootstrap else {
        panic!("{:?}", config.bootstrap)
    };
    assert_eq!(members[0].name, "n1");
    assert_eq!(members[0].client_addr.as_deref(), Some("c:3"));
    assert_eq!(members[1].peer_addr, "b:2");
    for (list, expected) in [
        ("n2=b:2", "this node ('n1') is missing from the list"),
        ("n1=a:1,n1=b:2", "duplicate"),
        ("n1=a:1,n2=a:1", "duplicate"),
        ("n1", "expected NAME=PEER"),
        ("n1=a", "expected HOST:PORT"),
        ("n1=a:0", "port 0"),
        ("n1=a:99999", "invalid port"),
        ("7=a:1", "mistaken for an id"),
    ] {
        let error = resolve(&[&format!("--initial-cluster={list}")]).unwrap_err();
        assert!(error.contains(expected), "{list}: {error}");
    }
}

#[test]
fn values_out_of_range_name_the_range() {
    for (arg, expected) in [
        ("--value-bytes-max=65MiB", "must be 1024 to 67108864"),
        ("--client-memory-bytes=1MiB", "must be 16777216"),
        ("--listen-client=nowhere", "expected HOST:PORT"),
        ("--listen-client=0.0.0.0:7379", "--advertise-client"),
        ("--listen-peer=127.0.0.1:7379", "separate ports"),
        ("--election-timeout=100ms", "four heartbeats"),
        ("--max-txn-ops=0", "1..=10000"),
    ] {
        let error = resolve(&[arg]).unwrap_err();
        assert!(error.contains(expected), "{arg}: {error}");
    }
    assert_eq!(
        resolve(&["--value-bytes-max=64MiB"]).unwrap().values_bytes_max,
        258 * MIB
    );
}

#[test]
fn scan_lifetime_is_ten_minutes_by_default() {
    assert_eq!(resolve(&[]).unwrap().scan_lifetime, Duration::from_secs(600));
    let configured = resolve(&["--scan-lifetime=3s"]).unwrap();
    assert_eq!(configured.scan_lifetime, Duration::from_secs(3));
}

#[test]
fn what_is_required_is_asked_for_with_an_example() {
    let error = resolve_with(&["--data-dir=d"], &[]).unwrap_err();
    assert!(
        error.contains("--name is missing") && error.contains("example: kvd --name"),
        "{error}"
    );
}

#[test]
fn units() {
    assert_eq!(parse_bytes("16MiB"), Ok(16 * MIB));
    assert_eq!(parse_bytes("4096"), Ok(4096));
    assert!(parse_bytes("MiB").is_err() && parse_bytes("99999999999GiB").is_err());
}

/// Returns the default configuration of a member with `memory_bytes`.
fn with_memory(memory_bytes: u64) -> Config {
    let mut config = resolve(&[]).unwrap();
    config.client_memory_bytes = 0;
    config.log_cache_bytes = 0;
    config.index_cache_bytes = 0;
    config.divide_memory(memory_bytes);
    config
}

/// Regression: the documented worst case of a member with 2 GiB was more than 3 GiB.
#[test]
fn the_worst_case_fits_into_the_memory_from_2_gib_on() {
    let rocks = nezha_store::index::RocksOptions::default();
    let memtables = rocks.write_buffer_bytes as u64 * u64::from(rocks.write_buffers.unsigned_abs());
    // The rows of "Node memory" in limits.md that no option controls.
    let fixed = memtables + (170 + 118) * MIB;
    let small = (2048..4096).step_by(7).map(|mib| mib * MIB);
    let large = (4..=64).chain([1000, 16_000]).map(|gib| gib << 30);
    for memory in small.chain(large).flat_map(|bytes| [bytes, bytes + 12_345]) {
        let config = with_memory(memory);
        let clients = nezha_connection::memory::ceiling_bytes(config.client_memory_bytes);
        let caches = config.index_cache_bytes + config.log_cache_bytes + config.watch_cache_bytes;
        let worst_case = clients + caches + config.gc_memory_bytes + fixed;
        assert!(worst_case <= memory, "{worst_case} of {memory} bytes");
        // The limits on connections and leases follow from this budget.
        assert_eq!(config.client_memory_bytes, memory / 8);
    }
}

#[test]
fn the_index_cache_and_gc_have_their_full_shares_from_3_gib_on() {
    for (memory, index_cache, gc) in [
        (0, 32, 16),
        (1024, 128, 64),
        (2048, 256, 128),
        (3072, 768, 256),
        (8192, 2048, 256),
    ] {
        let config = with_memory(memory * MIB);
        assert_eq!(config.index_cache_bytes, index_cache * MIB, "{memory} MiB");
        assert_eq!(config.gc_memory_bytes, gc * MIB, "{memory} MiB");
    }
}

#[test]
fn nodes_of_one_machine_share_the_memory_for_the_index() {
    let bytes = |args: &[&str]| resolve(args).unwrap().index_cache_bytes;
    let machine = resolve(&[]).unwrap().memory_bytes;
    assert_eq!(bytes(&[]), with_memory(machine).index_cache_bytes);
    assert_eq!(
        bytes(&["--machine-nodes=2"]),
        with_memory(machine / 2).index_cache_bytes
    );
    assert_eq!(bytes(&["--machine-nodes=2", "--index-cache-bytes=5MiB"]), 5 * MIB);
    assert!(resolve(&["--machine-nodes=0"]).is_err());
}

/// Regression: two values of the maximum size overflowed the cache, so the leader read them back from disk.
#[test]
fn the_log_cache_holds_the_writes_in_flight_unless_memory_is_scarce() {
    let default = super::memory_shares::default_log_cache_bytes;
    let config = resolve(&[]).unwrap();
    assert_eq!(config.log_cache_bytes, default(config.memory_bytes));
    assert!(default(2048 * MIB) > config.values_bytes_max + 2 * config.value_bytes_max);
    assert_eq!(
        [0, 512 * MIB, u64::MAX].map(default),
        [32 * MIB, 32 * MIB, 256 * MIB]
    );
    assert_eq!(resolve(&["--log-cache-bytes=1MiB"]).unwrap().log_cache_bytes, MIB);
}

#[test]
fn a_read_replica_is_no_initial_member_and_has_no_cluster_size() {
    let common = [
        "--data-dir=d",
        "--initial-cluster=db-0=h:1",
        "--auto-membership",
        "--read-replica",
    ];
    let resolve = |args: &[&str]| resolve_with(&[&common[..], args].concat(), &[]);
    assert!(resolve(&["--name=r-0"]).unwrap().read_replica);
    assert!(resolve(&["--name=db-0"]).unwrap_err().contains("are voters"));
    let error = resolve(&["--name=r-0", "--cluster-size-from=file:f"]).unwrap_err();
    assert!(error.contains("omit --cluster-size-from"), "{error}");
}

#[test]
fn the_cluster_size_needs_automatic_membership_and_an_ordinal() {
    let resolve = |args: &[&str]| resolve_with(&[&["--data-dir=d"], args].concat(), &[]);
    let list = "--initial-cluster=db-0=h:1";
    let auto = "--auto-membership";
    let size = "--cluster-size-from=statefulset:db";
    assert!(!resolve(&["--name=db-0", list]).unwrap().auto_membership);
    let config = resolve(&["--name=db-4", list, auto, size]).unwrap();
    assert_eq!(
        config.cluster_size_from,
        Some(SizeSource::StatefulSet("db".into()))
    );
    for (args, text) in [
        (&["--name=db-4", list][..], "missing from the list"),
        (&["--name=db-4", "--initial-cluster=", auto], "at least one"),
        (&["--name=db-0", list, size], "needs --auto-membership"),
        (
            &["--name=db-0", "--join=h:1", auto, size],
            "needs --initial-cluster",
        ),
        (&["--name=other-0", list, auto, size], "such as db-0"),
    ] {
        let error = resolve(args).unwrap_err();
        assert!(error.contains(text), "{error}");
    }
}

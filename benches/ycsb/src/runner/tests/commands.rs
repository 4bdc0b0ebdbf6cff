//! Whole commands: seeds, failures, mixed sizes, report files, and `all`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::*;

/// Runs a command, and returns its result and its report.
async fn export(fake: &Arc<Fake>, line: &str) -> (anyhow::Result<()>, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let benchmark = Benchmark::parse(&format!("{line} -p exportfile={}", file.path().display())).unwrap();
    let result = benchmark.run(vec![fake.clone()]).await;
    (result, std::fs::read_to_string(file).unwrap())
}

async fn export_json(fake: &Arc<Fake>, line: &str) -> Value {
    let (result, report) = export(fake, line).await;
    result.unwrap();
    serde_json::from_str(&report).unwrap()
}

const UPDATES: &str = "run -p recordcount=1000000000000 -p operationcount=20 -p readproportion=0 \
                       -p writeallfields=true";
const ALL: &str = "all -p recordcount=30 -p operationcount=100 --seed 7";

#[tokio::test]
async fn runs_choose_other_keys_unless_they_have_the_same_seed() {
    let fake = Fake::new();
    let first = export_json(&fake, &format!("{UPDATES} --json")).await;
    export_json(&fake, &format!("{UPDATES} --json --seed {}", first["seed"])).await;
    assert_eq!(fake.rows.lock().len(), 20);
    export_json(&fake, &format!("{UPDATES} --json")).await;
    assert_eq!(fake.rows.lock().len(), 40);
}

#[tokio::test]
async fn one_failed_operation_fails_the_command_unless_that_is_allowed() {
    let fake = Fake::new();
    for (options, succeeds) in [("", false), ("--warmup 0.05", false), ("--allow-failures", true)] {
        fake.faults.unknown.store(1, Ordering::SeqCst);
        let (result, report) = export(&fake, &format!("{UPDATES} {options}")).await;
        assert_eq!(result.is_ok(), succeeds, "{options}: {result:?}");
        assert!(report.contains("[UPDATE], Return=OK"), "{report}");
    }
}

#[tokio::test]
async fn mixed_sizes_are_verified() {
    let fake = Fake::new();
    let records = "--workload a -p recordcount=50 -p operationcount=100 -p scanproportion=0.2 \
                   -p fieldcount=3 -p fieldlengthdistribution=zipfian -p minfieldlength=10 -p keyprefix=k";
    succeed(&fake, &format!("load {records}")).await;
    succeed(&fake, &format!("run {records}")).await;
    let sizes = BTreeSet::from_iter(fake.rows.lock().values().map(Bytes::len));
    assert!(
        sizes.len() > 20 && sizes.iter().all(|size| (30..=300).contains(size)),
        "{sizes:?}"
    );
    for (key, value) in fake.rows.lock().iter_mut() {
        assert!(key.starts_with(b"usertable:k"));
        value.truncate(value.len() - 1);
    }
    let (result, _) = export(&fake, &format!("run {records} --threads 20 --allow-failures")).await;
    assert!(result.unwrap_err().to_string().starts_with("100 reads found"));
}

#[tokio::test]
async fn time_series_and_raw_latencies_reach_their_files() {
    let fake = Fake::new();
    let raw = format!("{UPDATES} -p measurementtype=raw -p measurement.raw.output_file=");
    assert!(export(&fake, &format!("{raw}/dev/null/x")).await.0.is_err());
    assert_eq!(fake.served.load(Ordering::SeqCst), 0);
    let file = tempfile::NamedTempFile::new().unwrap();
    export_json(&fake, &format!("{raw}{} --json", file.path().display())).await;
    assert_eq!(
        std::fs::read_to_string(file)
            .unwrap()
            .matches("\nUPDATE,")
            .count(),
        20
    );

    let series = "-p measurementtype=timeseries -p timeseries.granularity=3600000 \
                  -p exporter=site.ycsb.measurements.exporter.JSONArrayMeasurementsExporter";
    let report = export_json(&fake, &format!("{UPDATES} {series}")).await;
    let is_window = |line: &Value| line["metric"] == "UPDATE" && line["measurement"] == "0";
    assert!(report.as_array().unwrap().iter().any(is_window), "{report}");
}

#[tokio::test]
#[ignore = "slow"]
async fn concurrent_runs_of_all_leave_the_store_as_it_was() {
    let fake = Fake::new();
    for key in ["usertable:user1", "ycsb/", "ycsb/z", "z"] {
        fake.rows.lock().insert(key.into(), "of a user".into());
    }
    let before = fake.rows.lock().clone();
    // The records could be so large that the cleanup needs several deletes.
    let histogram = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&histogram, "BlockSize 7\n0 1\n30000 0").unwrap();
    let mixed = format!(
        "{ALL} --json -p fieldlengthdistribution=histogram -p fieldlengthhistogram={}",
        histogram.path().display()
    );
    let ((result, table), json) = tokio::join!(export(&fake, ALL), export_json(&fake, &mixed));
    result.unwrap();
    assert_eq!(*fake.rows.lock(), before);

    let mut lines = table.lines().filter(|line| !line.contains("exportfile"));
    assert!(lines.all(|line| line.len() <= 80), "{table}");
    assert!(
        table.contains("30 of 16 KiB") && table.contains("Seed:     7\n"),
        "{table}"
    );
    // Like etcd, the fake store reports no disk writes.
    assert!(table.contains("Write amplification: unknown"), "{table}");
    assert_eq!(json.get("write_amplification"), Some(&Value::Null));
    let phases = json["phases"].as_array().unwrap();
    assert_eq!(
        BTreeSet::from_iter(phases.iter().map(|phase| phase["seed"].as_u64())).len(),
        7
    );
    let inserted_by_d = phases[4]["operations"]["INSERT"]["count"].as_u64().unwrap_or(0);
    assert_eq!(
        phases[5]["properties"]["recordcount"],
        (30 + inserted_by_d).to_string()
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn only_all_without_a_size_property_departs_from_the_record_size_of_ycsb() {
    let fake = Fake::new();
    let (_, table) = export(&fake, &format!("{ALL} -p fieldcount=2")).await;
    assert!(table.contains("30 of 200 B"), "{table}");
    succeed(&fake, "load --workload a -p recordcount=1").await;
    assert_eq!(fake.rows.lock().pop_first().unwrap().1.len(), 1000);
}

#[tokio::test]
async fn all_leaves_no_records_after_an_error() {
    let fake = Fake::new();
    for refused in [
        "--workload a",
        "-p readproportion=1",
        "-p measurementtype=raw",
        "-p minscanlength=500",
    ] {
        assert!(export(&fake, &format!("{ALL} {refused}")).await.0.is_err());
    }
    assert_eq!(fake.served.load(Ordering::SeqCst), 0);
    fake.faults.unknown.store(1, Ordering::SeqCst);
    let (result, table) = export(&fake, ALL).await;
    assert!(result.is_err() && table.contains("Load"), "{table}");
    assert!(fake.rows.lock().is_empty());
}

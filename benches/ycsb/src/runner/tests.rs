//! Goal: every workload follows its properties, and reports what it did. Method: run it against a map that
//! can fail on demand, and compare the report with its rows.

mod commands;
mod fake;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::tests::fake::Fake;
use super::*;
use crate::report::measurements::{Return, Section, Series};
use crate::report::throughput;
use crate::values::ValueFormat;
use crate::workload::{generators::Lengths, record::Layout};

/// Runs the line against the fake store; also returns the error of its verdict.
async fn ycsb(fake: &Arc<Fake>, line: &str) -> anyhow::Result<(RunResult, Option<String>)> {
    let benchmark = Benchmark::parse(&format!("{line} --seed 1"))?;
    let (settings, _) = Settings::resolve(&benchmark)?;
    let runner = Runner {
        args: &benchmark.args,
        settings: &settings,
    };
    let mut result = runner.measure(vec![fake.clone()]).await?;
    let failure = verdict(&settings, &mut result).err();
    // Both reports can be made of any result.
    assert!(report::text(&settings, &result).starts_with("[OVERALL], RunTime(ms), "));
    serde_json::to_string(&report::Json::new(&benchmark, &settings, &result))?;
    Ok((result, failure.map(|error| format!("{error:#}"))))
}

/// The same for a line that succeeds.
async fn succeed(fake: &Arc<Fake>, line: &str) -> RunResult {
    let (result, failure) = ycsb(fake, line).await.unwrap();
    assert_eq!(failure, None, "{line}: {:?}", result.samples.total.errors.lines());
    result
}

fn count(result: &RunResult, section: Section) -> u64 {
    result
        .samples
        .total
        .returns
        .iter()
        .filter(|((of, _), _)| *of == section)
        .map(|(_, count)| count)
        .sum()
}

fn timed(result: &RunResult, section: Section, intended: bool) -> u64 {
    let series = Series {
        intended,
        section,
        failed: false,
    };
    let latencies = &result.samples.total.latencies;
    latencies.get(&series).map_or(0, |latencies| latencies.count())
}

/// Records of YCSB's default layout.
fn records() -> Records {
    Records::new(Layout {
        table: "usertable".to_owned(),
        key_prefix: "user".to_owned(),
        ordered: false,
        zero_padding: 1,
        field_count: 10,
        field_lengths: Lengths::Constant(100),
        value_format: ValueFormat::Random,
        verifies_content: true,
    })
}

const LOAD: &str = "--load --workload a -p recordcount=200 --threads 4";

#[tokio::test]
async fn the_load_writes_every_record_once() {
    let fake = Fake::new();
    let result = succeed(&fake, LOAD).await;
    assert_eq!(
        (result.samples.total.ops, count(&result, Section::Insert)),
        (200, 200)
    );
    assert_eq!(timed(&result, Section::Cleanup, false), 4);
    let rows = fake.rows.lock();
    let records = records();
    assert_eq!(rows.len(), 200);
    for number in 0..200 {
        let key = records.key(number);
        records.check(&key, &rows[&key]).unwrap();
    }
    let bytes: usize = rows.iter().map(|(key, value)| key.len() + value.len()).sum();
    assert_eq!(result.samples.total.bytes_put, bytes as u64);
    assert_eq!(fake.served.load(Ordering::SeqCst), 200);
}

#[tokio::test]
async fn parts_of_a_load_make_the_whole() {
    let fake = Fake::new();
    succeed(&fake, &format!("{LOAD} -p insertstart=50 -p insertcount=100")).await;
    assert_eq!(fake.rows.lock().len(), 100);
    assert!(!fake.rows.lock().contains_key(&records().key(49)));
    succeed(&fake, &format!("{LOAD} -p insertcount=50")).await;
    succeed(&fake, &format!("{LOAD} -p insertstart=150")).await;
    assert_eq!(fake.rows.lock().len(), 200);
}

#[tokio::test]
#[ignore = "slow"]
async fn every_workload_runs_and_every_read_is_verified() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    for (workload, sections) in [
        ("a", &[(Section::Read, 0.5), (Section::Update, 0.5)][..]),
        ("b", &[(Section::Read, 0.95), (Section::Update, 0.05)]),
        ("c", &[(Section::Read, 1.0)]),
        ("d", &[(Section::Read, 0.95), (Section::Insert, 0.05)]),
        ("e", &[(Section::Scan, 0.95), (Section::Insert, 0.05)]),
        ("f", &[(Section::Read, 1.0), (Section::Update, 0.5)]),
    ] {
        for options in ["", "-p writeallfields=true"] {
            let line = format!(
                "--run --workload {workload} -p recordcount=200 -p operationcount=1000 --threads 5 {options}"
            );
            let result = succeed(&fake, &line).await;
            assert_eq!(result.samples.total.ops, 1_000, "{line}");
            assert!(throughput(&result) > 0.0);
            for (section, share) in sections {
                let bound = 5.0 * (1_000.0 * share * (1.0_f64 - share)).sqrt();
                let difference = (count(&result, *section) as f64 - 1_000.0 * share).abs();
                assert!(
                    difference <= bound,
                    "{workload}: {section} {}",
                    count(&result, *section)
                );
            }
            let modified = timed(&result, Section::ReadModifyWrite, false);
            assert_eq!(
                modified,
                if workload == "f" {
                    count(&result, Section::Update)
                } else {
                    0
                }
            );
            let seconds = &result.samples.seconds;
            assert_eq!(seconds.iter().map(|second| second.ops).sum::<u64>(), 1_000);
        }
    }
    // After updates and inserts all rows are still records.
    let records = records();
    for (key, value) in &*fake.rows.lock() {
        records.check(key, value).unwrap();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn all_distributions_run() {
    let fake = Fake::new();
    succeed(
        &fake,
        &format!("{LOAD} -p insertorder=ordered -p zeropadding=6 -p table=t"),
    )
    .await;
    for distribution in [
        "uniform",
        "zipfian",
        "latest",
        "hotspot",
        "sequential",
        "exponential",
    ] {
        let line = format!(
            "-p recordcount=200 -p operationcount=400 -p insertproportion=0.1 -p scanproportion=0.2 \
             -p maxscanlength=20 -p scanlengthdistribution=zipfian -p requestdistribution={distribution} \
             -p insertorder=ordered -p zeropadding=6 -p table=t -p dataintegrity=true --threads 4"
        );
        let result = succeed(&fake, &line).await;
        assert_eq!(result.samples.total.ops, 400, "{distribution}");
        assert!(count(&result, Section::Verify) >= count(&result, Section::Read));
    }
}

#[tokio::test]
async fn missing_records_fail_the_run() {
    let fake = Fake::new();
    let run = "--workload c -p recordcount=200 -p operationcount=500 --threads 4";
    let (result, failure) = ycsb(&fake, run).await.unwrap();
    assert!(failure.unwrap().contains("500 reads found no value"));
    assert_eq!(
        result.samples.total.returns[&(Section::Read, Return::NotFound)],
        500
    );
    assert!(result.samples.total.errors.lines()[0].contains("run `load`"));
    assert_eq!(
        (result.samples.total.ops, timed(&result, Section::Read, false)),
        (0, 0)
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn wrong_values_fail_the_run() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    let (one, two) = (records().key(0), records().key(1));
    let other = fake.rows.lock()[&two].clone();
    fake.rows.lock().insert(one.clone(), other);
    for workload in ["c", "e", "f"] {
        let line = format!("--workload {workload} -p recordcount=200 -p operationcount=2000 --threads 4");
        let (result, failure) = ycsb(&fake, &line).await.unwrap();
        assert!(failure.unwrap().contains("a wrong one"));
        let total = &result.samples.total;
        assert_eq!(total.wrong_reads, total.failed_ops);
        assert!(total.errors.lines()[0].contains(std::str::from_utf8(&one).unwrap()));
    }
    // Other lengths of fields are wrong for every record.
    let line = "--workload c -p recordcount=200 -p operationcount=50 -p fieldlength=99";
    let (result, failure) = ycsb(&fake, line).await.unwrap();
    assert!(failure.is_some());
    assert!(result.samples.total.errors.lines()[0].contains("1000 bytes instead of 990"));
}

#[tokio::test]
async fn a_record_that_scans_leave_out_fails_the_run() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    fake.rows.lock().remove(&records().key(17));
    let line = "--workload e -p recordcount=200 -p operationcount=500 -p insertproportion=0 --threads 4";
    let (result, failure) = ycsb(&fake, line).await.unwrap();
    assert!(failure.is_some());
    let lines = result.samples.total.errors.lines().join("\n");
    assert!(lines.contains("wrong read"), "{lines}");
    assert!(result.samples.total.returns[&(Section::Scan, Return::UnexpectedState)] > 10);
}

#[tokio::test]
async fn json_values_are_written_and_verified() {
    let fake = Fake::new();
    let table = "-p recordcount=1 -p fieldcount=1 -p fieldlength=4096 -p valueformat=json";
    succeed(&fake, &format!("--load {table}")).await;
    let run = format!("-p updateproportion=0 -p operationcount=10 {table}");
    succeed(&fake, &run).await;

    let (key, value) = fake.rows.lock().pop_first().unwrap();
    let text = String::from_utf8(value.to_vec()).unwrap();
    let changed = text.replacen("order_id", "order_no", 1);
    assert_ne!(changed, text);
    fake.rows.lock().insert(key, Bytes::from(changed));
    let (result, _) = ycsb(&fake, &run).await.unwrap();
    assert_eq!(result.samples.total.wrong_reads, 10);
}

#[tokio::test]
async fn inserts_that_failed_may_be_missing() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    fake.faults.silent.store(3, Ordering::SeqCst);
    let line = "--workload d -p recordcount=200 -p operationcount=2000 --threads 8 --op-timeout 1";
    let result = succeed(&fake, line).await;
    let total = &result.samples.total;
    assert!(total.returns[&(Section::Insert, Return::Error)] >= 3);
    assert!(total.errors.unknown() >= 3);
    assert!(fake.rows.lock().len() < 200 + count(&result, Section::Insert) as usize);
}

#[tokio::test]
async fn a_load_stops_at_a_failure_unless_it_may_retry() {
    let fake = Fake::new();
    fake.faults.unknown.store(1, Ordering::SeqCst);
    let (result, failure) = ycsb(&fake, LOAD).await.unwrap();
    let failure = failure.unwrap();
    assert!(
        failure.contains("could not be inserted in 1 attempts: OUTCOME_UNKNOWN"),
        "{failure}"
    );
    assert!(failure.contains("core_workload_insertion_retry_limit"));
    assert!(result.samples.total.ops < 200 && result.left > 0);

    let retries = "-p core_workload_insertion_retry_limit=5 -p core_workload_insertion_retry_interval=0.01";
    fake.faults.unknown.store(4, Ordering::SeqCst);
    let result = succeed(&fake, &format!("{LOAD} {retries}")).await;
    assert_eq!(result.samples.total.ops, 200);
    assert_eq!(result.samples.total.errors.by_kind()["OUTCOME_UNKNOWN"], 4);

    fake.faults.unknown.store(2, Ordering::SeqCst);
    let keep_going = "-p core_workload_insertion_keep_going_on_error=true";
    let result = succeed(&fake, &format!("{LOAD} {keep_going}")).await;
    assert_eq!(
        (result.samples.total.ops, result.samples.total.failed_ops),
        (198, 2)
    );
}

#[tokio::test]
async fn the_timeout_grows_with_the_record_size() {
    // Each 16 KiB above 64 KiB adds a second.
    for (field_length, timeout) in [(32 << 10, "250ms"), (40 << 10, "1.25s")] {
        let fake = Fake::new();
        fake.faults.silent.store(1, Ordering::SeqCst);
        let record = format!("-p recordcount=1 -p fieldcount=2 -p fieldlength={field_length}");
        let line = format!("--load {record} --op-timeout 0.25");
        let (_, failure) = ycsb(&fake, &line).await.unwrap();
        let failure = failure.unwrap();
        let expected = format!("no response within {timeout} (--op-timeout)");
        assert!(failure.contains(&expected), "{failure}");
    }
}

#[tokio::test]
async fn a_target_is_kept_and_both_latencies_are_shown() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    let line = "--workload c -p recordcount=200 -p operationcount=200 --threads 4 --target 400";
    let result = succeed(&fake, line).await;
    // The last of 200 operations is due after 199/400 s.
    assert!(
        result.elapsed.as_secs_f64() >= 199.0 / 400.0,
        "{:?}",
        result.elapsed
    );
    assert_eq!(timed(&result, Section::Read, false), 200);
    assert_eq!(timed(&result, Section::Read, true), 200);
}

#[tokio::test]
async fn a_stall_shows_in_intended_latencies_only() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    fake.faults.silent.store(1, Ordering::SeqCst);
    // One client: the operation that times out after half a second delays all operations that are due in this
    // time.
    let line = "-p recordcount=200 -p operationcount=200 --threads 1 --target 200 -p writeallfields=true \
                -p readproportion=0 -p updateproportion=1 --op-timeout 0.5";
    let result = succeed(&fake, line).await;
    let latencies = |intended, failed| {
        let series = Series {
            intended,
            section: Section::Update,
            failed,
        };
        result.samples.total.latencies[&series].clone()
    };
    assert!(latencies(false, true).max() >= 499_000);
    // About half of them were due before the first was given up.
    assert!(latencies(true, false).at(0.75) >= 100_000);
    assert!(latencies(true, false).at(0.75) > latencies(false, false).at(0.75));
    assert!(latencies(true, false).max() >= 400_000);
}

#[tokio::test]
async fn time_and_warm_up_bound_the_measurement() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    let line =
        "--workload a -p recordcount=200 -p operationcount=0 -p maxexecutiontime=1 --threads 2 --warmup 0.3";
    let served = fake.served.load(Ordering::SeqCst);
    let result = succeed(&fake, line).await;
    let total = &result.samples.total;
    let requests = count(&result, Section::Read) + 2 * count(&result, Section::Update);
    assert!((1.0..30.0).contains(&result.elapsed.as_secs_f64()));
    assert!(total.ops > 0 && total.failed_ops == 0);
    let all = fake.served.load(Ordering::SeqCst) - served;
    assert!(
        all > requests,
        "the warm-up is not counted: {all} calls, {requests} counted"
    );
    let (_, failure) = ycsb(&fake, &format!("{LOAD} --warmup 600")).await.unwrap();
    assert!(failure.unwrap().contains("--warmup 0"));
}

#[tokio::test]
async fn failures_are_counted_and_a_run_without_any_success_fails() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    fake.faults.unknown.store(40, Ordering::SeqCst);
    let line =
        "-p recordcount=200 -p operationcount=100 -p readproportion=0 -p updateproportion=1 --threads 4";
    let result = succeed(&fake, line).await;
    let total = &result.samples.total;
    assert_eq!(
        (total.ops, total.failed_ops, total.errors.unknown()),
        (60, 40, 40)
    );
    assert_eq!(total.returns[&(Section::Update, Return::Error)], 40);
    fake.faults.unknown.store(100, Ordering::SeqCst);
    let (_, failure) = ycsb(&fake, line).await.unwrap();
    assert!(failure.unwrap().contains("no operation succeeded"));
}

#[tokio::test]
async fn a_load_that_fails_ends_in_time() {
    let fake = Fake::new();
    fake.faults.unknown.store(1_000_000, Ordering::SeqCst);
    let line = "--load -p recordcount=200 -p maxexecutiontime=0.3 \
                -p core_workload_insertion_retry_limit=1000000 \
                -p core_workload_insertion_retry_interval=0.001";
    let (result, failure) = ycsb(&fake, line).await.unwrap();
    assert!(failure.unwrap().contains("no operation succeeded"));
    assert!(result.elapsed < Duration::from_secs(30));
}

#[tokio::test]
async fn all_scans_return_as_many_rows() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    let line = "-p recordcount=200 -p operationcount=300 -p readproportion=0 -p updateproportion=0 \
                -p scanproportion=1 -p minscanlength=90 -p maxscanlength=90 --threads 3";
    let result = succeed(&fake, line).await;
    assert_eq!(result.samples.total.bytes_read, 300 * 90 * 1_000);
}

#[tokio::test]
async fn processes_are_accounted() {
    let fake = Fake::new();
    let result = succeed(&fake, &format!("{LOAD} --pids {}", std::process::id())).await;
    assert_eq!(result.processes.len(), 1);
    assert!(result.processes[0].write_bytes_per_logical_byte.is_some());
    let gone = ycsb(&fake, &format!("{LOAD} --pids 4294967295"))
        .await
        .unwrap_err();
    assert!(format!("{gone:#}").contains("/proc/4294967295"), "{gone:#}");
}

#[tokio::test]
async fn foreign_rows_in_the_table_are_noticed() {
    let fake = Fake::new();
    succeed(&fake, LOAD).await;
    let foreign = Bytes::from_static(b"usertable:user5");
    fake.rows.lock().insert(foreign, Bytes::from_static(b"x"));
    let line = "--workload e -p recordcount=200 -p operationcount=500 --threads 4";
    let (result, failure) = ycsb(&fake, line).await.unwrap();
    assert!(failure.is_some() && result.samples.total.wrong_reads > 0);
}

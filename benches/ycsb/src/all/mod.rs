//! `ycsb all`, the benchmark that needs no preparation: it loads records under a fresh prefix, runs workloads
//! A to F, deletes the records again, and prints one table.

mod amplification;
mod prefix;
mod table;

use std::time::Instant;

use anyhow::{Context, ensure};

use crate::{
    all::amplification::Amplification,
    all::prefix::Prefix,
    all::table::Row,
    args::YcsbCommand,
    benchmark::Benchmark,
    driver::Driver,
    errors::BenchError,
    report::output::Sink,
    runner::settings::{Phase, Settings},
    runner::{Runner, check_failures, verdict},
    workload::properties::Origin,
};

/// The workload letter and title of each phase, starting with the load. D and E add records, so they come
/// last, as YCSB recommends.
const PHASES: [(Option<&str>, &str); 7] = [
    (None, "Load  100% inserts"),
    (Some("a"), "A     50% updates"),
    (Some("b"), "B     5% updates"),
    (Some("c"), "C     100% reads"),
    (Some("f"), "F     50% read-modify-writes"),
    (Some("d"), "D     5% inserts, read latest"),
    (Some("e"), "E     5% inserts, short scans"),
];

/// Properties that would contradict the table's row titles, skip records, or need a different report.
const REFUSED: [&str; 10] = [
    "readproportion",
    "updateproportion",
    "insertproportion",
    "scanproportion",
    "readmodifywriteproportion",
    "insertstart",
    "insertcount",
    "core_workload_insertion_keep_going_on_error",
    "dotransactions",
    "exporter",
];
const REFUSAL: &str = "`all` selects the workloads and the report; remove it, or use `load` and `run`";

/// The properties that set the record size. Once the user gives one, the others keep YCSB's defaults, so that
/// `-p fieldcount=20` means the same here as it does there.
const SIZE_PROPERTIES: [&str; 5] = [
    "fieldcount",
    "fieldlength",
    "minfieldlength",
    "fieldlengthdistribution",
    "fieldlengthhistogram",
];

const ORIGIN: Origin = Origin::Option("all");

/// Runs all phases and writes one report. Tries to delete the records even after a failure.
pub(crate) async fn run<D: Driver>(given: &Benchmark, drivers: Vec<D>) -> anyhow::Result<()> {
    let benchmark = with_defaults(given)?;
    // Validate every phase before the first one writes. The report takes its conditions from the last phase,
    // because the load ignores some of them.
    let mut checked = (0..PHASES.len()).map(|index| Settings::resolve(&phase_of(&benchmark, index)));
    let (settings, notes) = checked.next_back().context("there are no phases")??;
    checked.try_for_each(|result| result.map(|_| ()))?;
    if settings.output.resolution.is_some() {
        given.properties.refuse("measurementtype", REFUSAL)?;
    }
    let sink = Sink::create(settings.output.report_file.as_deref())?;
    benchmark.announce(&notes);

    let driver = drivers.first().context("there is no connection")?.clone();
    let mut prefix = Prefix::new(driver.clone(), &settings.workload.layout, given.args.op_timeout);
    prefix.check_empty().await?;
    let advice = format!("delete the records with: {}", prefix.delete_command(given));
    nezha_support::errln!("if interrupted, {advice}");

    let mut rows = Vec::new();
    let before = driver.write_counters().await;
    let started = Instant::now();
    let measured = measure(benchmark, drivers, &mut rows).await;
    let after = driver.write_counters().await;
    let amplification = Amplification::between(&before, &after, started.elapsed());
    nezha_support::errln!("deleting the records");
    let deleted = prefix
        .delete()
        .await
        .with_context(|| format!("cleanup failed; {advice}"));
    if let (Err(_), Err(error)) = (&measured, &deleted) {
        nezha_support::errln!("{error:#}");
    }

    rows.sort_by_key(|row| row.benchmark.args.workload.clone());
    if given.args.json {
        sink.write_lines([table::json(given, &rows, amplification)?])?;
    } else {
        sink.write_lines(table::lines(given, &settings, &rows, amplification))?;
    }
    measured.and(deleted)?;
    check_failures(&given.args, rows.iter().map(|row| row.result.failures()).sum())
}

/// Adds the defaults of `all`, and picks a table name that no other run uses.
fn with_defaults(given: &Benchmark) -> anyhow::Result<Benchmark> {
    ensure!(
        given.args.workload.is_none(),
        BenchError::Usage(format!("--workload is not supported: {REFUSAL}"))
    );
    let mut benchmark = given.clone();
    let properties = &mut benchmark.properties;
    for name in REFUSED {
        properties.refuse(name, REFUSAL)?;
    }
    properties.set_default("recordcount", "10000", ORIGIN);
    properties.set_default("threadcount", "32", ORIGIN);
    if SIZE_PROPERTIES.iter().all(|name| properties.text(name).is_none()) {
        // The paper's value size. With YCSB's 1,000 bytes, the log's padding would hide its effect.
        properties.set("fieldcount", "1", ORIGIN);
        properties.set("fieldlength", "16384", ORIGIN);
    }
    if properties.whole("operationcount", 0..=u64::MAX)?.unwrap_or(0) == 0 {
        properties.set_default("maxexecutiontime", "3", ORIGIN);
    }
    let parent = properties.text("table").unwrap_or_else(|| "ycsb".to_owned());
    let parent = parent.strip_suffix('/').unwrap_or(&parent);
    // Independent of the seed, which concurrent runs may share.
    let table = format!("{parent}/{:08x}", rand::random::<u32>());
    properties.set("table", &table, ORIGIN);
    Ok(benchmark)
}

/// Returns the `load` or `run` command for one of the [`PHASES`].
fn phase_of(benchmark: &Benchmark, index: usize) -> Benchmark {
    let (letter, _) = PHASES[index];
    let mut phase = benchmark.clone();
    // With one seed, each workload would find the keys of the previous one in the cache.
    phase.seed = benchmark.seed.wrapping_add(index as u64);
    phase.args.workload = letter.map(str::to_owned);
    if letter.is_some() {
        phase.args.command = Some(YcsbCommand::Run);
    } else {
        phase.args.command = Some(YcsbCommand::Load);
        phase.args.warmup = None;
        phase.properties.set("maxexecutiontime", "0", ORIGIN);
        phase.properties.set("target", "0", ORIGIN);
    }
    phase
}

/// Adds a row for each phase. Continues after failed operations, unless their [`verdict`] is an error.
async fn measure<D: Driver>(
    mut benchmark: Benchmark,
    drivers: Vec<D>,
    rows: &mut Vec<Row>,
) -> anyhow::Result<()> {
    let distribution = benchmark.properties.text("requestdistribution");
    let reads_latest = distribution.is_none_or(|name| name == "latest");
    for (index, (_, mut title)) in PHASES.into_iter().enumerate() {
        if !reads_latest {
            title = title.trim_end_matches(", read latest");
        }
        nezha_support::errln!("[{}/{}] {title}", index + 1, PHASES.len());
        let phase = phase_of(&benchmark, index);
        let (settings, _) = Settings::resolve(&phase)?;
        let runner = Runner {
            args: &benchmark.args,
            settings: &settings,
        };
        let mut result = runner.measure(drivers.clone()).await?;
        if settings.phase == Phase::Run {
            // Otherwise, the inserts of E would overwrite those of D.
            benchmark
                .properties
                .set("recordcount", &result.records.to_string(), ORIGIN);
        }
        let verdict = verdict(&settings, &mut result);
        rows.push(Row {
            title,
            benchmark: phase,
            settings,
            result,
        });
        verdict?;
    }
    Ok(())
}

//! The command `all`: loads records under a new prefix, runs the workloads A to F, and deletes the records.

mod prefix;
mod table;

use anyhow::{Context, ensure};

use crate::{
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

/// The letter and the title of each phase; the load has no letter. D and E come last, as YCSB recommends,
/// because they add records.
const PHASES: [(Option<&str>, &str); 7] = [
    (None, "Load  100% inserts"),
    (Some("a"), "A     50% updates"),
    (Some("b"), "B     5% updates"),
    (Some("c"), "C     100% reads"),
    (Some("f"), "F     50% read-modify-writes"),
    (Some("d"), "D     5% inserts, read latest"),
    (Some("e"), "E     5% inserts, short scans"),
];

/// Properties that would make the titles of the table wrong, leave records out, or need another report.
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

const ORIGIN: Origin = Origin::Option("all");

/// Runs all phases, and writes one report. Also tries to delete the records after a failure.
pub(crate) async fn run<D: Driver>(given: &Benchmark, drivers: Vec<D>) -> anyhow::Result<()> {
    let benchmark = with_defaults(given)?;
    // Check all phases before the first one writes. The last one is a workload, and has all conditions.
    let mut checked = (0..PHASES.len()).map(|index| Settings::resolve(&phase_of(&benchmark, index)));
    let (settings, notes) = checked.next_back().context("there are no phases")??;
    checked.try_for_each(|result| result.map(|_| ()))?;
    if settings.output.resolution.is_some() {
        given.properties.refuse("measurementtype", REFUSAL)?;
    }
    let sink = Sink::create(settings.output.report_file.as_deref())?;
    benchmark.announce(&notes);

    let driver = drivers.first().context("there is no connection")?.clone();
    let mut prefix = Prefix::new(driver, &settings.workload.layout, given.args.op_timeout);
    prefix.check_empty().await?;
    let advice = format!(
        "delete the records with: {}",
        prefix.delete_command(&given.endpoints)
    );
    nezha_support::errln!("if interrupted, {advice}");

    let mut rows = Vec::new();
    let measured = measure(benchmark, drivers, &mut rows).await;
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
        sink.write_lines([table::json(given, &rows)?])?;
    } else {
        sink.write_lines(table::lines(given, &settings, &rows))?;
    }
    measured.and(deleted)?;
    check_failures(&given.args, rows.iter().map(|row| row.result.failures()).sum())
}

/// Adds the defaults of `all`, and a table that no other run uses.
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

/// Returns the command of one of [`PHASES`].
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

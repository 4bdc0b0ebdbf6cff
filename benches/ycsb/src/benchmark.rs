//! Turns a `kvctl bench ycsb` command line into a benchmark: reads the property files, and settles the
//! cluster and the seed.

use crate::{
    all,
    args::{Consistency, YcsbArgs, YcsbCommand},
    driver::Driver,
    errors::BenchError,
    runner::{self, settings::gather},
    workload::BUILT_IN,
    workload::properties::Properties,
};

/// The TLS properties of go-ycsb's etcd driver, and the kvctl options to use instead.
const TLS_PROPERTIES: [(&str, &str); 3] = [
    ("etcd.cacert_file", "--cacert"),
    ("etcd.cert_file", "--cert"),
    ("etcd.key_file", "--key"),
];

/// A YCSB command whose property files have been read.
#[derive(Debug, Clone)]
pub struct Benchmark {
    /// The arguments, with the consistency that the properties select.
    pub args: YcsbArgs,
    /// The members that the drivers must call.
    pub endpoints: Vec<String>,
    /// kvctl's options for TLS and the login, for a printed command. Each starts with a space.
    pub(crate) access_args: String,
    /// The name of the driver in reports.
    pub(crate) driver: String,
    /// The properties from files and options. A built-in workload adds its own later.
    pub(crate) properties: Properties,
    pub(crate) seed: u64,
}

impl Benchmark {
    /// Reads the property files, and draws a seed unless the arguments have one.
    ///
    /// Errors: `Usage` for a file that cannot be read, and for unsupported properties of the connection.
    pub fn new(mut args: YcsbArgs, driver: &str, endpoints: Vec<String>) -> Result<Benchmark, BenchError> {
        let mut properties = gather(&args)?;
        if let Some(database) = properties.text("db").filter(|database| database != driver) {
            // Otherwise, `run e` would measure the default workload.
            let name = database.to_lowercase();
            if BUILT_IN
                .iter()
                .any(|built_in| name == built_in.letter || name.ends_with(built_in.file))
            {
                return Err(BenchError::Usage(format!(
                    "{database} is not a database: select a workload with --workload LETTER or -P FILE"
                )));
            }
            nezha_support::errln!("note: the database name {database} has no effect: the driver is {driver}");
        }
        for (name, option) in TLS_PROPERTIES {
            properties.refuse(name, &format!("use the option {option} of kvctl"))?;
        }
        if properties.flag("etcd.serializable_reads")? == Some(true) {
            args.consistency = Consistency::Stale;
        }
        Ok(Benchmark {
            endpoints: select_endpoints(&args, &mut properties, endpoints)?,
            access_args: String::new(),
            driver: driver.to_owned(),
            // 32 bits are short enough to type, and exact in every JSON parser.
            seed: args.seed.unwrap_or_else(|| rand::random::<u32>().into()),
            args,
            properties,
        })
    }

    /// Runs the command and writes its report. Notes and progress go to stderr.
    ///
    /// The clients use clones of `drivers`, round-robin.
    ///
    /// Errors: bad properties, a record that cannot be loaded, a wrong or missing record, failed operations.
    pub async fn run<D: Driver>(&self, drivers: Vec<D>) -> anyhow::Result<()> {
        if self.args.command == Some(YcsbCommand::All) {
            all::run(self, drivers).await
        } else {
            runner::run_phase(self, drivers).await
        }
    }

    /// Prints the notes about properties, and the seed.
    pub(crate) fn announce(&self, notes: &[String]) {
        for note in notes {
            nezha_support::errln!("note: {note}");
        }
        nezha_support::errln!("seed {0}; repeat the random choices with --seed {0}", self.seed);
    }

    /// Parses a command line without the name of the program.
    #[cfg(test)]
    pub(crate) fn parse(line: &str) -> anyhow::Result<Benchmark> {
        #[derive(clap::Parser)]
        struct Cli {
            #[command(flatten)]
            args: YcsbArgs,
        }
        let words = std::iter::once("ycsb").chain(line.split_whitespace());
        let words = words.map(|word| crate::args::translate_option(word.into()));
        let args = <Cli as clap::Parser>::try_parse_from(words)?.args;
        Ok(Benchmark::new(args, "fake", vec!["h:1".to_owned()])?)
    }
}

/// Applies go-ycsb's endpoints property, but only from `-p`: a file must not silently redirect the load to
/// another cluster.
fn select_endpoints(
    args: &YcsbArgs,
    properties: &mut Properties,
    endpoints: Vec<String>,
) -> Result<Vec<String>, BenchError> {
    const NAME: &str = "etcd.endpoints";
    let current = endpoints.join(",");
    let Some(list) = properties.text(NAME).filter(|list| *list != current) else {
        return Ok(endpoints);
    };
    let place = properties.place(NAME);
    if !args.properties.iter().any(|(name, _)| name == NAME) {
        return Err(BenchError::Usage(format!(
            "{place} differs from --endpoints {current}; select the cluster with -p {NAME}=HOST:PORT"
        )));
    }
    nezha_support::errln!("note: {place} replaces --endpoints {current}");
    Ok(list
        .split(',')
        .map(|endpoint| endpoint.trim().to_owned())
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_in_place_of_the_database_is_refused() {
        for line in ["run E", "load workloads/workloada"] {
            let error = Benchmark::parse(line).unwrap_err();
            assert!(error.to_string().contains("is not a database"), "{error}");
        }
    }

    #[test]
    fn properties_of_the_etcd_driver_take_effect_or_are_refused() {
        let line = "run etcd -p etcd.endpoints=a:1,b:2 -p etcd.serializable_reads=true";
        let benchmark = Benchmark::parse(line).unwrap();
        assert_eq!(benchmark.endpoints, ["a:1", "b:2"]);
        assert_eq!(benchmark.args.consistency, Consistency::Stale);

        let refusal = |line: &str| Benchmark::parse(line).unwrap_err().to_string();
        assert!(refusal("run -p etcd.cacert_file=ca").contains("--cacert"));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "etcd.endpoints=production:1").unwrap();
        assert!(refusal(&format!("run -P {}", file.path().display())).contains("differs from --endpoints"));
    }
}

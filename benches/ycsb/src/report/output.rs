//! The properties that select the format and the files of a report.

use std::{
    fs::OpenOptions,
    io::{BufWriter, ErrorKind, Write},
};

use anyhow::Context;
use nezha_support::console::escape_controls;

use crate::{
    errors::BenchError,
    report::timeline::{RawFormat, Resolution},
    workload::properties::Properties,
};

/// The formats of YCSB's report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exporter {
    Text,
    /// One JSON object for each line of the text.
    Json,
    /// These objects in an array.
    JsonArray,
}

/// The format and the files of a report. Without a file, the output goes to stdout.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) exporter: Exporter,
    pub(crate) resolution: Option<Resolution>,
    pub(crate) report_file: Option<String>,
    pub(crate) raw_file: Option<String>,
}

impl Output {
    /// Reads the properties. `json` tells whether the JSON line replaces YCSB's report.
    ///
    /// Errors: `Usage` for an unsupported value, or one that conflicts with the JSON line.
    pub(crate) fn from(p: &mut Properties, json: bool) -> Result<Output, BenchError> {
        let window_ms = p.whole("timeseries.granularity", 1..=86_400_000)?.unwrap_or(1000);
        let raw = Some(Resolution::Raw(RawFormat::Ycsb));
        let types = [
            ("hdrhistogram", None),
            ("histogram", None),
            ("hdrhistogram+histogram", None),
            ("timeseries", Some(Resolution::Window(window_ms))),
            ("raw", raw),
            ("hdrhistogram+raw", raw),
            ("csv", Some(Resolution::Raw(RawFormat::GoYcsb))),
        ];
        let mut output = Output {
            exporter: exporter(p)?,
            resolution: p.choice("measurementtype", &types)?.flatten(),
            report_file: path(p, "exportfile"),
            raw_file: None,
        };
        // go-ycsb has one property for the output of all measurement types.
        let go_file = |p: &mut Properties| path(p, "measurement.output_file");
        if let Some(Resolution::Raw(format)) = &mut output.resolution {
            output.raw_file = go_file(p);
            if output.raw_file.is_some() {
                *format = RawFormat::GoYcsb;
            } else {
                output.raw_file = path(p, "measurement.raw.output_file");
            }
            if json && output.raw_file.is_none() {
                p.refuse(
                    "measurementtype",
                    "with JSON, it needs measurement.raw.output_file",
                )?;
            }
        } else if output.report_file.is_none() {
            output.report_file = go_file(p);
        }
        if json {
            p.refuse("exporter", "--json and -w json select another format")?;
        }
        Ok(output)
    }

    /// Opens the output for the list of all latencies, if the measurement type has one.
    pub(crate) fn open_raw(&self) -> anyhow::Result<Option<(RawFormat, Sink)>> {
        let Some(Resolution::Raw(format)) = self.resolution else {
            return Ok(None);
        };
        let path = self.raw_file.as_deref();
        let sink = match format {
            RawFormat::Ycsb => Sink::open(path, OpenOptions::new().append(true))?,
            RawFormat::GoYcsb => Sink::create(path)?,
        };
        Ok(Some((format, sink)))
    }
}

fn path(p: &mut Properties, name: &str) -> Option<String> {
    p.text(name).filter(|path| !path.is_empty())
}

fn exporter(p: &mut Properties) -> Result<Exporter, BenchError> {
    let class = p.text("exporter");
    // The package differs between the versions of YCSB.
    match class.as_deref().and_then(|class| class.rsplit('.').next()) {
        None | Some("TextMeasurementsExporter") => Ok(Exporter::Text),
        Some("JSONMeasurementsExporter") => Ok(Exporter::Json),
        Some("JSONArrayMeasurementsExporter") => Ok(Exporter::JsonArray),
        Some(_) => Err(BenchError::Usage(format!(
            "{} is not supported; write TextMeasurementsExporter, JSONMeasurementsExporter or \
             JSONArrayMeasurementsExporter",
            p.place("exporter")
        ))),
    }
}

/// A file or stdout. Open it before the run, so that a wrong path does not lose the results.
pub(crate) struct Sink {
    /// `None` for stdout.
    path: Option<String>,
    writer: BufWriter<Box<dyn Write + Send>>,
}

impl Sink {
    /// Creates or truncates a file. `None` selects stdout.
    pub(crate) fn create(path: Option<&str>) -> anyhow::Result<Sink> {
        Sink::open(path, OpenOptions::new().write(true).truncate(true))
    }

    fn open(path: Option<&str>, options: &mut OpenOptions) -> anyhow::Result<Sink> {
        let writer: Box<dyn Write + Send> = match path {
            Some(path) => {
                let file = options.create(true).open(path);
                Box::new(file.with_context(|| format!("cannot create {path}"))?)
            }
            None => Box::new(std::io::stdout()),
        };
        Ok(Sink {
            path: path.map(str::to_owned),
            writer: BufWriter::new(writer),
        })
    }

    /// Writes the lines. A closed or full stdout is no error, so that the run still returns its exit code.
    pub(crate) fn write_lines(mut self, lines: impl IntoIterator<Item = String>) -> anyhow::Result<()> {
        let written = lines
            .into_iter()
            .try_for_each(|line| writeln!(self.writer, "{}", escape_controls(&line)));
        match (written.and_then(|()| self.writer.flush()), &self.path) {
            (Ok(()), _) => {}
            (Err(error), _) if error.kind() == ErrorKind::BrokenPipe => {}
            (Err(error), None) => {
                nezha_support::errln!("warning: cannot write the report to stdout: {error}")
            }
            (Err(error), Some(path)) => return Err(error).context(format!("cannot write to {path}")),
        }
        Ok(())
    }
}

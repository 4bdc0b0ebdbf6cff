//! Reads options from flags, environment and TOML file, and merges them.
//!
//! Values from all three sources go through the command-line parser, so they share one syntax and one set of
//! error messages.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::error::ConfigError;
use super::options::Config;

/// The options that one source sets, as text, by their names without the leading dashes.
///
/// As a part of a command line, it accepts the flags of [`Config`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Options(BTreeMap<String, OsString>);

impl Options {
    /// Sets the option `name`, such as `data-dir`.
    pub fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.0.insert(name.to_owned(), value.into());
    }

    /// Sets the option `name` unless it has a value.
    pub fn set_default(&mut self, name: &str, value: impl Into<OsString>) {
        self.0.entry(name.to_owned()).or_insert_with(|| value.into());
    }

    /// Merges these flags with the environment and the file, and validates the result.
    ///
    /// `env` returns the value of a variable such as `KVD_DATA_DIR`. Unknown variables are ignored, because
    /// orchestrators set such variables for services of the same name.
    pub fn resolve(self, env: impl Fn(&str) -> Option<OsString>) -> Result<Config, ConfigError> {
        self.merge(env, |_| true)?.check()
    }

    /// Returns the names of the options that are set.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Merges and parses the sources. The caller must complete the result with [`Config::check`].
    /// Ignores each key of the file for which `keep_key` returns false.
    pub fn merge(
        mut self,
        env: impl Fn(&str) -> Option<OsString>,
        mut keep_key: impl FnMut(&str) -> bool,
    ) -> Result<Config, ConfigError> {
        let from_env = option_names().into_iter().filter_map(|name| {
            let value = env(&variable_name(&name))?;
            Some((name, value))
        });
        self.fill_from("environment", Options(from_env.collect()))?;
        if let Some(file) = self.0.get("config") {
            let origin = file.display().to_string();
            let mut from_file = read_file(Path::new(file))?;
            from_file.0.retain(|key, _| keep_key(key));
            self.fill_from(&origin, from_file)?;
        }
        for option in ["name", "data-dir"] {
            if !self.0.contains_key(option) {
                return Err(ConfigError::Missing { option });
            }
        }
        let config = Config::from_arg_matches(&self.parse("flags")?);
        config.map_err(|error| malformed("flags", &error))
    }

    /// Validates and takes each option of the source `lower` that is not set here.
    fn fill_from(&mut self, origin: &str, mut lower: Options) -> Result<(), ConfigError> {
        // These options are alternatives, so setting either one overrides both in a lower-priority source.
        const BOOTSTRAP: [&str; 2] = ["initial-cluster", "join"];
        lower.0.retain(|name, _| !self.0.contains_key(name));
        lower.parse(origin)?;
        if BOOTSTRAP.iter().any(|name| self.0.contains_key(*name)) {
            lower.0.retain(|name, _| !BOOTSTRAP.contains(&name.as_str()));
        }
        for (name, value) in lower.0 {
            self.set_default(&name, value);
        }
        Ok(())
    }

    /// Parses the options as a command line. An error names `origin`.
    fn parse(&self, origin: &str) -> Result<ArgMatches, ConfigError> {
        let args = self.0.iter().map(|(name, value)| {
            let mut arg = OsString::from(format!("--{name}="));
            arg.push(value);
            arg
        });
        let matches = parser().try_get_matches_from(args);
        matches.map_err(|error| malformed(origin, &error))
    }
}

impl<V: Into<OsString>, const N: usize> From<[(&str, V); N]> for Options {
    fn from(options: [(&str, V); N]) -> Options {
        Options(
            options
                .map(|(name, value)| (name.to_owned(), value.into()))
                .into(),
        )
    }
}

impl Args for Options {
    fn augment_args(command: Command) -> Command {
        command.args(parser().get_arguments())
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Options {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Options, clap::Error> {
        let mut options = Options::default();
        options.update_from_arg_matches(matches)?;
        Ok(options)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for arg in parser().get_arguments() {
            let id = arg.get_id().as_str();
            // Defaults must not hide the environment and the file.
            if matches.value_source(id) == Some(ValueSource::CommandLine)
                && let Some(name) = arg.get_long()
                && let Some(value) = matches.get_raw(id).and_then(Iterator::last)
            {
                self.set(name, value);
            }
        }
        Ok(())
    }
}

/// Returns the name of the environment variable that sets `option`.
pub fn variable_name(option: &str) -> String {
    format!("KVD_{}", option.replace('-', "_").to_uppercase())
}

/// Returns the parser of all options of [`Config`].
pub fn parser() -> Command {
    Config::augment_args(Command::new("kvd").no_binary_name(true))
}

fn option_names() -> Vec<String> {
    let parser = parser();
    let names = parser.get_arguments().filter_map(|arg| arg.get_long());
    names.map(str::to_owned).collect()
}

/// Keeps only the first line of a parser error, because the rest is about the command line.
fn malformed(origin: &str, error: &clap::Error) -> ConfigError {
    let text = error.to_string();
    let first = text.lines().next().unwrap_or_default();
    ConfigError::malformed(origin, first.trim_start_matches("error: "))
}

/// Reads a TOML file, whose keys are the names of the options.
fn read_file(path: &Path) -> Result<Options, ConfigError> {
    let file = path.display().to_string();
    let table: toml::Table = match nezha_transport::text::read_file(path) {
        Ok(text) => text
            .parse()
            .map_err(|error| ConfigError::malformed(&file, error))?,
        Err(source) => return Err(ConfigError::Unreadable { file, source }),
    };
    let mut known = option_names();
    known.retain(|name| name != "config");
    let mut options = Options::default();
    for (key, value) in &table {
        if !known.contains(key) {
            let reason = format!("unknown key '{key}'; known keys: {}", known.join(", "));
            return Err(ConfigError::malformed(&file, reason));
        }
        let Some(text) = plain_text(value) else {
            let reason = format!("key '{key}': expected a string, a number, a boolean or a list of strings");
            return Err(ConfigError::malformed(&file, reason));
        };
        options.set(key, text);
    }
    Ok(options)
}

fn plain_text(value: &toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Float(number) => Some(number.to_string()),
        toml::Value::Boolean(value) => Some(value.to_string()),
        toml::Value::Array(items) => {
            let items: Option<Vec<&str>> = items.iter().map(toml::Value::as_str).collect();
            Some(items?.join(","))
        }
        _ => None,
    }
}

//! Reads etcd's flags from the command line, the environment and the YAML file.

use std::collections::BTreeMap;
use std::ffi::OsString;

use nezha_config::{ConfigError, PASSWORDS_REFUSED};
use yaml_rust2::{Yaml, YamlLoader};

use super::table::{self, Flag, Rule};

/// The variables of a process.
pub type Environment = BTreeMap<OsString, OsString>;

/// The flags that the operator has set.
#[derive(Default)]
pub struct Flags {
    /// No value is empty. A switch is `true` or `false`.
    values: BTreeMap<&'static str, String>,
    /// The settings without an effect, each with the reason.
    pub ignored: Vec<(String, &'static str)>,
}

impl Flags {
    /// Parses a command line as Go does: one or two dashes, and the value of a switch only after `=`.
    pub fn from_args(args: &[OsString]) -> Result<Flags, ConfigError> {
        let mut flags = Flags::default();
        let mut args = args.iter().map(utf8);
        while let Some(arg) = args.next().transpose()? {
            if arg == "--" && args.len() == 0 {
                break;
            }
            let (spelled, value) = arg.split_once('=').unzip();
            let spelled = spelled.unwrap_or(arg);
            let error = |reason| ConfigError::malformed(spelled, reason);
            let name = spelled.strip_prefix("--").or(spelled.strip_prefix('-'));
            let flag = name.and_then(table::find);
            let flag = flag.ok_or_else(|| error("unknown flag; see etcd --help"))?;
            let value = match (value, flag.default) {
                (Some(value), _) => value,
                (None, None) => "true",
                (None, Some(_)) => args.next().ok_or_else(|| error("needs a value"))??,
            };
            flags.set(flag, value)?;
        }
        Ok(flags)
    }

    /// Adds the `ETCD_*` variables. As in etcd, a configuration file replaces all flags and variables.
    pub fn merge(mut self, env: &Environment) -> Result<Flags, ConfigError> {
        let given = self.values.clone();
        let mut conflict = None;
        for (variable, value) in env.iter().filter(|(_, value)| !value.is_empty()) {
            let variable = variable.to_string_lossy();
            let Some(name) = variable.strip_prefix("ETCD_") else {
                continue;
            };
            let flag = table::find(&name.to_lowercase().replace('_', "-"));
            // Images use ETCD_VERSION for other purposes.
            match flag.filter(|flag| flag.name != "version") {
                Some(flag) if given.contains_key(flag.name) => conflict = Some((variable, flag.name)),
                Some(flag) => self.set(flag, utf8(value)?)?,
                None => self.ignored.push((variable.into_owned(), "unknown variable")),
            }
        }
        if let Some(file) = self.values.remove("config-file") {
            for flag in table::all() {
                self.ignore(flag.name, "--config-file replaces all flags and variables");
            }
            self.read_file(file)?;
        } else if let Some((variable, flag)) = conflict {
            let reason = format!("--{flag} is also set; remove one of them");
            return Err(ConfigError::malformed(&variable, reason));
        }
        Ok(self)
    }

    /// Returns the value of the flag `name`, or its default in the table.
    pub fn get(&self, name: &str) -> Option<&str> {
        let default = || table::find(name)?.default.filter(|value| !value.is_empty());
        self.values.get(name).map(String::as_str).or_else(default)
    }

    /// Whether the switch `name` is on.
    pub fn is_on(&self, name: &str) -> bool {
        self.get(name) == Some("true")
    }

    /// Removes the flag `name` if it is set, so that its default applies, and records the reason.
    pub fn ignore(&mut self, name: &str, reason: &'static str) {
        if self.values.remove(name).is_some() {
            self.ignored.push((format!("--{name}"), reason));
        }
    }

    fn set(&mut self, flag: Flag, value: &str) -> Result<(), ConfigError> {
        let value = match value.to_lowercase().as_str() {
            _ if flag.default.is_some() || matches!(flag.rule, Rule::Ignored(_)) => value,
            // The spellings of Go, and those of YAML 1.1.
            "true" | "t" | "1" | "yes" | "y" | "on" => "true",
            "false" | "f" | "0" | "no" | "n" | "off" => "false",
            _ => return Err(ConfigError::invalid(flag.name, value, "must be true or false")),
        };
        if value.is_empty() && flag.name == "auth-token" {
            return Err(ConfigError::invalid(flag.name, "''", PASSWORDS_REFUSED));
        }
        if value.is_empty() {
            self.values.remove(flag.name);
        } else {
            self.values.insert(flag.name, value.to_owned());
        }
        Ok(())
    }

    fn read_file(&mut self, file: String) -> Result<(), ConfigError> {
        let text = match nezha_transport::text::read_file(&file) {
            Ok(text) => text,
            Err(source) => return Err(ConfigError::Unreadable { file, source }),
        };
        let documents = YamlLoader::load_from_str(&text);
        let documents = documents.map_err(|error| ConfigError::malformed(&file, error))?;
        self.read_section(&file, "", documents.first().unwrap_or(&Yaml::Null))
    }

    /// Reads a mapping whose keys are the names of flags without `prefix`.
    fn read_section(&mut self, file: &str, prefix: &str, section: &Yaml) -> Result<(), ConfigError> {
        let entries = match section {
            Yaml::Hash(entries) => entries,
            Yaml::Null | Yaml::BadValue => return Ok(()),
            _ => return Err(ConfigError::malformed(file, "expected lines of KEY: VALUE")),
        };
        // First, because the other keys override the merged ones.
        self.read_section(file, prefix, &section["<<"])?;
        for (key, value) in entries.iter().filter(|(_, value)| !value.is_null()) {
            let key = plain_text(key).unwrap_or_default().to_lowercase();
            match key.as_str() {
                "<<" => {}
                "client-transport-security" => self.read_section(file, "", value)?,
                "peer-transport-security" => self.read_section(file, "peer-", value)?,
                "discovery-config" => self.read_section(file, "discovery-", value)?,
                _ => self.read_key(file, format!("{prefix}{key}"), value)?,
            }
        }
        Ok(())
    }

    fn read_key(&mut self, file: &str, key: String, value: &Yaml) -> Result<(), ConfigError> {
        let error = |reason| Err(ConfigError::malformed(file, format!("key '{key}': {reason}")));
        let text = plain_text(value);
        let name = match key.as_str() {
            "allowed-cn" if text.as_deref() != Some("") => {
                return error("refused: not supported for clients; use allowed-hostname, or users");
            }
            "allowed-hostname" => "client-cert-allowed-hostname",
            "peer-allowed-cn" => "peer-cert-allowed-cn",
            "peer-allowed-hostname" => "peer-cert-allowed-hostname",
            name => name,
        };
        match (table::find(name), text) {
            (Some(flag), Some(text)) => self.set(flag, &text)?,
            (Some(_), None) => return error("expected a string, a number, a boolean or a list"),
            (None, _) => self.ignored.push((key, "unknown key of the configuration file")),
        }
        Ok(())
    }
}

fn utf8(text: &OsString) -> Result<&str, ConfigError> {
    let invalid = || ConfigError::malformed(&text.to_string_lossy(), "invalid UTF-8");
    text.to_str().ok_or_else(invalid)
}

fn plain_text(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) => Some(text.clone()),
        // Generators write large integers in this form, such as 8e+09.
        Yaml::Real(_) => Some(value.as_f64()?.to_string()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(value) => Some(value.to_string()),
        Yaml::Array(items) => {
            let items: Option<Vec<String>> = items.iter().map(plain_text).collect();
            Some(items?.join(","))
        }
        _ => None,
    }
}

//! Errors of the configuration.

use thiserror::Error;

/// Invalid configuration. Exit code 2.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The parser rejects an option.
    #[error("{origin}: {reason}")]
    Malformed {
        /// "environment", or path of the file.
        origin: String,
        /// Message of the parser.
        reason: String,
    },
    /// The TOML file contains an unknown key.
    #[error("{file}: unknown key '{key}'; known keys: {known}")]
    UnknownKey {
        /// The file.
        file: String,
        /// The unknown key.
        key: String,
        /// All keys, comma separated.
        known: String,
    },
    /// The file cannot be read.
    #[error("cannot read the configuration file {file}: {source}")]
    Unreadable {
        /// The file.
        file: String,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// A required option is missing.
    #[error("--{option} is missing; example: {example}")]
    Missing {
        /// Name of the option.
        option: &'static str,
        /// A valid command.
        example: &'static str,
    },
    /// An option needs another one.
    #[error("--{option} needs --{needed}")]
    Incomplete {
        /// Name of the option.
        option: String,
        /// Name of the missing option.
        needed: String,
    },
    /// An option has an invalid value, alone or in combination with others.
    #[error("--{option} {value}: {reason}")]
    Invalid {
        /// Name of the option.
        option: &'static str,
        /// Its value.
        value: String,
        /// What is wrong, and which values are valid.
        reason: String,
    },
}

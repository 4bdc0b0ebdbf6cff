//! A node's configuration. Flags override environment variables, which override the TOML file.
//!
//! To add an option, add a field to [`Config`]. That one field defines the flag, its help text, default and
//! range, the environment variable and the TOML key.
#![forbid(unsafe_code)]

mod addresses;
mod auth;
mod check;
mod error;
mod etcd_settings;
mod history;
mod membership;
mod memory;
mod memory_shares;
mod options;
mod restore;
mod sources;
#[cfg(test)]
mod tests;
mod tls;

pub use addresses::{InitialMember, PortAddr, items, name_problem, parse_url, parse_urls};
pub use auth::{AuthOptions, PASSWORDS_REFUSED};
pub use error::ConfigError;
pub use etcd_settings::EtcdSettings;
pub use history::{HistoryConfig, HistoryMode, Retention};
pub use membership::{Bootstrap, InitialClusterState, OrdinalName, SizeSource, split_ordinal};
pub use options::{Compression, Config, GcMode, LOG_LEVEL, LogFormat, parse_bytes};
pub use restore::RestoreOptions;
pub use sources::{Options, parser, variable_name};
pub use tls::PortTls;

/// Bytes in a mebibyte.
pub const MIB: u64 = 1 << 20;
/// Upper limit of `--value-bytes-max` in bytes.
pub const VALUE_BYTES_CEILING: u64 = 64 * MIB;

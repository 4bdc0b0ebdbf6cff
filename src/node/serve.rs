//! Runs a node as a process: options, logging, panics, exit code.

use super::{exit, replacement, signals, systemd};
use crate::config::{Config, LogFormat, Options};
use crate::logging;
use crate::node::{self, NodeParts};

/// Runs a node with the configuration from `options`, environment and file. Returns the exit code, with which
/// the caller must end the process immediately.
///
/// `program` is the name in messages. `parts` is called after logging has started.
pub fn run_process(program: &str, options: Options, parts: impl FnOnce(&Config) -> NodeParts) -> i32 {
    let config = match options.resolve(|name| std::env::var_os(name)) {
        Ok(config) => config,
        Err(error) => {
            nezha_api::errln!("{program}: {error}");
            return exit::USAGE;
        }
    };
    if let Err(error) = logging::start(&config) {
        nezha_api::errln!("{program}: --log-level {}: {error}", config.log_level);
        return exit::USAGE;
    }
    end_on_panic();
    signals::die_with_parent();
    let json = config.log_format == LogFormat::Json;
    let auto_membership = config.auto_membership;
    let parts = parts(&config);
    let Err(error) = node::run(config, parts) else {
        return 0;
    };
    systemd::set_status(&error.to_string().replace('\n', " "));
    // A new start can repair this corruption, but the unit does not restart kvd after its exit code.
    let is_repairable = matches!(error, exit::NodeError::Corruption { was_ready: true, .. });
    if auto_membership || (is_repairable && systemd::is_supervisor()) {
        replacement::restart_if_corrupt(&error);
    }
    let code = error.exit_code();
    // Print the error only once, in the configured format.
    if json {
        tracing::error!(%error, code, "stopping")
    } else {
        logging::print(&format!("{program}: {error}"))
    }
    code
}

/// Ends the process at any panic.
///
/// Otherwise a node whose task has panicked would keep its leadership without serving requests.
fn end_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = std::backtrace::Backtrace::force_capture();
        tracing::error!(%panic, %backtrace, "panic: ending the process");
        logging::flush();
        std::process::abort();
    }));
}

//! Process-level utilities shared by kvd, kvctl and the tools: console output, suggested commands, signals,
//! panic handling, the build version, time formatting and manual pages.
#![forbid(unsafe_code)]

pub mod console;
pub mod manual;
mod metric_macro;
pub mod panics;
pub mod shell;
pub mod signals;
pub mod time;
pub mod version;

//! Serves the requests that are not gRPC: metrics, probes, the status page, and the JSON gateway.

pub mod endpoints;
pub mod gateway;
pub mod ui;

//! Serves the requests that are not gRPC: metrics, probes, and the JSON gateway of the etcd API.

pub mod endpoints;
pub mod gateway;

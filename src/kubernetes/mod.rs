//! Calls of the Kubernetes API from within a pod: the size of a StatefulSet, and Secrets with certificates.

mod api;
mod secrets;

pub use api::{KubernetesApi, KubernetesError};
pub use secrets::{SecretsOptions, fill_secrets};

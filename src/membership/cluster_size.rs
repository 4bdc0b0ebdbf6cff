//! The desired number of members (`--cluster-size-from`), and which members it includes.
//!
//! Members are named PREFIX-ORDINAL, like the pods of a StatefulSet, and a member is **surplus** if its
//! ordinal is at or above the size. Members of `--initial-cluster` and members with other names are never
//! surplus.

use std::path::PathBuf;

use nezha_config::{Bootstrap, Config, OrdinalName, SizeSource, split_ordinal};

use crate::kubernetes::{KubernetesApi, KubernetesError};

/// Larger than any real Raft cluster. It bounds the work that a wrong number can cause.
const SIZE_MAX: u64 = 100;

/// Reads the desired number of members.
pub struct ClusterSize {
    source: SizeReader,
    prefix: String,
    /// Names in `--initial-cluster`.
    initial: Vec<String>,
}

enum SizeReader {
    StatefulSet(KubernetesApi, String),
    File(PathBuf),
}

impl ClusterSize {
    /// Returns `None` without `--cluster-size-from`. Errors: the source is a StatefulSet, and this process is
    /// not in a pod.
    pub fn new(config: &Config) -> Result<Option<Self>, KubernetesError> {
        let (Some(source), Bootstrap::InitialCluster(initial), Some(OrdinalName { prefix, .. })) = (
            &config.cluster_size_from,
            &config.bootstrap,
            split_ordinal(&config.name),
        ) else {
            return Ok(None);
        };
        let source = match source {
            SizeSource::StatefulSet(name) => SizeReader::StatefulSet(KubernetesApi::in_pod()?, name.clone()),
            SizeSource::File(path) => SizeReader::File(path.clone()),
        };
        Ok(Some(Self {
            source,
            prefix: prefix.to_owned(),
            initial: initial.iter().map(|member| member.name.clone()).collect(),
        }))
    }

    /// Reads the current size. Errors: the source is unreadable, or has no valid size.
    pub(crate) async fn read(&self) -> Result<u64, String> {
        let size = match &self.source {
            SizeReader::StatefulSet(api, name) => {
                api.replicas(name).await.map_err(|error| error.to_string())?
            }
            SizeReader::File(path) => {
                let text = tokio::fs::read(path)
                    .await
                    .and_then(|bytes| nezha_transport::text::read(&bytes[..]))
                    .map_err(|error| error.to_string());
                let size =
                    text.and_then(|text| text.trim().parse().map_err(|_| "expected a number".to_owned()));
                size.map_err(|reason| {
                    format!("reading the cluster size failed: {}: {reason}", path.display())
                })?
            }
        };
        if size > SIZE_MAX {
            return Err(format!("cluster size too large: {size}, limit {SIZE_MAX}"));
        }
        Ok(size)
    }

    /// Returns the ordinal of a member that scaling may add and remove.
    pub(crate) fn scalable_ordinal(&self, name: &str) -> Option<u64> {
        let OrdinalName { prefix, ordinal } = split_ordinal(name)?;
        (prefix == self.prefix && !self.initial.iter().any(|initial| initial == name)).then_some(ordinal)
    }

    /// Returns the name of the member with this ordinal, if scaling may add and remove it.
    pub(crate) fn scalable_name(&self, ordinal: u64) -> Option<String> {
        Some(format!("{}-{ordinal}", self.prefix)).filter(|name| self.scalable_ordinal(name).is_some())
    }

    /// Returns whether a member must be removed at this size. A size below that of the initial cluster, such
    /// as 0, stops the cluster and removes no member.
    pub(crate) fn is_surplus(&self, name: &str, size: u64) -> bool {
        size >= self.initial.len() as u64
            && self.scalable_ordinal(name).is_some_and(|ordinal| ordinal >= size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_file(path: PathBuf) -> ClusterSize {
        ClusterSize {
            source: SizeReader::File(path),
            prefix: "a-b".into(),
            initial: ["a-b-0", "a-b-1", "a-b-7"].map(String::from).into(),
        }
    }

    #[test]
    fn only_added_members_beyond_a_sufficient_size_are_surplus() {
        let size = with_file(PathBuf::new());
        assert!(size.is_surplus("a-b-3", 3) && size.is_surplus("a-b-10", 9));
        for (name, desired) in [
            ("a-b-3", 4),
            ("a-b-3", 2),
            ("a-b-3", 0),
            ("a-b-7", 3),
            ("b-4", 3),
            ("a-b-04", 3),
        ] {
            assert!(!size.is_surplus(name, desired), "{name} at size {desired}");
        }
    }

    #[tokio::test]
    async fn a_file_without_a_valid_size_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("size");
        let size = with_file(file.clone());
        assert!(size.read().await.is_err());
        for (text, wanted) in [("5\n", Some(5)), ("", None), ("-1", None), ("101", None)] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(size.read().await.ok(), wanted, "{text:?}");
        }
    }
}

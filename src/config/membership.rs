//! Options for members that join and leave without `kvctl member`.

use std::path::PathBuf;

use clap::Args;

use super::error::ConfigError;

/// Membership options of one source.
#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Automatic membership")]
pub struct MembershipOptions {
    /// Add, promote and replace members automatically; set it on all members. A node with an empty data directory joins with a new
    /// id, and replaces the member with its name. A removed member deletes its data and joins again [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub auto_membership: Option<bool>,
    /// Read the number N of members from statefulset:NAME or file:PATH, and remove the members named PREFIX-ORDINAL whose
    /// ordinal is N or above. The members of --initial-cluster stay, and no member is removed if N is smaller than the initial cluster. Needs
    /// --auto-membership
    #[arg(long, value_name = "SOURCE", value_parser = parse_source)]
    pub cluster_size_from: Option<SizeSource>,
}

/// Where the desired number of members is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SizeSource {
    /// `spec.replicas` of this StatefulSet in the namespace of the pod.
    StatefulSet(String),
    /// A file with a decimal number.
    File(PathBuf),
}

fn parse_source(text: &str) -> Result<SizeSource, &'static str> {
    match text.split_once(':').filter(|(_, name)| !name.is_empty()) {
        Some(("statefulset", name)) => Ok(SizeSource::StatefulSet(name.to_owned())),
        Some(("file", path)) => Ok(SizeSource::File(path.into())),
        _ => Err("expected statefulset:NAME or file:PATH"),
    }
}

/// Whether the cluster may be created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum InitialClusterState {
    /// Empty initial members create the cluster, unless they find a member with data.
    #[default]
    New,
    /// Empty nodes never create the cluster.
    Existing,
    /// `New` until a member has recorded `Existing` in this ConfigMap.
    ConfigMap(String),
}

pub(super) fn parse_cluster_state(text: &str) -> Result<InitialClusterState, &'static str> {
    match (text, text.strip_prefix("configmap:")) {
        ("new", _) => Ok(InitialClusterState::New),
        ("existing", _) => Ok(InitialClusterState::Existing),
        (_, Some(name)) if !name.is_empty() => Ok(InitialClusterState::ConfigMap(name.to_owned())),
        _ => Err("expected new, existing or configmap:NAME"),
    }
}

/// Splits a name such as `nezha-3` into prefix and ordinal.
pub fn split_ordinal(name: &str) -> Option<(&str, u64)> {
    let (prefix, digits) = name.rsplit_once('-')?;
    let ordinal: u64 = digits.parse().ok()?;
    (ordinal.to_string() == digits).then_some((prefix, ordinal))
}

impl MembershipOptions {
    /// Takes each option that is not set here from `lower`.
    pub(super) fn over(self, lower: Self) -> Self {
        Self {
            auto_membership: self.auto_membership.or(lower.auto_membership),
            cluster_size_from: self.cluster_size_from.or(lower.cluster_size_from),
        }
    }

    /// Checks that the source of the size fits the other options of the node called `name`.
    pub(super) fn check(&self, name: &str, has_initial_cluster: bool) -> Result<(), ConfigError> {
        let (value, stateful_set) = match &self.cluster_size_from {
            None => return Ok(()),
            Some(SizeSource::StatefulSet(set)) => (format!("statefulset:{set}"), Some(set.as_str())),
            Some(SizeSource::File(path)) => (format!("file:{}", path.display()), None),
        };
        let is_named = |(prefix, _)| stateful_set.is_none_or(|set| set == prefix);
        let reason = if self.auto_membership != Some(true) {
            "needs --auto-membership".to_owned()
        } else if !has_initial_cluster {
            "needs --initial-cluster, whose members are never removed".to_owned()
        } else if !split_ordinal(name).is_some_and(is_named) {
            let prefix = stateful_set.unwrap_or("nezha");
            format!("needs a --name with an ordinal, such as {prefix}-0, but it is '{name}'")
        } else {
            return Ok(());
        };
        Err(ConfigError::Invalid {
            option: "cluster-size-from",
            value,
            reason,
        })
    }
}

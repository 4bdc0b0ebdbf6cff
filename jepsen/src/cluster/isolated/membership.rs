//! Membership changes through the API.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nezha_api::v1::Member;
use nezha_client::{Client, ClientError, ClientOptions, MemberRef};
use thiserror::Error;

use super::{IsolatedCluster, Machine};
use crate::cluster::node::Node;
use crate::cluster::tls;

/// Time limit of a membership change.
const CHANGE_PATIENCE: Duration = Duration::from_secs(10);

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// The cluster did not do something in time. Not a failure of the harness while faults are active.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("timeout after {patience:?}: {what}: {last}")]
pub struct Refused {
    /// The step that has not succeeded, such as "promoting n4".
    pub what: String,
    /// Time limit of all attempts together.
    pub patience: Duration,
    /// Text that explains why the last attempt has failed.
    pub last: String,
}

impl IsolatedCluster {
    /// Adds and starts a member with a new name and an empty disk, and promotes it once it has caught up.
    /// Uses the position of a removed member, if there is one.
    ///
    /// Errors: [`Refused`] if the cluster did not do it in time. If the member was already added, it
    /// continues to run as a learner, and [`IsolatedCluster::promote`] may promote it.
    pub fn join(&mut self) -> Result<usize> {
        let free = self.members.iter().position(|member| !member.is_member);
        let at = free.map_or_else(|| self.network.grow(), Ok)?;
        self.named += 1;
        let name = format!("n{}", self.named);
        let mut node = Node::new(
            &self.spec.dir,
            name.clone(),
            &self.network.host(at),
            &self.spec.kvd,
        )?;
        let through = Vec::from_iter(self.positions().map(|i| self.members[i].node.peer.clone()));
        node.origin = vec!["--join".to_string(), through.join(",")];
        let (peer, client) = (node.peer.clone(), node.client.clone());
        if free.is_some() {
            self.kill(at)?;
            self.members[at].node = node;
        } else {
            self.members.push(Machine::new(node, false));
        }
        self.replace_disk(at)?;
        self.until(&format!("adding {name}"), async |api, listed| {
            if listed.iter().any(|member| member.name == name) {
                Ok(true)
            } else {
                api.member_add(&name, &peer, &client).await.map(|_| true)
            }
        })?;
        self.member_mut(at)?.is_member = true;
        self.start(at)?;
        self.promote(at)?;
        Ok(at)
    }

    /// Promotes a learner once it has caught up.
    ///
    /// Errors: [`Refused`] if the cluster did not do it in time.
    pub fn promote(&mut self, i: usize) -> Result<()> {
        let name = self.member(i)?.node.name.clone();
        self.until(&format!("promoting {name}"), async |api, listed| {
            match listed.iter().find(|member| member.name == name) {
                Some(member) if member.voter => Ok(true),
                _ => {
                    let member = MemberRef::Name(name.clone());
                    api.member_promote(&member).await.map(|()| true)
                }
            }
        })
    }

    /// Removes a member, and kills it afterwards.
    ///
    /// Errors: [`Refused`] if the cluster did not do it in time; the member then continues to run.
    pub fn remove(&mut self, i: usize) -> Result<()> {
        let name = self.member(i)?.node.name.clone();
        self.until(&format!("removing {name}"), async |api, listed| {
            if listed.iter().any(|member| member.name == name) {
                let member = MemberRef::Name(name.clone());
                // The removal is complete when the member is not listed any more.
                api.member_remove(&member).await.map(|()| false)
            } else {
                Ok(true)
            }
        })?;
        self.kill(i)?;
        self.member_mut(i)?.is_member = false;
        Ok(())
    }

    /// Removes members without a position: the cluster has added them after the timeout of the request.
    pub fn remove_late_members(&mut self) -> Result<()> {
        let known: Vec<String> = self
            .members
            .iter()
            .filter(|member| member.is_member)
            .map(|member| member.node.name.clone())
            .collect();
        self.until("removing unknown members", async |api, listed| {
            match listed.iter().find(|member| !known.contains(&member.name)) {
                Some(stranger) => api
                    .member_remove(&MemberRef::Id(stranger.id))
                    .await
                    .map(|()| false),
                None => Ok(true),
            }
        })
    }

    /// Waits until every running member serves a linearizable read.
    ///
    /// Errors: [`Refused`] with the last error after `patience`, or if a process has ended.
    pub fn wait_serving(&mut self, patience: Duration) -> Result<()> {
        let started = Instant::now();
        for i in 0..self.members.len() {
            if self.is_member(i) && self.member(i)?.node.process.is_some() {
                self.wait_member_serving(i, patience.saturating_sub(started.elapsed()))?;
            }
        }
        Ok(())
    }

    /// Waits until one member serves a linearizable read. Errors: as [`IsolatedCluster::wait_serving`].
    pub(super) fn wait_member_serving(&mut self, i: usize, patience: Duration) -> Result<()> {
        let started = Instant::now();
        loop {
            let running = self.is_running(i)?;
            let endpoint = self.members[i].node.client.clone();
            let response = self.api(&[endpoint], Duration::from_secs(2), async |api| {
                api.get_versioned("harness/serving", nezha_api::v1::Consistency::Linearizable)
                    .await
            })?;
            let Err(error) = response else { return Ok(()) };
            if !running || started.elapsed() > patience {
                let name = &self.member(i)?.node.name;
                let tail = crate::cluster::process::tail(&self.log_path(i)?, super::LOG_TAIL_LINES);
                return Err(Refused {
                    what: format!("linearizable read from {name}"),
                    patience,
                    last: format!("{error}; process is running: {running}; end of its log:\n{tail}"),
                }
                .into());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Requests the removal of a member once. Returns whether the cluster accepted it.
    pub fn request_removal(&self, i: usize) -> Result<bool> {
        let member = MemberRef::Name(self.member(i)?.node.name.clone());
        let endpoints: Vec<String> = self
            .positions()
            .map(|i| self.members[i].node.client.clone())
            .collect();
        let response = self.api(&endpoints, Duration::from_secs(5), async |api| {
            api.member_remove(&member).await
        })?;
        Ok(response.is_ok())
    }

    /// Writes a key, for tests of this module.
    pub fn put(&self, key: &str, value: Vec<u8>, patience: Duration) -> Result<()> {
        self.api(&self.endpoints(), patience, async |api| {
            api.put(key.to_owned(), value).await
        })?
        .with_context(|| format!("cannot write {key}"))?;
        Ok(())
    }

    /// Returns the positions of the members that were added and not removed.
    pub(super) fn positions(&self) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(|i| self.is_member(*i))
    }

    /// Repeats `attempt` with the current members until it returns true.
    fn until(
        &self,
        what: &str,
        attempt: impl AsyncFn(&Client, &[Member]) -> Result<bool, ClientError> + Send + Sync,
    ) -> Result<()> {
        let started = Instant::now();
        let endpoints: Vec<String> = self
            .positions()
            .map(|i| self.members[i].node.client.clone())
            .collect();
        let done = self.api(&endpoints, Duration::from_secs(5), async |api| {
            loop {
                let response = match api.member_list().await {
                    Ok((_, listed)) => attempt(&api, &listed).await,
                    Err(error) => Err(error),
                };
                let last = match response {
                    Ok(true) => return Ok(()),
                    Ok(false) => "not complete yet".to_string(),
                    Err(error) => error.to_string(),
                };
                if started.elapsed() > CHANGE_PATIENCE {
                    return Err(last);
                }
                tokio::time::sleep(PAUSE).await;
            }
        })?;
        done.map_err(|last| {
            Refused {
                what: what.to_string(),
                patience: CHANGE_PATIENCE,
                last,
            }
            .into()
        })
    }

    /// Calls the API from the hub, with a new client and runtime.
    fn api<T: Send, F: Future<Output = T>>(
        &self,
        endpoints: &[String],
        timeout: Duration,
        calls: impl FnOnce(Client) -> F + Send,
    ) -> Result<T> {
        let options = ClientOptions {
            timeout,
            sync_interval: None,
            dialer: tls::dialer(),
            ..ClientOptions::default()
        };
        self.network.inside(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .context("cannot create a runtime")?;
            runtime.block_on(async {
                let client = Client::connect(endpoints, options).context("cannot create a client")?;
                Ok(calls(client).await)
            })
        })?
    }
}

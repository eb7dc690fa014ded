//! Copies the consumer groups of JMS queues and durable subscriptions in both directions.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftmq_client::remoting::{Cluster, RemotingError};

use crate::copy::metadata::{self, BINDING_FIELD, PausedGroups};

/// The consumer groups that the mirror has seen in both clusters with the same binding.
///
/// Applications end their subscriptions themselves, so the mirror does not recreate such a group. It
/// does not delete the remaining one either, because the other cluster may have lost its data.
#[derive(Default)]
pub struct BoundGroups(BTreeSet<String>);

impl BoundGroups {
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.0.iter()
    }

    /// Creates the new groups of `topics` in the cluster that lacks them.
    pub(crate) async fn discover(
        &mut self,
        clusters: &[Arc<Cluster>; 2],
        topics: &BTreeSet<String>,
    ) -> Result<(), RemotingError> {
        let (first, second) = tokio::try_join!(
            metadata::bound_groups(&clusters[0], topics),
            metadata::bound_groups(&clusters[1], topics)
        )?;
        let names: BTreeSet<_> = first.keys().chain(second.keys()).collect();
        self.0.retain(|name| names.contains(name));
        for name in names {
            let (target, settings) = match (first.get(name), second.get(name)) {
                (Some(one), Some(other)) if one[BINDING_FIELD] == other[BINDING_FIELD] => {
                    self.0.insert(name.clone());
                    continue;
                }
                (Some(settings), None) if !self.0.contains(name) => (&clusters[1], settings),
                (None, Some(settings)) if !self.0.contains(name) => (&clusters[0], settings),
                (one, other) => {
                    // The mirror copies a changed subscription once its outdated version is deleted.
                    if one.is_some() && other.is_some() {
                        self.0.remove(name);
                    }
                    let next = "delete it in the standby cluster: `raftmq group delete`";
                    tracing::warn!(
                        consumer_group = name,
                        next,
                        "a JMS subscription was changed or deleted in one cluster"
                    );
                    continue;
                }
            };
            if metadata::copy_bound_group(target, settings, PausedGroups::AreResumed).await? {
                self.0.insert(name.clone());
            }
        }
        Ok(())
    }
}

//! Sends a request to several broker groups, and reports those that fail.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use raftmq_proto::route::{outage, unknown_broker_group};
use raftmq_proto::{names, raftmq as wire};
use tonic::{Code, Status};

use super::map_transport_error;
use raftmq_core::node::Node;
use raftmq_core::node::broker_groups::OtherBrokerGroup;
use raftmq_core::peers::BrokerGroupChannel;
use raftmq_core::request::Operation;

/// The timeout of a read in a broker group whose leader has responded to a probe. It exceeds the
/// longest scan of a message history, and is below the admin client's timeout.
const READ_TIMEOUT: Duration = Duration::from_millis(8500);

/// One broker group's part of a request.
pub type Part<'a, A> = BoxFuture<'a, Result<A, Status>>;
/// Sends the request to the leader of another broker group, which has just responded on the channel.
pub type Remote<'a, A> =
    &'a (dyn Fn(&wire::BrokerGroup, BrokerGroupChannel) -> Part<'static, A> + Sync);

/// The broker groups that a request covers.
pub struct BrokerGroups<'a> {
    node: &'a Node,
    operation: &'static Operation,
    includes_local: bool,
    others: Vec<OtherBrokerGroup>,
    /// If the selected broker group is unknown, the name that the caller probably meant.
    similar_name: Option<String>,
    /// The selected broker group, if the cluster does not have it.
    absent_name: Option<String>,
}

/// The responses of the broker groups that a request covers.
pub struct Parts<A> {
    /// At least one response, with the name of its broker group. The name is empty if the request
    /// covered only one broker group.
    pub found: Vec<(String, A)>,
    /// The broker groups that failed. One that lacks the requested resource has not failed.
    pub missing: Vec<wire::MissingBrokerGroup>,
}

impl<'a> BrokerGroups<'a> {
    /// Returns the broker group `selected`, or all broker groups if that is `None`. An empty name
    /// selects the broker group of `node`.
    pub async fn select(
        node: &'a Node,
        operation: &'static Operation,
        selected: Option<&str>,
    ) -> Self {
        let is_local = |name: &str| name.is_empty() || name == node.config.broker_group;
        let mut similar_name = None;
        let mut absent_name = None;
        let others = match selected {
            None => node.other_broker_groups().await,
            Some(name) if is_local(name) => Vec::new(),
            Some(name) => {
                let all = node.other_broker_groups().await;
                let mut known: Vec<_> = all.iter().map(|other| other.route.name.as_str()).collect();
                known.push(&node.config.broker_group);
                // A restored broker group cannot reach the members in its copy, but they exist.
                let catalog = node.catalog();
                known.extend(catalog.members.iter().map(|member| member.name.as_str()));
                if !known.contains(&name) {
                    similar_name = names::suggestion(name, known).map(str::to_owned);
                    absent_name = Some(name.to_owned());
                }
                let found = all.into_iter().find(|other| other.route.name == name);
                vec![found.unwrap_or_else(|| OtherBrokerGroup::named(name.to_owned()))]
            }
        };
        let includes_local = selected.is_none_or(is_local);
        Self { node, operation, includes_local, others, similar_name, absent_name }
    }

    /// Fails with `NOT_FOUND` if the cluster does not have the selected broker group.
    pub fn check_exists(&self) -> Result<(), Status> {
        let Some(name) = &self.absent_name else { return Ok(()) };
        let remedy = match &self.similar_name {
            Some(similar) => format!("did you mean {similar}?"),
            None => "list all broker groups with `raftmq cluster status`".to_owned(),
        };
        Err(unknown_broker_group(format!("the cluster has no broker group {name}; {remedy}")))
    }

    /// Returns whether the request covers no broker group other than that of this node.
    pub fn is_local_only(&self) -> bool {
        self.others.is_empty()
    }

    fn is_single(&self) -> bool {
        self.others.len() + usize::from(self.includes_local) == 1
    }

    /// Executes the request in all covered broker groups concurrently.
    ///
    /// # Errors
    /// Fails if no broker group succeeds. The code is `NOT_FOUND` only if all of them report it.
    pub async fn all<A>(
        &self,
        local: Part<'_, A>,
        remote: Remote<'_, A>,
    ) -> Result<Parts<A>, Status> {
        let local = async { if self.includes_local { Some(local.await) } else { None } };
        let others = self.others.iter().map(|other| async move {
            let result = match self.node.connect_to(other).await {
                Ok(channel) => self.send(other, channel, remote).await,
                Err(error) => Err(error),
            };
            (other.route.name.clone(), result)
        });
        let (local, others) = join(local, join_all(others)).await;
        let local = local.map(|result| (self.node.config.broker_group.clone(), result));
        let mut found = Vec::new();
        let mut errors = Vec::new();
        for (name, result) in local.into_iter().chain(others) {
            match result {
                Ok(part) => found.push((if self.is_single() { String::new() } else { name }, part)),
                // The caller can repeat the read with a smaller page.
                Err(error) if error.code() == Code::ResourceExhausted && !self.is_change() => {
                    return Err(error);
                }
                Err(error) => errors.push((name, error)),
            }
        }
        if found.is_empty() {
            return Err(self.failure(errors));
        }
        Ok(Parts { found, missing: self.missing(&errors) })
    }

    /// Executes the request in one broker group after another, until one has the resource.
    ///
    /// # Errors
    /// Returns the error of that broker group, or fails like [`Self::all`] if there is none.
    pub async fn first<A>(&self, local: Part<'_, A>, remote: Remote<'_, A>) -> Result<A, Status> {
        let mut errors = Vec::new();
        if self.includes_local {
            match local.await {
                Err(error) if error.code() == Code::NotFound => {
                    errors.push((self.node.config.broker_group.clone(), error));
                }
                result => return result,
            }
        }
        let channels = join_all(self.others.iter().map(|other| self.node.connect_to(other))).await;
        for (other, channel) in self.others.iter().zip(channels) {
            let error = match channel {
                Ok(channel) => match self.send(other, channel, remote).await {
                    Err(error) if matches!(error.code(), Code::NotFound | Code::Unavailable) => {
                        error
                    }
                    result => return result,
                },
                Err(error) => error,
            };
            errors.push((other.route.name.clone(), error));
        }
        Err(self.failure(errors))
    }

    fn is_change(&self) -> bool {
        self.operation.is_audited()
    }

    async fn send<A>(
        &self,
        other: &OtherBrokerGroup,
        channel: BrokerGroupChannel,
        remote: Remote<'_, A>,
    ) -> Result<A, Status> {
        let response = remote(&other.route, channel);
        // Cancelling a change would leave it half done. A keepalive or a timeout bounds it.
        if self.is_change() {
            return map_transport_error(self.operation, response.await);
        }
        let result = tokio::time::timeout(READ_TIMEOUT, response).await;
        let timed_out = |_| Status::unavailable("its leader did not respond in time");
        map_transport_error(self.operation, result.map_err(timed_out)?)
    }

    /// Returns the broker groups in `errors` that have failed.
    fn missing(&self, errors: &[(String, Status)]) -> Vec<wire::MissingBrokerGroup> {
        let has_failed = |(_, error): &&(String, Status)| error.code() != Code::NotFound;
        let missing = |(name, error): &(String, Status)| wire::MissingBrokerGroup {
            name: name.clone(),
            reason: error.message().to_owned(),
        };
        errors.iter().filter(has_failed).map(missing).collect()
    }

    /// Returns the error of a request that has succeeded in no broker group.
    fn failure(&self, mut errors: Vec<(String, Status)>) -> Status {
        let missing = self.missing(&errors);
        // A rejection explains more than an outage does.
        errors.sort_by_key(|(_, error)| match error.code() {
            Code::NotFound => 1,
            Code::Unavailable => 2,
            _ => 0,
        });
        let (name, error) = errors.swap_remove(0);
        if let Some(similar) = &self.similar_name {
            let text = format!("broker group {name} is unknown; did you mean {similar}?");
            return Status::new(error.code(), text);
        }
        let reasons =
            missing.iter().map(|one| format!("broker group {}: {}", one.name, one.reason));
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        match error.code() {
            Code::NotFound if missing.is_empty() => error,
            Code::NotFound => Status::unavailable(format!(
                "the requested resource may be in a broker group that is missing: {reasons}"
            )),
            _ if self.is_local_only() => error,
            Code::Unavailable if !missing.is_empty() => outage(&missing, reasons),
            Code::Unavailable | Code::Unknown => {
                Status::new(error.code(), format!("broker group {name}: {}", error.message()))
            }
            _ => error,
        }
    }
}

impl<A: Default> Parts<A> {
    /// Calls `label` on each response with the name of its broker group.
    pub fn label(mut self, label: impl Fn(&mut A, &str)) -> Self {
        for (name, part) in &mut self.found {
            label(part, name);
        }
        self
    }

    /// Adds all other responses to the first. Returns the sum and the missing broker groups.
    pub fn reduce(self, add: impl Fn(&mut A, A)) -> (A, Vec<wire::MissingBrokerGroup>) {
        let mut parts = self.found.into_iter().map(|(_, part)| part);
        let mut sum = parts.next().unwrap_or_default();
        for part in parts {
            add(&mut sum, part);
        }
        (sum, self.missing)
    }
}

/// Sorts `items` by `key`, and adds each item to the first one that has the same key.
pub fn combine<T, K: Ord>(items: &mut Vec<T>, key: impl Fn(&T) -> K, add: impl Fn(&mut T, T)) {
    let mut combined = BTreeMap::new();
    for item in items.drain(..) {
        let key = key(&item);
        match combined.get_mut(&key) {
            Some(first) => add(first, item),
            None => drop(combined.insert(key, item)),
        }
    }
    items.extend(combined.into_values());
}

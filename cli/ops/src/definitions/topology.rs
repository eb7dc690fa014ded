//! Makes the cluster converge to the broker groups of a definitions file.
//!
//! Each round observes the cluster, plans the remaining steps, and requests those that are due. The
//! requests are those of the manual commands, so the servers check each of them, and a run can be
//! interrupted or repeated at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raftmq_client::{Admin, AdminError};
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq::{
    AdmitBrokerGroupRequest, ClusterStatusRequest, ClusterStatusResponse, DiscoveredNode,
    DrainBrokerGroupRequest, ListBrokerGroupsRequest, ReadmitNodeRequest, RemoveNodeRequest,
};
use raftmq_proto::rpc;
use tonic::Code;

use super::plan::topology::{
    Declared, Nodes, Observed, Operation, Remaining, Step, check_one_remains, remaining,
};
use super::{Change, Definitions, Unlisted, plan};
use crate::membership::transfer_to_remaining;
use crate::{Exit, Failure, moves, text};

/// The pause between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The caller of [`Topology::converge`], which shows its progress and confirms its steps.
pub trait Operator {
    /// Shows `changes` before they are requested. An error ends the run without them.
    fn announce(&self, changes: &[Change], needs_confirmation: bool) -> Result<(), Failure>;

    /// Reports a new reason why the topology is not reached yet.
    fn report_wait(&self, reason: &str);

    /// Reports a member of the cluster that the file does not declare.
    fn report_undeclared(&self, broker_group: &str);

    /// Drains a broker group, and removes it from the cluster.
    fn retire(
        &self,
        admin: &Admin,
        broker_group: &str,
    ) -> impl Future<Output = Result<(), Failure>>;
}

/// A file that declares broker groups, and the cluster to which it is applied.
pub struct Topology<'a> {
    /// The whole file, which is validated before the first step.
    pub file: &'a Definitions,
    /// The handling of the resources that the file does not list.
    pub unlisted: Unlisted,
    /// The client for the cluster.
    pub admin: &'a Admin,
}

/// The result of observing the cluster once.
struct Observation {
    admin: Admin,
    /// The running nodes.
    nodes: Vec<DiscoveredNode>,
    /// The names of the broker groups in the catalog. Empty if no member responds.
    catalog: BTreeSet<String>,
    /// The state of each declared broker group.
    broker_groups: BTreeMap<String, Observed>,
}

/// The state that [`Topology::converge`] keeps from one round to the next.
struct Rounds {
    declared: Declared,
    /// The broker group and the id of each member that an earlier round has seen.
    seen_members: BTreeSet<(String, u64)>,
    /// The reasons for which the previous round has waited.
    reported: Vec<String>,
    started_at: Instant,
    timeout: Duration,
}

impl Rounds {
    fn new(declared: Declared, timeout: Duration) -> Self {
        let started_at = Instant::now();
        Self { declared, seen_members: BTreeSet::new(), reported: Vec::new(), started_at, timeout }
    }

    /// Observes the cluster, and plans the remaining steps.
    async fn begin(
        &mut self,
        topology: &Topology<'_>,
    ) -> Result<(Observation, Remaining), Failure> {
        let observation = topology.observe(&self.declared).await?;
        let remaining = remaining(&self.declared, &observation.broker_groups)?;
        check_no_other_writer(&observation, &remaining, &mut self.seen_members)?;
        Ok((observation, remaining))
    }

    /// Reports the new `reasons`, and waits for the next round. Fails after the timeout.
    async fn pause(
        &mut self,
        reasons: Vec<String>,
        operator: &impl Operator,
    ) -> Result<(), Failure> {
        if !reasons.is_empty() && self.started_at.elapsed() >= self.timeout {
            let text = format!("the topology was not reached in {}", text::duration(self.timeout));
            return Err(unfinished(&text, &reasons));
        }
        for reason in reasons.iter().filter(|reason| !self.reported.contains(*reason)) {
            operator.report_wait(reason);
        }
        self.reported = reasons;
        tokio::time::sleep(ROUND_INTERVAL).await;
        Ok(())
    }
}

impl Topology<'_> {
    /// Returns the changes that [`Self::converge`] would make.
    ///
    /// # Errors
    /// Fails if the state of a broker group is unknown, or if the declared topology is not allowed.
    pub async fn preview(&self) -> Result<Vec<Change>, Failure> {
        let observation = self.observe(&self.file.broker_groups).await?;
        let remaining = remaining(&self.file.broker_groups, &observation.broker_groups)?;
        if !remaining.obstacles.is_empty() {
            return Err(unfinished("the topology cannot be compared now", &remaining.obstacles));
        }
        Ok(remaining.steps().map(Step::to_change).collect())
    }

    /// Changes the cluster until it has the declared topology, and returns the changes.
    ///
    /// # Errors
    /// Fails without any change if the file cannot be applied. Fails if a step is not confirmed or a
    /// drain fails, or if the topology is not reached within `wait`, which does not include drains.
    pub async fn converge(
        &self,
        wait: Duration,
        operator: &impl Operator,
    ) -> Result<Vec<Change>, Failure> {
        let mut rounds = Rounds::new(self.file.broker_groups.clone(), wait);
        // With nothing else to validate, a broker group that is down does not delay the others.
        let mut is_validated = self.file.is_only_topology() && self.unlisted == Unlisted::Keep;
        let mut announced = Vec::new();
        loop {
            let (observation, remaining) = rounds.begin(self).await?;
            if remaining.is_empty() {
                for name in &observation.catalog {
                    if !self.file.broker_groups.contains_key(name) {
                        operator.report_undeclared(name);
                    }
                }
                return Ok(announced.iter().map(Step::to_change).collect());
            }
            if !is_validated {
                if !remaining.obstacles.is_empty() {
                    rounds.pause(remaining.obstacles, operator).await?;
                    continue;
                }
                self.validate(&remaining).await?;
                is_validated = true;
            }
            announce_new(operator, &remaining, &mut announced)?;
            let Remaining { due, obstacles: mut reasons, .. } = remaining;
            for step in &due {
                if step.operation == Operation::Retire {
                    operator.retire(&observation.admin, &step.broker_group).await?;
                    // The broker group itself needs a moment to learn that it has been retired.
                    rounds.declared.remove(&step.broker_group);
                    rounds.started_at = Instant::now();
                } else {
                    let reason = observation.request(step, &due).await.or_else(reason_to_wait)?;
                    reasons.push(format!("{}: {reason}", step.to_change().resource()));
                }
            }
            rounds.pause(reasons, operator).await?;
        }
    }

    /// Checks that the rest of the file can be applied after the `remaining` steps. The state of every
    /// declared broker group must be known: a new one joins without a step, and the file may use it.
    async fn validate(&self, remaining: &Remaining) -> Result<(), Failure> {
        let pending: Vec<Change> = remaining.steps().map(Step::to_change).collect();
        let admin = self.admin.rediscovering();
        Box::pin(plan(&admin, self.file, self.unlisted, &pending)).await.map(drop)
    }

    async fn observe(&self, declared: &Declared) -> Result<Observation, Failure> {
        let admin = moves::tolerant_admin(&self.admin.rediscovering());
        let mut observation = Observation {
            admin,
            nodes: Vec::new(),
            catalog: BTreeSet::new(),
            broker_groups: BTreeMap::new(),
        };
        let obstacle = observation.read_cluster().await.err().map(reason_to_wait).transpose()?;
        check_one_remains(declared, &observation.catalog)?;
        for name in declared.keys() {
            let observed = match &obstacle {
                Some(reason) => Ok(Observed::Unknown(reason.clone())),
                None if observation.catalog.contains(name) => observation.read_member(name).await,
                None => observation.read_outsider(name).await,
            };
            let observed = observed.or_else(|error| reason_to_wait(error).map(Observed::Unknown));
            observation.broker_groups.insert(name.clone(), observed?);
        }
        Ok(observation)
    }
}

impl Observation {
    /// Reads the running nodes and the members of the catalog.
    async fn read_cluster(&mut self) -> Result<(), AdminError> {
        self.nodes = self.admin.nodes().await?;
        self.nodes.retain(|node| !node.is_unavailable);
        let mut result = Ok(());
        // Only a serving node has a current copy of the catalog.
        for node in self.nodes.iter().filter(|node| node.is_serving) {
            let admin = self.admin.for_node(node);
            match admin.call(ListBrokerGroupsRequest {}, rpc::LIST_BROKER_GROUPS).await {
                Ok(listed) => {
                    self.catalog.extend(listed.broker_groups.into_iter().map(|listed| listed.name));
                    self.catalog.extend(listed.unreachable_broker_groups);
                    return Ok(());
                }
                Err(error) => result = Err(error),
            }
        }
        result
    }

    async fn read_member(&self, name: &str) -> Result<Observed, AdminError> {
        let mut result = Ok(Observed::Unknown("it is down or has no leader".to_owned()));
        for node in self.nodes.iter().filter(|node| node.broker_group == name && node.is_serving) {
            let admin = self.admin.for_node(node);
            match admin.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await {
                Ok(status) if is_current(&status) => {
                    let listed =
                        admin.call(ListBrokerGroupsRequest {}, rpc::LIST_BROKER_GROUPS).await?;
                    let own = listed.broker_groups.iter().find(|listed| listed.name == name);
                    let leaving = status.members.iter().filter(|member| member.leaving);
                    return Ok(Observed::Member(Nodes {
                        members: status.members.iter().map(|member| member.node_id).collect(),
                        leaving: leaving.map(|member| member.node_id).collect(),
                        voter_count: status.voter_count as usize,
                        has_standby: status.members.iter().any(|member| member.is_standby),
                        is_draining: own.is_some_and(|own| own.is_draining),
                    }));
                }
                Ok(_) => (),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Observes a broker group that is not in the catalog. Name servers hide a retired one, so only
    /// the preview of its admission distinguishes it from a new one that is about to join.
    async fn read_outsider(&self, name: &str) -> Result<Observed, AdminError> {
        let starting = Observed::Unknown("it is not running, or has not joined yet".to_owned());
        if self.catalog.is_empty() {
            return Ok(starting);
        }
        let request = AdmitBrokerGroupRequest { name: name.to_owned(), ..Default::default() };
        match self.admin.call(request, rpc::ADMIT_BROKER_GROUP).await {
            Ok(_) => Ok(Observed::Outside),
            Err(AdminError::Rejected { code: Code::FailedPrecondition, .. }) => Ok(starting),
            Err(error) => Err(error),
        }
    }

    /// Sends the requests of one of the `due` steps, and returns what the step then waits for.
    async fn request(&self, step: &Step, due: &[Step]) -> Result<String, AdminError> {
        let name = &step.broker_group;
        let admin = self.admin.for_broker_group(name);
        let reason = match step.operation {
            Operation::AddNode(node_id) => {
                // A node that was down during its removal still considers itself a member, and the
                // leader adds no such node. It learns of the removal only until it is readmitted.
                let is_waiting = |node: &DiscoveredNode| {
                    node.broker_group == *name && node.node_id == node_id && !node.is_member
                };
                if self.nodes.iter().any(is_waiting) {
                    admin.call(ReadmitNodeRequest { node_id }, rpc::READMIT_NODE).await?;
                    "it is joining"
                } else {
                    "it is not running, or has not asked to join yet"
                }
            }
            Operation::RemoveNode(node_id) => {
                let leaving = due.iter().filter_map(|other| match other.operation {
                    Operation::RemoveNode(id) if other.broker_group == *name => Some(id),
                    _ => None,
                });
                let leaving: Vec<u64> = leaving.collect();
                // If this fails, a leaving leader chooses its successor itself.
                let _ = transfer_to_remaining(&admin, &leaving).await;
                admin.call(RemoveNodeRequest { node_id, execute: true }, rpc::REMOVE_NODE).await?;
                "it is leaving"
            }
            Operation::Admit => return self.admit_if_empty(name).await,
            Operation::CancelDrain => {
                let request =
                    DrainBrokerGroupRequest { cancel: true, execute: true, ..Default::default() };
                admin.call(request, rpc::DRAIN_BROKER_GROUP).await?;
                "its drain is being cancelled"
            }
            Operation::Retire => "it is draining",
        };
        Ok(reason.to_owned())
    }

    /// Admits a broker group unless it has messages, about which only an operator can decide.
    async fn admit_if_empty(&self, name: &str) -> Result<String, AdminError> {
        let request = AdmitBrokerGroupRequest { name: name.to_owned(), ..Default::default() };
        let preview = self.admin.call(request.clone(), rpc::ADMIT_BROKER_GROUP).await?;
        if preview.replaces_member
            || preview.kept_message_count > 0
            || preview.removed.iter().any(|item| item.message_count > 0)
        {
            let name = shell_quote(name);
            return Ok(format!("it has data of its own, so run `raftmq catalog admit {name}`"));
        }
        let fingerprint = preview.fingerprint;
        let request = AdmitBrokerGroupRequest { execute: true, fingerprint, ..request };
        self.admin.call(request, rpc::ADMIT_BROKER_GROUP).await?;
        Ok("it is joining the cluster".to_owned())
    }
}

/// Announces the steps that are not in `announced` yet.
fn announce_new(
    operator: &impl Operator,
    remaining: &Remaining,
    announced: &mut Vec<Step>,
) -> Result<(), Failure> {
    let steps: Vec<Step> =
        remaining.steps().filter(|step| !announced.contains(step)).cloned().collect();
    let changes: Vec<Change> = steps.iter().map(Step::to_change).collect();
    operator.announce(&changes, steps.iter().any(Step::needs_confirmation))?;
    announced.extend(steps);
    Ok(())
}

/// Returns whether `status` has the current membership: the responding node leads, or is ready.
fn is_current(status: &ClusterStatusResponse) -> bool {
    let own_id = status.responding_node_id;
    let own = status.members.iter().find(|member| member.node_id == own_id);
    let is_ready =
        own.and_then(|own| own.status.as_ref()).is_some_and(|own| own.not_ready.is_empty());
    status.leader_id != 0 && (status.leader_id == own_id || is_ready)
}

/// Fails if a declared node has left since an earlier round, so that a run with an outdated file does
/// not undo the work of a newer one. `seen_members` collects the broker group and id of each member.
fn check_no_other_writer(
    observation: &Observation,
    remaining: &Remaining,
    seen_members: &mut BTreeSet<(String, u64)>,
) -> Result<(), Failure> {
    for Step { broker_group, operation } in &remaining.due {
        if let Operation::AddNode(node_id) = *operation
            && seen_members.contains(&(broker_group.clone(), node_id))
        {
            let text = format!(
                "another command has removed node {node_id} of broker group {broker_group}"
            );
            let hint = "if the file is still current, run the command again";
            return Err(Failure::new(Exit::Unavailable, text).hint(hint));
        }
    }
    for (name, observed) in &observation.broker_groups {
        if let Observed::Member(nodes) = observed {
            let staying = nodes.members.difference(&nodes.leaving);
            seen_members.extend(staying.map(|node_id| (name.clone(), *node_id)));
        }
    }
    Ok(())
}

/// Returns the text of an error that a later round may not get, and fails for any other. A cluster
/// that is starting can even reject the credentials of its first user.
fn reason_to_wait(error: AdminError) -> Result<String, Failure> {
    match error {
        AdminError::Rejected { code: Code::PermissionDenied | Code::InvalidArgument, .. }
        | AdminError::InvalidAddress(_)
        | AdminError::InvalidBrokerGroup(_)
        | AdminError::Ambiguous(_) => Err(error.into()),
        _ => Ok(error.to_string()),
    }
}

fn unfinished(text: &str, reasons: &[String]) -> Failure {
    Failure::new(Exit::Unavailable, format!("{text}:"))
        .details(reasons.iter().map(|reason| format!("  {reason}")))
        .hint("start the nodes of every declared broker group, and run the command again")
}

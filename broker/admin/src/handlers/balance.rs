//! Plans moves from the stored bytes and the traffic of each topic in each broker group.
//!
//! A plan minimizes the sum of the squares of each broker group's shares of the bytes and of the
//! traffic. It takes the largest queues first, and moves them at most once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftmq_catalog::{Capacity, LoadReport, MovedSize, TopicLoad};
use raftmq_core::node::Node;
use raftmq_proto::raftmq::catalog_entry::Kind;
use raftmq_proto::raftmq::{self as wire, CatalogEntry, CatalogHeader};
use tonic::Status;

use super::topic_not_found;

/// The maximum number of moves that one request lists or starts.
pub(super) const LISTED_MAX: usize = 1000;
/// The maximum number of consumer groups that a plan names for one move.
const GROUPS_MAX: usize = 100;
/// A rebalance relieves only the broker groups that exceed the average by this factor.
const TOLERANCE: f64 = 1.1;
/// The totals below which the bytes and the traffic weigh less, so that a trickle of messages does not
/// count as much as a large backlog.
const TOTAL_MIN: Load = [1e6, 1e5];

/// The stored bytes, and the bytes per second.
type Load = [f64; 2];

/// A move or, without a source, the addition of a broker group to a placement.
pub(super) struct Step {
    pub(super) topic: String,
    pub(super) source: Option<u64>,
    pub(super) target: u64,
    bytes: u64,
    may_reorder: bool,
    /// The consumer groups that must read new queues from their first message.
    pub(super) consumers: Vec<String>,
}

struct PlacedTopic {
    entry: Arc<CatalogEntry>,
    /// The load in each broker group after the planned steps, by `member_id`.
    parts: BTreeMap<u64, Load>,
    /// The measured size in each broker group, by `member_id`.
    sizes: BTreeMap<u64, MovedSize>,
    consumers: BTreeSet<String>,
    pulling_groups: BTreeSet<String>,
}

impl PlacedTopic {
    /// Returns whether the topic is a JMS destination that no operator has placed.
    fn belongs_at_home(&self) -> bool {
        self.entry
            .topic()
            .is_some_and(|topic| topic.settings().is_destination() && !topic.is_pinned)
    }
}

/// A model of the cluster, and the steps that have been planned in it.
#[derive(Default)]
pub(super) struct Cluster {
    catalog: Arc<CatalogHeader>,
    topics: BTreeMap<String, PlacedTopic>,
    /// The load of each broker group that has responded, by `member_id`.
    measured: BTreeMap<u64, Load>,
    planned: BTreeMap<u64, Load>,
    /// The capacity of each broker group that has responded, and the messages that will arrive there.
    room: BTreeMap<u64, (Capacity, MovedSize)>,
    total: Load,
    missing: Vec<wire::MissingBrokerGroup>,
    steps: Vec<Step>,
    hot_topics: BTreeSet<String>,
    pulled_topics: BTreeSet<String>,
}

fn add(sum: &mut Load, load: Load, factor: f64) {
    sum[0] += load[0] * factor;
    sum[1] += load[1] * factor;
}

impl Cluster {
    /// Queries every broker group for the load of `topic`, or of all its topics.
    pub(super) async fn measure(node: &Node, topic: Option<&str>) -> Result<Self, Status> {
        let reports = raftmq_catalog::measure_loads(node, topic).await;
        let entries = match topic {
            Some(name) => Vec::from_iter(node.state.read().catalog.get(Kind::Topic, name).cloned()),
            None => raftmq_catalog::topics(node).await?,
        };
        super::run_blocking(node, move |node| Ok(Self::new(node.catalog(), entries, reports))).await
    }

    fn new(
        catalog: Arc<CatalogHeader>,
        entries: Vec<Arc<CatalogEntry>>,
        reports: Vec<LoadReport>,
    ) -> Self {
        let mut cluster = Self { catalog, ..Self::default() };
        for entry in entries {
            let parts =
                entry.placement.iter().map(|member_id| (*member_id, Load::default())).collect();
            cluster.topics.insert(
                entry.name.clone(),
                PlacedTopic {
                    entry,
                    parts,
                    sizes: BTreeMap::new(),
                    consumers: BTreeSet::new(),
                    pulling_groups: BTreeSet::new(),
                },
            );
        }
        for (member_id, report) in reports {
            match report {
                Ok(load) => cluster.add_report(member_id, load),
                Err(status) => cluster.missing.push(wire::MissingBrokerGroup {
                    name: cluster.name(member_id),
                    reason: status.message().to_owned(),
                }),
            }
        }
        cluster.planned = cluster.measured.clone();
        // The moves that are in progress count as complete.
        let entries: Vec<_> = cluster.topics.values().map(|topic| topic.entry.clone()).collect();
        for entry in entries {
            for planned in entry.moves().iter().filter(|planned| !planned.is_cancelled) {
                cluster.apply(
                    &entry.name,
                    Some(planned.source_member_id),
                    planned.target_member_id,
                );
            }
        }
        cluster.steps.clear();
        cluster
    }

    fn add_report(&mut self, member_id: u64, load: raftmq_catalog::Load) {
        self.room.insert(member_id, (load.capacity, MovedSize::default()));
        let sum = self.measured.entry(member_id).or_default();
        for TopicLoad { name, size, bytes_per_second, consumers, pulling_groups } in load.topics {
            let Some(topic) = self.topics.get_mut(&name) else { continue };
            topic.consumers.extend(consumers);
            topic.pulling_groups.extend(pulling_groups);
            let Some(part) = topic.parts.get_mut(&member_id) else {
                continue;
            };
            topic.sizes.insert(member_id, size);
            *part = [size.stored_bytes as f64, bytes_per_second as f64];
            add(sum, *part, 1.0);
            add(&mut self.total, *part, 1.0);
        }
    }

    pub(super) fn steps(&self) -> &[Step] {
        &self.steps
    }

    pub(super) fn missing(&self) -> &[wire::MissingBrokerGroup] {
        &self.missing
    }

    fn name(&self, member_id: u64) -> String {
        self.catalog.names(&[member_id]).concat()
    }

    /// Returns the running broker groups that may get topics.
    pub(super) fn targets(&self) -> Vec<u64> {
        let staying = self.catalog.members.iter().filter(|member| !member.is_draining);
        staying.map(|member| member.member_id).filter(|id| self.measured.contains_key(id)).collect()
    }

    /// Adds a step that an operator has chosen.
    pub(super) fn add_step(
        &mut self,
        name: &str,
        source: Option<u64>,
        target: u64,
    ) -> Result<(), Status> {
        let topic = self.topics.get(name).ok_or_else(|| topic_not_found(name))?;
        let reason = match source {
            Some(source) if !topic.parts.contains_key(&source) => format!(
                "broker group {} does not store it; see `raftmq topic describe`",
                self.name(source)
            ),
            _ if topic.parts.contains_key(&target)
                && source.is_none_or(|source| source == target) =>
            {
                "it is already there".to_owned()
            }
            _ if !self.targets().contains(&target) => {
                "that broker group is draining or down; see `raftmq cluster status`".to_owned()
            }
            _ => {
                self.apply(name, source, target);
                return Ok(());
            }
        };
        Err(Status::failed_precondition(format!(
            "topic {name} cannot move to {}, because {reason}",
            self.name(target)
        )))
    }

    /// Returns the size of a topic's messages in a broker group.
    fn size(&self, name: &str, source: u64) -> MovedSize {
        self.topics[name].sizes.get(&source).copied().unwrap_or_default()
    }

    /// Checks that a broker group has the capacity for `size`, in addition to the planned steps.
    fn check_room(&self, target: u64, size: MovedSize) -> Result<(), String> {
        self.room
            .get(&target)
            .map_or(Ok(()), |(capacity, arriving)| capacity.check(*arriving + size))
    }

    /// Returns the `targets` that have the capacity for a topic of `source`.
    fn with_room(&self, targets: &[u64], name: &str, source: u64) -> Vec<u64> {
        let has_room = |target: &u64| self.check_room(*target, self.size(name, source)).is_ok();
        targets.iter().copied().filter(has_room).collect()
    }

    /// Fails unless every target has the capacity for the planned steps.
    pub(super) fn check_capacity(&self) -> Result<(), Status> {
        for step in self.steps.iter().filter(|step| step.bytes > 0) {
            self.check_room(step.target, MovedSize::default()).map_err(|reason| {
                let target = self.name(step.target);
                Status::failed_precondition(format!(
                    "broker group {target} cannot take the data: {reason}"
                ))
            })?;
        }
        Ok(())
    }

    fn apply(&mut self, name: &str, source: Option<u64>, target: u64) {
        let size = source.map(|source| self.size(name, source)).unwrap_or_default();
        if let Some((_, arriving)) = self.room.get_mut(&target) {
            *arriving = *arriving + size;
        }
        let parts = &mut self.topics.get_mut(name).expect("a step names a known topic").parts;
        let before = parts.clone();
        let moved = source.and_then(|source| parts.remove(&source));
        add(parts.entry(target).or_default(), moved.unwrap_or_default(), 1.0);
        if source.is_none() {
            let rate = parts.values().map(|load| load[1]).sum::<f64>() / parts.len() as f64;
            parts.values_mut().for_each(|load| load[1] = rate);
        }
        for (loads, factor) in [(&before, -1.0), (&*parts, 1.0)] {
            for (member_id, load) in loads {
                add(self.planned.entry(*member_id).or_default(), *load, factor);
            }
        }
        // Routes list the broker groups in the order of their names.
        let position = |parts: &BTreeMap<u64, Load>, member_id| {
            let mut listed =
                self.catalog.members.iter().filter(|member| parts.contains_key(&member.member_id));
            listed.position(|member| Some(member.member_id) == member_id)
        };
        let may_reorder = parts.len() != before.len()
            || position(&before, source) != position(parts, Some(target));
        let bytes = moved.unwrap_or_default()[0] as u64;
        let consumers = self.topics[name].consumers.iter().cloned().collect();
        self.steps.push(Step {
            consumers,
            topic: name.to_owned(),
            source,
            target,
            bytes,
            may_reorder,
        });
    }

    /// Returns the scalar product of two loads, each as shares of the cluster's total.
    fn product(&self, one: Load, other: Load) -> f64 {
        (0..2)
            .map(|kind| one[kind] * other[kind] / self.total[kind].max(TOTAL_MIN[kind]).powi(2))
            .sum()
    }

    /// Returns the parts of the topics that are not moving, largest first.
    fn movable_parts(&self) -> Vec<(String, u64, Load)> {
        let mut parts = Vec::new();
        for (name, topic) in self.topics.iter().filter(|(_, topic)| topic.entry.moves().is_empty())
        {
            parts.extend(
                topic.parts.iter().map(|(member_id, load)| (name.clone(), *member_id, *load)),
            );
        }
        parts.sort_by(|one, other| {
            self.product(other.2, other.2).total_cmp(&self.product(one.2, one.2))
        });
        parts
    }

    /// Returns the best of `targets` for `load` that neither has the topic `name` nor is giving it up.
    fn best_new_target(&self, targets: &[u64], name: &str, load: Load) -> Option<u64> {
        let topic = &self.topics[name];
        let is_new = |id: &u64| !topic.parts.contains_key(id) && !topic.entry.is_placed_in(*id);
        self.best_target(targets.iter().copied().filter(is_new).collect(), load)
    }

    /// Returns the broker group in which `load` adds the least cost. Ties take turns.
    fn best_target(&self, mut targets: Vec<u64>, load: Load) -> Option<u64> {
        let turn = self.steps.len().checked_rem(targets.len())?;
        targets.rotate_left(turn);
        let cost = |member_id: &u64| self.product(self.planned[member_id], load);
        targets.into_iter().min_by(|one, other| cost(one).total_cmp(&cost(other)))
    }

    /// Plans to move the JMS destinations to the home broker group, unless it is down. With `drained`,
    /// it moves only those of that broker group, which cannot be the home.
    fn gather_destinations(&mut self, drained: Option<u64>) {
        let mut catalog = CatalogHeader::clone(&self.catalog);
        catalog.members.retain(|member| Some(member.member_id) != drained);
        let home = catalog.home().map(|member| member.member_id);
        let Some(home) = home.filter(|home| self.measured.contains_key(home)) else { return };
        for (name, source, _) in self.movable_parts() {
            let must_move = drained.map_or(source != home, |drained| source == drained);
            match drained {
                _ if !must_move || !self.topics[&name].belongs_at_home() => (),
                Some(_) => self.apply(&name, Some(source), home),
                None => self.apply_unless_pulled(name, source, home),
            }
        }
    }

    /// Plans a move that nobody has asked for, unless it could stop a consumer.
    fn apply_unless_pulled(&mut self, name: String, source: u64, target: u64) {
        if self.topics[&name].pulling_groups.is_empty() {
            self.apply(&name, Some(source), target);
        } else {
            self.pulled_topics.insert(name);
        }
    }

    /// Plans to move every topic out of `source`, and merges queues only where it must.
    pub(super) fn plan_drain(&mut self, source: u64) {
        let mut targets = self.targets();
        targets.retain(|target| *target != source);
        self.gather_destinations(Some(source));
        for (name, _, load) in self.movable_parts().into_iter().filter(|part| part.1 == source) {
            if self.topics[&name].belongs_at_home() {
                continue;
            }
            let fitting = self.with_room(&targets, &name, source);
            // If no target has the capacity, `check_capacity` explains why.
            let candidates = if fitting.is_empty() { targets.clone() } else { fitting };
            let target = self.best_new_target(&candidates, &name, load);
            if let Some(target) = target.or_else(|| self.best_target(candidates, load)) {
                self.apply(&name, Some(source), target);
            }
        }
    }

    /// Plans the moves of whole topics that even out the load, and finds the hot topics.
    pub(super) fn plan_rebalance(&mut self) {
        self.gather_destinations(None);
        let targets = self.targets();
        let limit = self.total.map(|total| total / targets.len() as f64 * TOLERANCE);
        for (name, source, _) in self.movable_parts() {
            let topic = &self.topics[&name];
            let load = topic.parts[&source];
            let has_room = topic.entry.can_be_spread() && topic.parts.len() < targets.len();
            if has_room && load[1] > limit[1].max(TOTAL_MIN[1]) {
                self.hot_topics.insert(name.clone());
            }
            let is_pinned = topic.entry.topic().is_none_or(|topic| topic.is_pinned);
            if is_pinned || topic.belongs_at_home() || topic.parts.len() > 1 {
                continue;
            }
            let Some(&source_load) = self.planned.get(&source) else { continue };
            if self.steps.len() >= LISTED_MAX || (0..2).all(|kind| source_load[kind] <= limit[kind])
            {
                continue;
            }
            let fitting = self.with_room(&targets, &name, source);
            let Some(target) = self.best_new_target(&fitting, &name, load) else { continue };
            let mut target_load = self.planned[&target];
            add(&mut target_load, load, 1.0);
            if self.product(target_load, load) * TOLERANCE < self.product(source_load, load) {
                self.apply_unless_pulled(name, source, target);
            }
        }
    }

    pub(super) fn to_plan(&self, executed: bool) -> wire::MovePlan {
        let moves = self.steps.iter().take(LISTED_MAX).map(|step| wire::TopicMove {
            topic: step.topic.clone(),
            source: step.source.map(|source| self.name(source)).unwrap_or_default(),
            target: self.name(step.target),
            bytes: step.bytes,
            may_reorder: step.may_reorder,
            pulling_groups: Vec::from_iter(
                self.topics[&step.topic].pulling_groups.iter().take(GROUPS_MAX).cloned(),
            ),
            ..Default::default()
        });
        let loads = self.measured.iter().map(|(member_id, load)| wire::BrokerGroupLoad {
            broker_group: self.name(*member_id),
            stored_bytes: load[0] as u64,
            bytes_per_second: load[1] as u64,
            planned_stored_bytes: self.planned[member_id][0] as u64,
            planned_bytes_per_second: self.planned[member_id][1] as u64,
        });
        wire::MovePlan {
            moves: moves.collect(),
            move_count: self.steps.len() as u64,
            loads: loads.collect(),
            executed,
            hot_topics: self.hot_topics.iter().take(LISTED_MAX).cloned().collect(),
            pulled_topics: self.pulled_topics.iter().take(LISTED_MAX).cloned().collect(),
            missing_broker_groups: self.missing.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::catalog_entry::Definition;

    use super::*;

    /// Returns a cluster of three broker groups. Each topic has its placement, and its megabytes and
    /// megabytes per second in each of those broker groups.
    fn cluster(topics: &[(&[u64], u64, u64)]) -> Cluster {
        let mut entries = Vec::new();
        let mut reports = BTreeMap::from([1, 2, 3].map(|member_id| (member_id, Vec::new())));
        for (number, (placement, size, rate)) in topics.iter().enumerate() {
            entries.push(Arc::new(CatalogEntry {
                kind: Kind::Topic.into(),
                name: number.to_string(),
                placement: placement.to_vec(),
                definition: Some(Definition::Topic(Default::default())),
                ..Default::default()
            }));
            for member_id in *placement {
                let load = TopicLoad {
                    name: number.to_string(),
                    size: MovedSize { stored_bytes: size << 20, live_bytes: 0 },
                    bytes_per_second: rate << 20,
                    consumers: Vec::new(),
                    pulling_groups: Vec::new(),
                };
                reports.get_mut(member_id).unwrap().push(load);
            }
        }
        let members = reports
            .keys()
            .map(|&member_id| wire::CatalogMember { member_id, ..Default::default() });
        let catalog = CatalogHeader { members: members.collect(), ..Default::default() };
        Cluster::new(
            catalog.into(),
            entries,
            reports
                .into_iter()
                .map(|(id, loads)| {
                    (id, Ok(raftmq_catalog::Load { topics: loads, ..Default::default() }))
                })
                .collect(),
        )
    }

    fn steps(cluster: &Cluster) -> Vec<(Option<u64>, u64, bool)> {
        cluster.steps.iter().map(|step| (step.source, step.target, step.may_reorder)).collect()
    }

    #[test]
    fn a_rebalance_evens_out_bytes_and_traffic_separately() {
        let mut cluster = cluster(&[[(&[1][..], 100, 0); 3], [(&[1][..], 0, 5); 3]].concat());
        cluster.plan_rebalance();
        assert_eq!(cluster.steps.len(), 4);
        for load in cluster.to_plan(false).loads {
            assert_eq!(
                (load.planned_stored_bytes, load.planned_bytes_per_second),
                (100 << 20, 5 << 20)
            );
        }
    }

    #[test]
    fn a_rebalance_only_reports_a_hot_topic_and_leaves_one_that_fits_nowhere_better() {
        let mut cluster = cluster(&[(&[1], 0, 50), (&[3], 900, 0)]);
        cluster.plan_rebalance();
        assert!(cluster.steps.is_empty());
        assert_eq!(cluster.to_plan(false).hot_topics, ["0"]);
    }

    #[test]
    fn a_rebalance_skips_a_topic_with_pull_consumers_and_a_drain_names_them() {
        let mut cluster = cluster(&[(&[1], 100, 0), (&[1], 100, 0)]);
        cluster.topics.get_mut("0").unwrap().pulling_groups.insert("job".to_owned());
        cluster.plan_rebalance();
        let plan = cluster.to_plan(false);
        assert_eq!((plan.pulled_topics, &*plan.moves[0].topic), (vec!["0".to_owned()], "1"));
        cluster.plan_drain(1);
        assert_eq!(cluster.to_plan(false).moves[1].pulling_groups, ["job"]);
    }

    #[test]
    fn jms_destinations_stay_together_unless_they_are_pinned() {
        for (member_id, is_pinned, drains, expected) in [
            (1, false, false, &[][..]),
            (1, false, true, &[2_u64, 2][..]),
            (1, true, true, &[2, 3][..]),
            (3, false, false, &[1, 1][..]),
            (3, true, false, &[][..]),
        ] {
            let mut cluster = cluster(&[(&[member_id][..], 100, 50); 2]);
            for topic in cluster.topics.values_mut() {
                let definition = Arc::make_mut(&mut topic.entry).topic_mut();
                definition.settings_mut().set_destination_kind(wire::DestinationKind::Queue);
                definition.is_pinned = is_pinned;
            }
            if drains {
                cluster.plan_drain(member_id);
            } else {
                cluster.plan_rebalance();
            }
            let targets: Vec<_> = cluster.steps.iter().map(|step| step.target).collect();
            assert_eq!(targets, expected, "in {member_id}, pinned: {is_pinned}, drains: {drains}");
            assert!(cluster.hot_topics.is_empty());
        }
    }

    #[test]
    fn a_drain_merges_only_if_every_other_broker_group_has_the_topic() {
        let mut cluster =
            cluster(&[(&[1, 2], 30, 0), (&[1, 3], 20, 0), (&[1, 2, 3], 10, 0), (&[3], 5, 0)]);
        cluster.plan_drain(1);
        assert_eq!(steps(&cluster), [(Some(1), 3, true), (Some(1), 2, false), (Some(1), 2, true)]);
    }
}

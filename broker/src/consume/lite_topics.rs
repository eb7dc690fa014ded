//! Lite topics: made when somebody names them, subscribed to, forgotten when idle.
//!
//! Subscriptions are replicated, so that a new leader knows at once who wants what; clients say all of
//! theirs again every 30 s. Only the difference is written, a large one in several commands.
//!
//! Not here: who is handed what (`lite`), the last word on quotas (`state::apply`).

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::lite_start;
use serde::Deserialize;
use serde::Serialize;

use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Fault;
use crate::call::Limit;
use crate::call::Refusal;
use crate::call::Subject;
use crate::call::check_label;
use crate::log::clock;
use crate::node::Node;
use crate::node::notices::Notice;
use crate::node::notices::Recipient;
use crate::state;
use crate::state::CommandReply;
use crate::state::Rejection;
use crate::state::State;
use crate::state::command::CHANGES_MAX;
use crate::state::command::Command;

/// Lite topics of one parent that one look forgets, and the commands that it may take for that.
const EXPIRED_MAX: usize = 10_000;
const EXPIRE_COMMANDS_MAX: usize = 100;
/// Subscriptions that one command adds, and that it removes.
const NAMES_MAX: usize = CHANGES_MAX / 2;
/// Bytes of the names that a call adds. What adds more takes room on the disks as messages do: the reserve is for small commands.
const NAMES_BYTES_MAX: usize = 64 << 10;
/// Subscriptions of all clients. Each takes memory on every node, and anybody can make up client ids.
const SUBSCRIPTIONS_MAX: usize = 1_000_000;
/// Clients whose subscriptions one look takes away.
const GONE_MAX: usize = 256;
/// A new leader has not heard of every client that lives yet.
const LEADING_FOR: Duration = Duration::from_secs(30);

/// Queue ids of lite topics by name; those that are new are made.
///
/// # Errors
/// Refused: the parent has as many as it may. Elsewhere: some may have been made, which does no harm.
pub(crate) async fn queue_ids(
    node: &Node,
    topic_id: u32,
    names: &BTreeSet<String>,
) -> Result<BTreeMap<String, u32>, Failure> {
    // As in nearly every send.
    if names.is_empty() {
        return Ok(BTreeMap::new());
    }
    loop {
        let (known, mut new) = known(node, topic_id, names);
        if new.is_empty() {
            return Ok(known);
        }
        check_topic_quota(node, topic_id, new.len())?;
        new.truncate(CHANGES_MAX);
        let command = Command::CreateLiteTopics(wire::CreateLiteTopics { topic_id, names: new });
        if let CommandReply::Rejected(rejection) = node.proposer.propose(&command).await? {
            return Err(rejection.into());
        }
    }
}

/// Refuses new lite topics before the first of several commands has made some of them.
fn check_topic_quota(node: &Node, topic_id: u32, new: usize) -> Result<(), Rejection> {
    node.state.read().topics.get(&topic_id).map_or(Ok(()), |topic| topic.check_lite_quota(new))
}

fn known(
    node: &Node,
    topic_id: u32,
    names: &BTreeSet<String>,
) -> (BTreeMap<String, u32>, Vec<String>) {
    let state = node.state.read();
    let topic = state.topics.get(&topic_id);
    let (mut known, mut new) = (BTreeMap::new(), Vec::new());
    for name in names {
        match topic.and_then(|topic| topic.lite.id(name)) {
            Some(id) => drop(known.insert(name.clone(), id)),
            None => new.push(name.clone()),
        }
    }
    (known, new)
}

/// Makes the subscriptions of the caller to lite topics of one parent what it says.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SubscribeLite {
    pub(crate) group: String,
    pub(crate) topic: String,
    /// `added` is all that it subscribes to.
    pub(crate) complete: bool,
    pub(crate) added: Vec<String>,
    pub(crate) removed: Vec<String>,
    /// Where the group is to begin in what is added. None: where it was.
    pub(crate) start: Option<Start>,
}

/// A position in a lite topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Start {
    Begin,
    End,
    Offset(u64),
    /// Number of messages before the end.
    Last(u64),
    /// The first message that was stored at this time or later, in milliseconds since 1970.
    Time(u64),
}

impl From<Start> for wire::LiteStart {
    fn from(start: Start) -> Self {
        let from = match start {
            Start::Begin => lite_start::From::First(lite_start::Empty {}),
            Start::End => lite_start::From::End(lite_start::Empty {}),
            Start::Offset(offset) => lite_start::From::Offset(offset),
            Start::Last(count) => lite_start::From::LastCount(count),
            Start::Time(time_ms) => lite_start::From::TimestampMs(time_ms),
        };
        Self { from: Some(from) }
    }
}

impl Call for SubscribeLite {
    const NAME: &'static str = "subscribe-lite";
    type Answer = ();

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    fn check(&self, _: &Node) -> Result<(), Refusal> {
        let mut names = self.added.iter();
        names.try_for_each(|name| check_label(name)).map_err(|flaw| Fault::LiteTopic(flaw).into())
    }

    async fn carry_out(&self, node: &Node, caller: &Caller) -> Result<(), Failure> {
        let whole = difference(node, self, &caller.client_id)?;
        let bytes: usize = whole.added.iter().map(String::len).sum();
        let _room = (bytes > NAMES_BYTES_MAX).then(|| node.room.take(&[bytes])).transpose()?;
        for command in parts(&whole) {
            match node.proposer.propose(&command).await? {
                CommandReply::SubscribedLite { displaced } => {
                    raftmq_env::task::spawn(tell_displaced(node.clone(), displaced));
                }
                CommandReply::Rejected(rejection) => {
                    return Err(Failure::Refused(match rejection {
                        Rejection::TopicNotFound => Refusal::TopicNotFound(self.topic.clone()),
                        Rejection::GroupNotFound => Refusal::GroupNotFound(self.group.clone()),
                        other => other.into(),
                    }));
                }
                other => panic!("a subscription to lite topics was answered with {other:?}"),
            }
        }
        Ok(())
    }
}

/// What has to be added and removed so that everything is as the client says. The state is unlocked between steps, since
/// the client may name very many; if something changes meanwhile, it says all of them again soon.
///
/// # Errors
/// Also when all of it is over a quota: `apply` sees one part at a time.
fn difference(
    node: &Node,
    wanted: &SubscribeLite,
    client_id: &str,
) -> Result<wire::SubscribeLite, Refusal> {
    let (ids, is_exclusive, quota, before) = {
        let state = node.state.read();
        let (topic, group) = (&wanted.topic, &wanted.group);
        let topic = state.topic(topic).ok_or_else(|| Refusal::TopicNotFound(topic.clone()))?;
        let group = state.group(group).ok_or_else(|| Refusal::GroupNotFound(group.clone()))?;
        if !topic.is_lite() {
            return Err(Rejection::NotLite(wanted.topic.clone()).into());
        }
        let ids = (group.id, topic.record.id);
        let before = own(&state, ids, client_id).map_or(0, BTreeSet::len);
        (ids, group.lite_exclusive, state::lite_subscriptions_max(group), before)
    };
    let id_of = |state: &State, name: &str| state.topics.get(&ids.1)?.lite.id(name);
    let has = |state: &State, queue_id: u32| {
        own(state, ids, client_id).is_some_and(|own| own.contains(&queue_id))
    };
    let mut unwanted = BTreeSet::from_iter(match wanted.complete {
        true => all_own(node, ids, client_id),
        false => node.state.find_all(&wanted.removed, |state, name| {
            id_of(state, name).filter(|queue_id| has(state, *queue_id))
        }),
    });
    let mut new = BTreeSet::new();
    let added = node.state.find_all(&wanted.added, |state, name| {
        let Some(queue_id) = id_of(state, name) else {
            new.insert(name.clone());
            return None;
        };
        unwanted.remove(&queue_id);
        // Its client has not heard yet that another one took it.
        let is_taken = is_exclusive
            && wanted.complete
            && state
                .consumptions
                .get(&ids)
                .is_some_and(|it| it.lite.subscriber_count(queue_id) > 0);
        (!is_taken && !has(state, queue_id)).then(|| name.clone())
    });
    let new_count = new.len();
    let added = BTreeSet::from_iter(added.into_iter().chain(new));
    let count = (before + added.len()).saturating_sub(unwanted.len());
    if count > before.max(quota as usize) {
        return Err(Rejection::TooManyLiteSubscriptions { count, quota }.into());
    }
    let total = node.state.read().consumptions.lite_subscription_count;
    if count > before && total + count - before > SUBSCRIPTIONS_MAX {
        return Err(Refusal::over_limit(Limit::LiteSubscriptions { max: SUBSCRIPTIONS_MAX }));
    }
    check_topic_quota(node, ids.1, new_count)?;
    Ok(wire::SubscribeLite {
        added: Vec::from_iter(added),
        start: wanted.start.map(Into::into),
        ..removal(node, ids, client_id, &Vec::from_iter(unwanted))
    })
}

/// Queue ids of the lite topics to which a client subscribes.
fn own<'a>(state: &'a State, ids: (u32, u32), client_id: &str) -> Option<&'a BTreeSet<u32>> {
    state.consumptions.get(&ids)?.lite.of_client(client_id)
}

/// A copy of them.
fn all_own(node: &Node, ids: (u32, u32), client_id: &str) -> Vec<u32> {
    let state = node.state.read();
    own(&state, ids, client_id).into_iter().flatten().copied().collect()
}

/// What ends the subscriptions of a client to these lite topics.
fn removal(
    node: &Node,
    ids: (u32, u32),
    client_id: &str,
    queue_ids: &[u32],
) -> wire::SubscribeLite {
    let (group_id, topic_id) = ids;
    let removed = node.state.find_all(queue_ids, |state, queue_id| {
        Some(state.topics.get(&topic_id)?.lite.get(*queue_id)?.name.to_string())
    });
    let client_id = client_id.to_owned();
    wire::SubscribeLite { group_id, topic_id, client_id, removed, ..Default::default() }
}

/// The commands for it. Each both adds and removes, so that a client that replaces some stays within its quota.
fn parts(whole: &wire::SubscribeLite) -> Vec<Command> {
    let (mut added, mut removed) = (whole.added.chunks(NAMES_MAX), whole.removed.chunks(NAMES_MAX));
    let parts = (0..added.len().max(removed.len())).map(|_| wire::SubscribeLite {
        client_id: whole.client_id.clone(),
        added: added.next().unwrap_or_default().to_vec(),
        removed: removed.next().unwrap_or_default().to_vec(),
        ..*whole
    });
    parts.map(Command::SubscribeLite).collect()
}

/// Tells clients that a lite topic is another one's now, so that they do not ask for it again.
async fn tell_displaced(node: Node, displaced: Vec<(Arc<str>, String)>) {
    for (client_id, lite_topic) in displaced {
        let recipient = Recipient::Client(client_id.to_string());
        node.notify(&recipient, &Notice::LiteTopicTaken(lite_topic)).await;
    }
}

/// Takes away subscriptions of clients that are gone, and forgets lite topics that nobody uses.
pub(crate) async fn sweep(node: &Node, leading_for: Duration) {
    if leading_for > LEADING_FOR {
        for (ids, client_id) in node.reading(gone).await.unwrap_or_default() {
            let whole = removal(node, ids, &client_id, &all_own(node, ids, &client_id));
            for command in parts(&whole) {
                // It may have come back. After an error the next sweep does it.
                if node.clients.is_alive(&client_id)
                    || node.proposer.propose(&command).await.is_err()
                {
                    break;
                }
            }
        }
    }
    for (topic_id, queue_ids) in node.reading(idle).await.unwrap_or_default() {
        let command = Command::ExpireLiteTopics(wire::ExpireLiteTopics { topic_id, queue_ids });
        if let Ok(CommandReply::Moved { count }) = node.proposer.propose(&command).await {
            metrics::counter!("raftmq_lite_topics_expired_total", node.labels()).increment(count);
        }
    }
}

fn gone(node: &Node) -> Vec<((u32, u32), String)> {
    let (mut gone, mut last) = (Vec::new(), Arc::<str>::default());
    loop {
        let state = node.state.read();
        let is_all = state.step(state.consumptions.clients_after(&last), |(client_id, all)| {
            last = client_id.clone();
            if node.clients.is_alive(client_id) {
                return;
            }
            let subscribed = |ids: &&(u32, u32)| {
                let consumption = state.consumptions.get(ids);
                consumption.is_some_and(|it| it.lite.of_client(client_id).is_some())
            };
            gone.extend(all.iter().filter(subscribed).map(|ids| (*ids, client_id.to_string())));
        });
        if is_all || gone.len() >= GONE_MAX {
            gone.truncate(GONE_MAX);
            return gone;
        }
    }
}

/// Lite topics that nobody uses, by parent, in parts that one command forgets.
fn idle(node: &Node) -> Vec<(u32, Vec<u32>)> {
    let parents = node.state.in_topics(|topic| topic.is_lite().then_some(topic.record.id));
    let mut idle = Vec::new();
    for topic_id in parents {
        // Each goes, and so does the cursor of every group in it.
        let changes = 1 + node.state.read().consumptions.of_topic(topic_id).count();
        let count = (CHANGES_MAX / changes).max(1);
        let queue_ids = idle_of(node, topic_id);
        let parts = queue_ids.chunks(count).take(EXPIRE_COMMANDS_MAX);
        idle.extend(parts.map(|part| (topic_id, part.to_vec())));
    }
    idle
}

fn idle_of(node: &Node, topic_id: u32) -> Vec<u32> {
    let (mut idle, mut from) = (Vec::new(), 0);
    loop {
        let state = node.state.read();
        let Some(topic) = state.topics.get(&topic_id) else { return idle };
        let now_ms = clock::not_before(state.time_ms);
        let is_all = state.step(topic.lite.each_from(from), |(queue_id, _)| {
            idle.extend(state.is_idle_lite(topic, queue_id, now_ms).then_some(queue_id));
            from = queue_id.saturating_add(1);
        });
        if is_all || idle.len() >= EXPIRED_MAX {
            return idle;
        }
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::MessageType;

    use super::*;
    use crate::broker::assemble_alone;

    /// Creates topic `t` (1), which has at most 1,000 lite topics and forgets idle ones at once.
    async fn create_parent(node: &Node) {
        node.until_leading().await;
        let topic = wire::CreateTopic {
            name: "t".to_owned(),
            message_types: vec![MessageType::Lite.into()],
            lite_topics_max: 1000,
            lite_expiration_ms: 1,
            ..Default::default()
        };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
    }

    fn named(numbers: std::ops::Range<u32>) -> BTreeSet<String> {
        numbers.map(|number| number.to_string()).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn many_are_made_and_forgotten_in_parts() {
        let (node, raft, _directory) = assemble_alone().await;
        create_parent(&node).await;
        assert!(queue_ids(&node, 1, &named(0..1001)).await.is_err());
        assert_eq!(node.state.read().topics[&1].lite.len(), 0);
        let made = queue_ids(&node, 1, &named(0..600)).await;
        assert!(made.is_ok_and(|ids| ids.len() == 600));
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert_eq!(Vec::from_iter(idle(&node).iter().map(|(_, ids)| ids.len())), [500, 100]);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn subscriptions_change_in_parts_and_not_at_all_over_a_quota() {
        let (node, raft, _directory) = assemble_alone().await;
        create_parent(&node).await;
        let (name, lite_subscriptions_max) = ("g".to_owned(), 600);
        let group = wire::CreateGroup { name, lite_subscriptions_max, ..Default::default() };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        let commands = |numbers: std::ops::Range<u32>| {
            let wanted = SubscribeLite {
                group: "g".to_owned(),
                topic: "t".to_owned(),
                complete: true,
                added: Vec::from_iter(named(numbers)),
                removed: Vec::new(),
                start: None,
            };
            difference(&node, &wanted, "c").ok().map(|whole| parts(&whole))
        };
        for (numbers, command_count) in [(0..600, 3), (0..600, 0), (300..900, 2), (0..0, 3)] {
            let commands = commands(numbers.clone()).unwrap();
            assert_eq!(commands.len(), command_count);
            for command in commands {
                node.proposer.propose(&command).await.unwrap();
            }
            let left = removal(&node, (1, 1), "c", &all_own(&node, (1, 1), "c")).removed;
            assert_eq!(node.state.read().consumptions.lite_subscription_count, numbers.len());
            assert_eq!(BTreeSet::from_iter(left), named(numbers));
        }
        assert!(commands(0..601).is_none(), "too many for the client");
        assert!(commands(600..1001).is_none(), "too many for the topic");
        node.state.write().consumptions.lite_subscription_count = SUBSCRIPTIONS_MAX - 10;
        assert!(commands(0..10).is_some());
        assert!(commands(0..11).is_none(), "too many of all clients");
        raft.shutdown().await;
    }
}

//! Evicts the consumers whose user was changed or deleted and may no longer consume.
//!
//! Every node removes such clients from their consumer groups, so that the other members rebalance.
//! The leader also releases their in-flight messages, queue locks and lite topic subscriptions. It
//! finds those in the replicated state, so a new leader completes what its predecessor began.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::join_all;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::time::LogTime;
use raftmq_proto::{ClientKey, raftmq as wire};
use raftmq_state::Delivery;
use raftmq_state::acl::{AccessControl, client_hash, may_consume, user_hash};
use raftmq_state::command::Command;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clients::{has_key, key_hashes};
use crate::consume::lite_topics;
use crate::node::Node;

/// The number of commands at which one scan stops releasing waiting retries, because each of them
/// returns to memory. The others keep their due times.
const RELEASED_RETRIES_MAX: usize = 10_000;
/// The minimum interval between two passes, which coalesces a series of changes. A second pass
/// after this time also finds the deliveries that were in the log but not applied during the first.
const PASS_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of release commands in flight.
const RELEASES_IN_FLIGHT_MAX: usize = 1024;

/// The time after an election by which the new leader knows every live gRPC client from its
/// heartbeats, which come every 10 s. It then runs another pass.
const HEARTBEAT_DELAY: Duration = Duration::from_secs(12);
/// The time for which a node remembers a replaced key, in case it becomes the leader.
const REPLACED_KEY_TTL: Duration = Duration::from_secs(60);

/// The users whose secret key was recently revoked, by [`user_hash`]. The value is the time of the
/// change, and the time at which this node noticed it.
type ReplacedKeys = HashMap<u64, (LogTime, Instant)>;

/// Runs a pass after each change to users and each change of the leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    super::until_cancelled(stop, async move { follow_changes(&node).await })
}

async fn follow_changes(node: &Node) {
    let mut acl = node.acl.clone();
    let mut leadership = node.leadership.clone();
    let mut previous = Arc::<AccessControl>::default();
    let mut replaced_keys = ReplacedKeys::new();
    let mut extra_pass_at = None;
    loop {
        let extra_pass = tokio::time::sleep_until(extra_pass_at.unwrap_or_else(Instant::now));
        tokio::select! {
            Ok(()) = acl.changed() => (),
            Ok(()) = leadership.changed() => extra_pass_at = Some(Instant::now() + HEARTBEAT_DELAY),
            () = extra_pass, if extra_pass_at.is_some() => extra_pass_at = None,
            else => return,
        }
        let current = acl.borrow_and_update().clone();
        if !node.settings().require_auth() {
            previous = current;
            continue;
        }
        replaced_keys.retain(|_, (_, noticed_at)| noticed_at.elapsed() < REPLACED_KEY_TTL);
        for user in current.users() {
            if previous.user(&user.name).is_some_and(|before| has_lost_key(before, user)) {
                let replaced = (LogTime(user.changed_ms), Instant::now());
                replaced_keys.insert(user_hash(&user.name), replaced);
            }
        }
        for user in node.clients.users() {
            if current.user(&user).is_none() || current.user(&user) != previous.user(&user) {
                for client in node.clients.clients_of_user(&user) {
                    evict_if_revoked(node, &client);
                }
            }
        }
        previous = current;
        if node.leading_term().is_some() {
            release(node, replaced_keys.clone()).await;
            tokio::time::sleep(PASS_INTERVAL).await;
            release(node, replaced_keys.clone()).await;
        }
    }
}

fn has_lost_key(before: &wire::UserRecord, after: &wire::UserRecord) -> bool {
    key_hashes(before).any(|hash| !has_key(after, hash))
}

/// Removes a client from the consumer groups in which its user may not consume all of its
/// subscriptions, or from all groups if its secret key was replaced.
///
/// Each registration calls this too, because the user may have changed since it was authorized.
pub(crate) fn evict_if_revoked(node: &Node, client: &str) {
    let Some(name) = ClientKey::user_of(client) else { return };
    if !node.settings().require_auth() {
        return;
    }
    let Some(profile) = node.clients.profile(client) else { return };
    let user = node.acl.borrow().user(name).cloned();
    let user = user.filter(|user| has_key(user, profile.key_hash));
    let from = profile.ip();
    let revoked = profile.groups.into_iter().filter(|(group, member)| {
        let mut topics = member.filters.keys().map(|topic| Some(topic.as_str())).chain([None]);
        user.as_ref().is_none_or(|user| !topics.all(|topic| may_consume(user, group, topic, from)))
    });
    let groups: BTreeSet<_> = revoked.map(|(group, _)| group).collect();
    if !groups.is_empty() {
        node.clients.leave_groups(client, &groups);
        node.clients.mark_changed(groups);
    }
}

/// Releases everything that revoked consumers hold. If this node loses the leadership, the next
/// leader repeats the search.
async fn release(node: &Node, replaced_keys: ReplacedKeys) {
    let commands = node.spawn_blocking(move |node| find_releases(node, &replaced_keys)).await;
    let commands = commands.unwrap_or_default();
    for batch in commands.chunks(RELEASES_IN_FLIGHT_MAX) {
        let outcomes = join_all(batch.iter().map(|command| node.proposer.propose(command))).await;
        if outcomes.iter().any(Result::is_err) {
            return;
        }
    }
    if !commands.is_empty() {
        tracing::info!(
            count = commands.len(),
            "released the messages and locks of revoked consumers"
        );
    }
}

/// Returns the commands that release what revoked consumers hold. The cost grows with the number of
/// in-flight messages, because they are not indexed by user.
fn find_releases(node: &Node, replaced_keys: &ReplacedKeys) -> Vec<Command> {
    let acl = node.acl.borrow().clone();
    let users = acl.principals().map(|user| (user_hash(&user.name), &**user)).collect();
    let restricted = acl.users().filter(|user| {
        replaced_keys.contains_key(&user_hash(&user.name))
            || user.policies.iter().any(|policy| !policy.source_ips.is_empty())
    });
    let mut restricted_clients = HashMap::new();
    for user in restricted {
        let clients = node.clients.clients_of_user(&user.name).into_iter();
        restricted_clients
            .extend(clients.map(|key| ((user_hash(&user.name), client_hash(&key)), key)));
    }
    let now = node.log_time();
    let mut commands = Vec::new();
    for ids in node.state.consumer_state_ids() {
        let names = {
            let state = node.state.read();
            let names = state.groups.get(&ids.group).zip(state.topics.get(&ids.topic));
            names.map(|(group, topic)| (group.name.clone(), topic.record.name.clone()))
        };
        let Some((group, topic)) = names else { continue };
        let users = &users;
        let by_user = HashMap::new();
        let by_client = HashMap::new();
        let mut search = Search {
            restricted_clients: &restricted_clients,
            node,
            ids,
            group,
            topic,
            users,
            replaced_keys,
            by_user,
            by_client,
            now,
        };
        search.deliveries(&mut commands);
        search.locks_and_subscriptions(&mut commands);
    }
    commands
}

/// The search in the state of one consumer group and topic.
struct Search<'a> {
    node: &'a Node,
    ids: GroupTopic,
    group: String,
    topic: String,
    /// All users, by [`user_hash`].
    users: &'a HashMap<u64, &'a wire::UserRecord>,
    /// The keys of the registered clients whose user has a policy for certain networks or a revoked
    /// key, by the hashes that their deliveries record.
    restricted_clients: &'a HashMap<(u64, u32), String>,
    replaced_keys: &'a ReplacedKeys,
    /// The cached results of [`Self::is_user_revoked`] and [`Self::is_client_revoked`].
    by_user: HashMap<u64, bool>,
    by_client: HashMap<String, bool>,
    now: LogTime,
}

impl Search<'_> {
    /// Returns whether the user with this hash may not consume here from any address.
    fn is_user_revoked(&mut self, user_hash: u64) -> bool {
        let is_revoked = || {
            let user = self.users.get(&user_hash);
            user.is_none_or(|user| !may_consume(user, &self.group, Some(&self.topic), None))
        };
        user_hash != 0 && *self.by_user.entry(user_hash).or_insert_with(is_revoked)
    }

    /// Returns whether a client may not consume here. If the client is registered, its address and
    /// its secret key count too.
    fn is_client_revoked(&mut self, client: &str) -> bool {
        let Some(user_hash) = ClientKey::user_of(client).map(user_hash) else { return false };
        if let Some(is_revoked) = self.by_client.get(client) {
            return *is_revoked;
        }
        let known = self.users.get(&user_hash).copied().zip(self.node.clients.profile(client));
        let is_revoked = match known {
            Some((user, profile)) => {
                !has_key(user, profile.key_hash)
                    || !may_consume(user, &self.group, Some(&self.topic), profile.ip())
            }
            None => self.is_user_revoked(user_hash),
        };
        self.by_client.insert(client.to_owned(), is_revoked);
        is_revoked
    }

    fn deliveries(&mut self, commands: &mut Vec<Command>) {
        let node = self.node;
        // An unowned delivery whose invisible time has ended is already visible.
        for is_owned in [true, false] {
            let mut from =
                (if is_owned { LogTime(0) } else { self.now + 1 }, QueueId(0), QueueOffset(0));
            loop {
                let state = node.state.read();
                let Some(consumer) = state.consumer_states.get(&self.ids) else { return };
                let range = from..(LogTime::MAX, QueueId::MAX, QueueOffset::MAX);
                let keys: Box<dyn Iterator<Item = _>> = if is_owned {
                    Box::new(consumer.owned.range(range).copied())
                } else {
                    Box::new(consumer.unowned(.., range))
                };
                let is_done = state.step(keys, |(visible_at, queue_id, offset)| {
                    from = (visible_at, queue_id, offset + 1);
                    let delivery = consumer.delivery(queue_id, offset);
                    commands
                        .extend(delivery.and_then(|delivery| {
                            self.release_delivery(delivery, queue_id, offset)
                        }));
                });
                if is_done {
                    break;
                }
            }
        }
        self.waiting_retries(commands);
    }

    fn waiting_retries(&mut self, commands: &mut Vec<Command>) {
        let node = self.node;
        let firsts: Vec<_> = {
            let state = node.state.read();
            let cursors = state
                .consumer_states
                .get(&self.ids)
                .into_iter()
                .flat_map(|consumer| &consumer.queues);
            cursors
                .filter_map(|(queue_id, cursor)| Some((*queue_id, cursor.first_retry()?)))
                .collect()
        };
        for (queue_id, first) in firsts {
            raftmq_state::waiting_retries(
                node.raft.store(),
                self.ids,
                queue_id,
                first..QueueOffset::MAX,
                |offset, delivery| {
                    if !delivery.is_visible(self.now) {
                        commands.extend(self.release_delivery(&delivery, queue_id, offset));
                    }
                    commands.len() < RELEASED_RETRIES_MAX
                },
            );
        }
    }

    fn release_delivery(
        &mut self,
        delivery: &Delivery,
        queue_id: QueueId,
        offset: QueueOffset,
    ) -> Option<Command> {
        let inflight = delivery.inflight()?;
        let replaced_key = self.replaced_keys.get(&inflight.user_hash);
        let restricted = self.restricted_clients.get(&(inflight.user_hash, inflight.client_hash));
        let client = inflight.client_id().map(|owner| &**owner).or(restricted.map(String::as_str));
        // A delivery does not record its key, so only a registered client can show that it uses a valid one.
        let may_have_revoked_key =
            restricted.is_none() && replaced_key.is_some_and(|(at, _)| inflight.delivered_at < *at);
        let is_revoked = may_have_revoked_key
            || match client {
                Some(client) => self.is_client_revoked(client),
                None => self.is_user_revoked(inflight.user_hash),
            };
        is_revoked.then(|| {
            Command::ChangeInvisible(wire::ChangeInvisible {
                receipt: Some(wire::Receipt::new(self.ids, queue_id, offset, inflight.nonce)),
                visible_at_ms: self.now.get(),
                // The message has not failed, so the next delivery keeps the attempt number.
                suspended: true,
                undelivered: false,
            })
        })
    }

    fn locks_and_subscriptions(&mut self, commands: &mut Vec<Command>) {
        let node = self.node;
        let (locks, subscribers) = {
            let state = node.state.read();
            let Some(consumer) = state.consumer_states.get(&self.ids) else { return };
            let subscribers = consumer.lite.members().map(|(client, _)| client.clone());
            let subscribers =
                subscribers.filter(|client| **client != *raftmq_state::WILDCARD_SUBSCRIBER);
            (consumer.locks.clone(), subscribers.collect::<Vec<_>>())
        };
        for (queue_id, lock) in locks {
            if LogTime(lock.until_ms) > self.now && self.is_client_revoked(&lock.client_id) {
                let queue =
                    wire::QueueId { topic_id: self.ids.topic.get(), queue_id: queue_id.get() };
                commands.push(Command::LockQueues(wire::LockQueues {
                    group_id: self.ids.group.get(),
                    client_id: lock.client_id,
                    queues: vec![queue],
                    connection: lock.connection,
                    ..Default::default()
                }));
            }
        }
        for client in subscribers {
            if self.is_client_revoked(&client) {
                commands.extend(lite_topics::unsubscribe_all(node, self.ids, &client));
            }
        }
    }
}

//! Compares a definitions file with a cluster. The result is a list of validated changes, each with
//! the admin requests that apply it.

mod bound_groups;
mod prune;
mod subscriptions;
pub(super) mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use raftmq_client::{Admin, AdminError};
use raftmq_proto::raftmq::{
    ClusterSettings, CreateGroupRequest, CreateSubscriptionRequest, CreateTopicRequest,
    CreateUserRequest, DeleteGroupRequest, DeleteSubscriptionRequest, DeleteTeamRequest,
    DeleteTopicRequest, DeleteUserRequest, GetClusterSettingsRequest, GroupSettings, Impact,
    ListMovesRequest, MoveTopicRequest, People, Team, TopicMove, TopicSettings,
    UpdateClusterSettingsRequest, UpdateGroupRequest, UpdatePoliciesRequest, UpdateTopicRequest,
    UpdateUserRequest,
};
use raftmq_proto::rpc;
use raftmq_proto::v2::MessageType;
use raftmq_state::retention::{self, LimitsChange};
use serde::Serialize;
use toml::Value;
use tonic::Code;

use super::file::{GroupDefinition, PolicyDefinition, TopicDefinition, UserDefinition, settings};
use super::{Definitions, read_subscriptions, read_teams, read_topics_and_groups, read_users};
use crate::settings::{from_table, to_table};
use crate::topic::Retention;
use crate::{Failure, ResponseJson, impact, moves, text};

/// The keys that only the creation of a topic or consumer group can set.
const IMMUTABLE_KEYS: [&str; 3] = ["type", "start", "lite_exclusive"];

/// The handling of the resources that a file does not list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Unlisted {
    /// They are left alone.
    Keep,
    /// They are deleted.
    Delete,
}

/// The kind of resource that a change affects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResourceKind {
    Cluster,
    BrokerGroup,
    Node,
    Topic,
    Group,
    Subscription,
    DurableSubscription,
    User,
    Team,
}

impl fmt::Display for ResourceKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Cluster => "cluster",
            Self::BrokerGroup => "broker group",
            Self::Node => "node",
            Self::Topic => "topic",
            Self::Group => "consumer group",
            Self::Subscription => "subscription",
            Self::DurableSubscription => "durable subscription",
            Self::User => "user",
            Self::Team => "team",
        })
    }
}

impl Serialize for ResourceKind {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The creation, update or deletion of one resource, such as a topic.
#[derive(Serialize)]
pub struct Change {
    kind: ResourceKind,
    name: String,
    action: Action,
    differences: Vec<Difference>,
    /// The server's preview of the data that the change deletes.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "serialize_loss")]
    loss: Option<Impact>,
    /// The server's preview of the moves that the change starts.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "serialize_moves")]
    moves: Vec<TopicMove>,
    /// Whether the change shortens the retention of the whole cluster.
    #[serde(skip)]
    shortens_retention: bool,
    /// The number of topics that lose protection from `retention_size`.
    #[serde(skip)]
    exposed_topic_count: u64,
    #[serde(skip)]
    requests: Vec<Request>,
    /// The reasons why the change cannot be applied.
    #[serde(skip)]
    errors: Vec<String>,
}

fn serialize_loss<S: serde::Serializer>(
    loss: &Option<Impact>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    loss.as_ref().map(ResponseJson::new).serialize(serializer)
}

fn serialize_moves<S: serde::Serializer>(
    moves: &[TopicMove],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(moves.iter().map(ResponseJson::new))
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Create,
    Update,
    Delete,
}

/// A key whose value is added, removed or replaced.
#[derive(Serialize)]
struct Difference {
    key: String,
    from: Option<Value>,
    to: Option<Value>,
}

enum Request {
    UpdateSettings(UpdateClusterSettingsRequest),
    CreateTopic(CreateTopicRequest),
    UpdateTopic(UpdateTopicRequest),
    MoveTopic(MoveTopicRequest),
    CreateGroup(CreateGroupRequest),
    UpdateGroup(UpdateGroupRequest),
    CreateSubscription(CreateSubscriptionRequest),
    DeleteSubscription(DeleteSubscriptionRequest),
    CreateUser(CreateUserRequest),
    UpdateUser(UpdateUserRequest),
    UpdatePolicies(UpdatePoliciesRequest),
    DeleteTopic(DeleteTopicRequest),
    DeleteGroup(DeleteGroupRequest),
    DeleteUser(DeleteUserRequest),
    CreateTeam(Team),
    UpdateTeam(Team),
    DeleteTeam(DeleteTeamRequest),
}

/// Returns the changes that make the cluster match `file`, in the order in which to apply them. It
/// changes nothing. `pending` has the changes of the topology that have yet to precede them.
///
/// # Errors
/// Fails if a broker group does not respond, or with a list of all changes that cannot be applied.
pub async fn plan(
    admin: &Admin,
    file: &Definitions,
    unlisted: Unlisted,
    pending: &[Change],
) -> Result<Vec<Change>, Failure> {
    let changing = pending.iter().filter(|change| change.kind == ResourceKind::BrokerGroup);
    let changing: Vec<&str> = changing.map(|change| change.name.as_str()).collect();
    let (mut cluster, missing) = read_topics_and_groups(admin).await?;
    Failure::check_complete(&missing)?;
    let wanted = from_table(&file.settings)?;
    let mut current = ClusterSettings::default();
    if !file.settings.is_empty() {
        current = admin.call(GetClusterSettingsRequest {}, rpc::GET_CLUSTER_SETTINGS).await?;
    }
    let limits = LimitsChange {
        previous: current.retention_limits(),
        next: current.merged(&wanted).retention_limits(),
    };
    let others = ClusterSettings { require_auth: None, ..wanted.clone() };
    let mut settings = plan_settings(admin, &current, others).await?;
    // The topics must get their own retention before the cluster's retention becomes shorter.
    let mut changes = Vec::from_iter(settings.take_if(|change| !change.shortens_retention));
    // The teams precede the topics that their limits apply to.
    if !file.teams.is_empty() {
        cluster.teams = read_teams(admin).await?;
    }
    for (name, team) in
        file.teams.iter().filter(|(name, team)| cluster.teams.get(*name) != Some(team))
    {
        let existing = cluster.teams.get(name);
        let request = if existing.is_some() { Request::UpdateTeam } else { Request::CreateTeam };
        let requests = vec![request(team.to_wire(name))];
        changes.push(Change { requests, ..Change::new(ResourceKind::Team, name, existing, team) });
    }
    for (name, topic) in &file.topics {
        let topic = &topic.without_bound_groups();
        if let Some(existing) = cluster.topics.get_mut(name) {
            if topic.broker_groups.is_empty() {
                existing.broker_groups.clear();
            } else if !existing.broker_groups.is_empty() {
                include_unfinished_moves(admin, name, &mut existing.broker_groups).await?;
            }
        }
        if cluster.topics.get(name) != Some(topic) {
            let existing = cluster.topics.get(name);
            changes.push(plan_topic(admin, name, existing, topic, limits, &changing).await?);
        }
    }
    changes.extend(settings);
    changes.extend(bound_groups::plan(admin, &cluster, file, unlisted).await?);
    for (name, group) in &file.groups {
        let group = &group.without_subscriptions();
        if cluster.groups.get(name) != Some(group) {
            changes.push(plan_group(admin, name, cluster.groups.get(name), group).await?);
        }
    }
    if file.groups.values().any(|group| group.subscriptions.is_some()) {
        Failure::check_complete(&read_subscriptions(admin, &mut cluster).await?)?;
        changes.extend(subscriptions::plan(admin, &cluster, file, unlisted).await?);
    }
    // Not every user may list users, so a file without users must not depend on it.
    if !file.users.is_empty() {
        changes.extend(plan_users(admin, &file.users).await?);
    }
    if unlisted == Unlisted::Delete {
        // The deletions precede a change of the caller, which can invalidate its credentials.
        let own_change = changes.pop_if(|change| {
            change.kind == ResourceKind::User
                && change.action == Action::Update
                && is_caller(&change.name)
        });
        changes.extend(prune::plan(admin, &cluster, file).await?);
        changes.extend(own_change);
    }
    // Authentication comes last, because it needs a super user, and this process may have no key.
    let auth = ClusterSettings { require_auth: wanted.require_auth, ..Default::default() };
    changes.extend(plan_settings(admin, &current, auth).await?);
    let errors: Vec<_> = changes.iter().flat_map(Change::error_lines).collect();
    if errors.is_empty() {
        return Ok(changes);
    }
    Err(Failure::usage("the file cannot be applied:").details(errors))
}

/// Changes `placement` to the one that the topic will have after its unfinished moves, so that
/// applying a file again does not repeat them.
async fn include_unfinished_moves(
    admin: &Admin,
    name: &str,
    placement: &mut Vec<String>,
) -> Result<(), AdminError> {
    let listed = admin.call(ListMovesRequest { topic: name.to_owned() }, rpc::LIST_MOVES).await?;
    for unfinished in listed.moves.into_iter().filter(|listed| !listed.is_cancelled) {
        placement.retain(|broker_group| *broker_group != unfinished.source);
        placement.push(unfinished.target);
    }
    placement.sort_unstable();
    placement.dedup();
    Ok(())
}

/// Returns whether this process signs its requests as the user `name`.
fn is_caller(name: &str) -> bool {
    raftmq_client::credentials().is_some_and(|credentials| credentials.access_key == name)
}

/// Returns `to` if it differs from `from`.
fn changed<T: PartialEq>(from: T, to: T) -> Option<T> {
    (from != to).then_some(to)
}

/// Returns the change that sets the settings in `update`, unless they already have those values.
async fn plan_settings(
    admin: &Admin,
    current: &ClusterSettings,
    update: ClusterSettings,
) -> Result<Option<Change>, Failure> {
    if current.merged(&update) == *current {
        return Ok(None);
    }
    let mut change = Change::new(
        ResourceKind::Cluster,
        "settings",
        Some(&to_table(current)),
        &to_table(&update),
    );
    // The request pins its values, so it omits the ones that are already in effect.
    let changed = raftmq_broker::differing_settings(&update, current);
    let request = |execute| UpdateClusterSettingsRequest {
        settings: Some(changed.clone()),
        unset: Vec::new(),
        execute,
    };
    let preview = change.check(admin.call(request(false), rpc::UPDATE_CLUSTER_SETTINGS).await)?;
    change.exposed_topic_count = preview.map_or(0, |preview| preview.exposed_topic_count);
    change.shortens_retention = update.shortens_retention(current);
    change.requests.push(Request::UpdateSettings(request(true)));
    Ok(Some(change))
}

/// `changing` names the broker groups that are about to be admitted or retired, or to stop draining.
/// Until then, the servers can neither accept them as a placement nor preview a move.
async fn plan_topic(
    admin: &Admin,
    name: &str,
    from: Option<&TopicDefinition>,
    to: &TopicDefinition,
    limits: LimitsChange,
    changing: &[&str],
) -> Result<Change, Failure> {
    let mut change = Change::new(ResourceKind::Topic, name, from, to);
    let mut validation = to.create_request(name, true);
    validation.broker_groups.retain(|broker_group| !changing.contains(&broker_group.as_str()));
    if from.is_some() && changing.is_empty() {
        // The preview of the move validates a new placement.
        validation.broker_groups.clear();
    }
    change.check(admin.call(validation, rpc::CREATE_TOPIC).await)?;
    let Some(from) = from else {
        change.requests.push(Request::CreateTopic(to.create_request(name, false)));
        return Ok(change);
    };
    let is_lite = from.types.0.message_types == [MessageType::Lite];
    let queue_count = changed(from.queue_count(), to.queue_count());
    if queue_count.is_some_and(|count| count < from.queue_count() || is_lite) {
        let from = from.queue_count();
        let to = to.queue_count();
        change
            .errors
            .push(format!("queues cannot change from {from} to {to}; set queues = {from}"));
    }
    let request = UpdateTopicRequest {
        name: name.to_owned(),
        queue_count,
        execute: false,
        settings: Some(TopicSettings {
            send_rate_max: changed(from.max_send_rate, to.max_send_rate),
            unconsumed_bytes_max: changed(from.max_size.0.0, to.max_size.0.0),
            lite_topics_max: changed(from.max_lite_topics, to.max_lite_topics),
            lite_expiration_ms: changed(from.lite_expiration.0.0, to.lite_expiration.0.0),
            deduplication_property: changed(&from.deduplicate_by, &to.deduplicate_by).cloned(),
            permission: changed(from.permission.0, to.permission.0).map(i32::from),
            ..changed(from.retention(), to.retention()).map(Retention::settings).unwrap_or_default()
        }),
    };
    // The server applies any other request at once.
    if request.settings().needs_preview() && change.errors.is_empty() {
        let preview = admin.call(request.clone(), rpc::UPDATE_TOPIC).await;
        if let Some(preview) = change.check(preview)? {
            Failure::check_complete(&preview.missing_broker_groups)?;
            change.loss = preview.impact;
        }
    }
    // The server previews the topic and the cluster's settings separately, and misses their joint effect.
    let previous = from.create_request(name, true).settings.unwrap_or_default();
    if retention::loses_protection(&previous.merged(request.settings()), &previous, limits) {
        change.loss.get_or_insert_default().loses_protection = true;
    }
    if change.differences.iter().any(|difference| difference.key != "broker_groups") {
        change.requests.push(Request::UpdateTopic(UpdateTopicRequest { execute: true, ..request }));
    }
    // The move comes last, because the queue count of a moving topic cannot change.
    if from.broker_groups != to.broker_groups {
        let request = MoveTopicRequest {
            name: name.to_owned(),
            targets: to.broker_groups.clone(),
            is_pinned: Some(true),
            ..Default::default()
        };
        if changing.is_empty() {
            let preview = admin.call(request.clone(), rpc::MOVE_TOPIC).await;
            change.moves = change.check(preview)?.unwrap_or_default().moves;
        }
        change.requests.push(Request::MoveTopic(MoveTopicRequest { execute: true, ..request }));
    }
    Ok(change)
}

async fn plan_group(
    admin: &Admin,
    name: &str,
    from: Option<&GroupDefinition>,
    to: &GroupDefinition,
) -> Result<Change, Failure> {
    let mut change = Change::new(ResourceKind::Group, name, from, to);
    change.check(admin.call(to.create_request(name, true), rpc::CREATE_GROUP).await)?;
    change.requests.push(match from {
        None => Request::CreateGroup(to.create_request(name, false)),
        Some(from) => Request::UpdateGroup(UpdateGroupRequest {
            name: name.to_owned(),
            settings: Some(GroupSettings {
                receive_rate_max: changed(from.max_receive_rate, to.max_receive_rate),
                max_attempts: changed(from.max_attempts, to.max_attempts),
                backoff: changed(&from.backoff.0, &to.backoff.0).cloned(),
                lite_subscriptions_max: changed(
                    from.max_lite_subscriptions,
                    to.max_lite_subscriptions,
                ),
                fifo: changed(from.fifo, to.fifo),
                concurrent: changed(from.concurrent, to.concurrent),
                prefetch: changed(from.prefetch, to.prefetch),
                fallback_filter: changed(&from.fallback_filter, &to.fallback_filter).cloned(),
                processing_time_max_ms: changed(
                    from.max_processing_time.0.0,
                    to.max_processing_time.0.0,
                ),
                lite_wildcard: changed(from.lite_wildcard, to.lite_wildcard),
                paused: changed(from.paused, to.paused),
                keep_locks: changed(from.keep_locks, to.keep_locks),
                broadcasts: changed(from.mode.broadcasts(), to.mode.broadcasts()),
                broadcasting_disabled: changed(!from.broadcasting, !to.broadcasting),
                ..Default::default()
            }),
        }),
    });
    Ok(change)
}

async fn plan_users(
    admin: &Admin,
    wanted: &BTreeMap<String, UserDefinition>,
) -> Result<Vec<Change>, Failure> {
    let (current, is_partial) = read_users(admin).await?;
    let mut changes = Vec::new();
    // Super users come first, because brokers require one before any other user. The caller comes
    // last, because a change can invalidate the credentials of this process.
    let mut users: Vec<_> = wanted.iter().collect();
    users.sort_by_key(|(name, user)| {
        (is_caller(name) && current.contains_key(*name), !user.is_enabled_super_user())
    });
    let mut after = current.clone();
    after.extend(wanted.clone());
    let has_super_user = is_partial || after.values().any(UserDefinition::is_enabled_super_user);
    for (name, user) in users {
        let mut change = plan_user(admin, name, current.get(name), user).await?;
        if !has_super_user {
            change.errors.push("no user would be an enabled super user; set super = true".into());
        }
        if !change.requests.is_empty() {
            changes.push(change);
        }
    }
    Ok(changes)
}

/// Returns a change without requests if the user already matches its definition.
async fn plan_user(
    admin: &Admin,
    name: &str,
    from: Option<&UserDefinition>,
    to: &UserDefinition,
) -> Result<Change, Failure> {
    let without_policies = |user: &UserDefinition| {
        let mut user = user.clone();
        user.policies.clear();
        // `plan_keys` reports the keys.
        user.keep_previous_key = false;
        user
    };
    let bare_from = from.map(without_policies);
    let bare_to = without_policies(to);
    let mut change = Change::new(ResourceKind::User, name, bare_from.as_ref(), &bare_to);
    let Some(from) = from else {
        if to.secret.is_none() {
            change.errors.push("a new user needs secret_key_file or secret_key_env".to_owned());
        }
        change.requests.push(Request::CreateUser(CreateUserRequest {
            name: name.to_owned(),
            secret: to.secret.clone(),
            is_super: to.is_super,
            disabled: to.disabled,
        }));
        change.replace_policies(&[], &to.policies);
        if !to.people.is_empty() {
            let people = Some(People { names: to.people.clone() });
            let request = UpdateUserRequest { name: name.to_owned(), people, ..Default::default() };
            change.requests.push(Request::UpdateUser(request));
        }
        return Ok(change);
    };
    change.replace_policies(&from.policies, &to.policies);
    let unchanged = UpdateUserRequest { name: name.to_owned(), ..UpdateUserRequest::default() };
    let mut request = UpdateUserRequest {
        is_super: changed(from.is_super, to.is_super),
        disabled: changed(from.disabled, to.disabled),
        people: changed(&from.people, &to.people).map(|names| People { names: names.clone() }),
        ..unchanged.clone()
    };
    plan_keys(admin, from, to, &mut request, &mut change).await?;
    if request != unchanged {
        change.requests.push(Request::UpdateUser(request));
    }
    Ok(change)
}

/// Adds the replacement, rotation or retirement of a secret key to `request` and to the diff.
async fn plan_keys(
    admin: &Admin,
    from: &UserDefinition,
    to: &UserDefinition,
    request: &mut UpdateUserRequest,
    change: &mut Change,
) -> Result<(), Failure> {
    if to.secret.is_none() && !from.keep_previous_key {
        return Ok(());
    }
    // Brokers never return a secret key, so the broker compares the two.
    let keep_previous_key = Some(to.keep_previous_key);
    let compare = UpdateUserRequest {
        name: request.name.clone(),
        secret: to.secret.clone(),
        keep_previous_key,
        validate_only: true,
        ..Default::default()
    };
    let Some(after) = change.check(admin.call(compare, rpc::UPDATE_USER).await)? else {
        return Ok(());
    };
    if after.secret_changed {
        request.secret = to.secret.clone();
        request.keep_previous_key = keep_previous_key;
        let from = Some("(old key)".into());
        let to = Some("(new key)".into());
        change.differences.push(Difference { key: "secret_key".to_owned(), from, to });
    }
    if after.has_previous_key != from.keep_previous_key {
        request.keep_previous_key = keep_previous_key;
        let from = Some(from.keep_previous_key.into());
        let to = Some(after.has_previous_key.into());
        change.differences.push(Difference { key: "keep_previous_key".to_owned(), from, to });
    }
    Ok(())
}

impl Change {
    /// Compares two definitions. A new resource differs in the keys that do not have their default.
    fn new<T: Serialize + Default>(
        kind: ResourceKind,
        name: &str,
        from: Option<&T>,
        to: &T,
    ) -> Self {
        let mut previous = settings(from.unwrap_or(&T::default()));
        let mut differences = Vec::new();
        let mut errors = Vec::new();
        for (key, value) in settings(to) {
            let Some(previous) = previous.remove(&key).filter(|previous| *previous != value) else {
                continue;
            };
            if from.is_some() && IMMUTABLE_KEYS.contains(&key.as_str()) {
                errors.push(format!(
                    "{key} cannot change from {previous} to {value}; keep it, or delete the {kind}"
                ));
            }
            differences.push(Difference { key, from: from.map(|_| previous), to: Some(value) });
        }
        let action = if from.is_some() { Action::Update } else { Action::Create };
        let name = name.to_owned();
        let requests = Vec::new();
        Self {
            kind,
            name,
            shortens_retention: false,
            exposed_topic_count: 0,
            action,
            differences,
            loss: None,
            moves: Vec::new(),
            requests,
            errors,
        }
    }

    /// Records a broker's rejection of the definition, and passes on any other error.
    fn check<T>(&mut self, result: Result<T, AdminError>) -> Result<Option<T>, AdminError> {
        match result {
            Err(AdminError::Rejected {
                code: Code::InvalidArgument | Code::FailedPrecondition,
                message,
                ..
            }) => {
                self.errors.push(message);
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    /// Adds the request that atomically replaces the user's policies, if they differ.
    fn replace_policies(&mut self, from: &[PolicyDefinition], to: &[PolicyDefinition]) {
        if from == to {
            return;
        }
        let value = |policy: &PolicyDefinition| Some(Value::String(policy.summary()));
        let removed = from.iter().filter(|policy| !to.contains(policy));
        let added = to.iter().filter(|policy| !from.contains(policy));
        let pairs =
            removed.map(|old| (value(old), None)).chain(added.map(|new| (None, value(new))));
        self.differences.extend(pairs.map(|(from, to)| Difference {
            key: "policy".into(),
            from,
            to,
        }));
        let resources: BTreeSet<_> = from.iter().map(|policy| policy.resource.clone()).collect();
        self.requests.push(Request::UpdatePolicies(UpdatePoliciesRequest {
            user: self.name.clone(),
            removed: resources.into_iter().collect(),
            added: to.iter().map(PolicyDefinition::to_wire).collect(),
        }));
    }

    fn error_lines(&self) -> impl Iterator<Item = String> {
        self.errors.iter().map(|error| format!("  {}: {error}", self.resource()))
    }

    /// Returns the kind and name of the resource, such as `topic orders`.
    pub fn resource(&self) -> String {
        format!("{} {}", self.kind, self.name)
    }

    /// Returns whether the change deletes its resource.
    pub fn is_deletion(&self) -> bool {
        self.action == Action::Delete
    }

    /// Returns whether the change can delete a resource or messages.
    pub fn is_destructive(&self) -> bool {
        self.is_deletion()
            || self.loss.is_some()
            || self.shortens_retention
            || self.exposed_topic_count > 0
    }

    /// Returns whether the change starts a move that can reorder messages.
    pub fn may_reorder(&self) -> bool {
        self.moves.iter().any(|planned| planned.may_reorder)
    }

    /// Formats the change as a diff.
    pub fn text(&self) -> String {
        let sign = match self.action {
            Action::Create => '+',
            Action::Update => '~',
            Action::Delete => '-',
        };
        let mut lines = vec![format!("{sign} {}", self.resource())];
        for Difference { key, from, to } in &self.differences {
            lines.extend(from.iter().map(|value| format!("    - {key} = {value}")));
            lines.extend(to.iter().map(|value| format!("    + {key} = {value}")));
        }
        for TopicMove { source, target, bytes, .. } in &self.moves {
            if !source.is_empty() {
                let size = text::bytes(*bytes);
                lines
                    .push(format!("    ! {size} move from {source} to {target} in the background"));
            }
        }
        lines.extend(moves::warnings(&self.moves).iter().map(|line| format!("    ! {line}")));
        if self.shortens_retention {
            lines.push("    ! older messages of all topics would expire immediately".to_owned());
        }
        if self.exposed_topic_count > 0 {
            let topics = text::plural(self.exposed_topic_count, "topic");
            lines.push(format!("    ! {}", impact::exposure_text(&topics)));
        }
        let loss = self.loss.as_ref().map(|loss| {
            let count = text::plural(loss.message_count, "message");
            let summary = match self.requests.first() {
                Some(Request::DeleteGroup(_) | Request::DeleteSubscription(_)) => {
                    "    ! its offsets would be deleted".to_owned()
                }
                Some(Request::DeleteTopic(_)) => format!("    ! {count} would be deleted"),
                _ => format!("    ! {count} would expire immediately"),
            };
            impact::text(&summary, loss, &[]) + "\n"
        });
        text::lines(lines) + &loss.unwrap_or_default()
    }

    /// Sends the requests of the change.
    pub async fn apply(&self, admin: &Admin) -> Result<(), AdminError> {
        for request in &self.requests {
            match request {
                Request::UpdateSettings(request) => {
                    admin.call(request.clone(), rpc::UPDATE_CLUSTER_SETTINGS).await?;
                }
                Request::CreateTopic(request) => {
                    admin.call(request.clone(), rpc::CREATE_TOPIC).await?;
                }
                Request::UpdateTopic(request) => {
                    admin.call(request.clone(), rpc::UPDATE_TOPIC).await?;
                }
                Request::MoveTopic(request) => {
                    admin.call(request.clone(), rpc::MOVE_TOPIC).await?;
                }
                Request::CreateGroup(request) => {
                    admin.call(request.clone(), rpc::CREATE_GROUP).await?;
                }
                Request::UpdateGroup(request) => {
                    admin.call(request.clone(), rpc::UPDATE_GROUP).await?;
                }
                Request::CreateSubscription(request) => {
                    let created = admin.call(request.clone(), rpc::CREATE_SUBSCRIPTION).await;
                    // A consumer may have subscribed since the plan was made.
                    if !matches!(
                        created,
                        Err(AdminError::Rejected { code: Code::AlreadyExists, .. })
                    ) {
                        created?;
                    }
                }
                Request::DeleteSubscription(request) => {
                    admin.call(request.clone(), rpc::DELETE_SUBSCRIPTION).await?;
                }
                Request::CreateUser(request) => {
                    admin.call(request.clone(), rpc::CREATE_USER).await?;
                }
                Request::UpdateUser(request) => {
                    admin.call(request.clone(), rpc::UPDATE_USER).await?;
                }
                Request::DeleteTopic(request) => {
                    admin.call(request.clone(), rpc::DELETE_TOPIC).await?;
                }
                Request::DeleteGroup(request) => {
                    admin.call(request.clone(), rpc::DELETE_GROUP).await?;
                }
                Request::DeleteUser(request) => {
                    admin.call(request.clone(), rpc::DELETE_USER).await?;
                }
                Request::CreateTeam(request) => {
                    admin.call(request.clone(), rpc::CREATE_TEAM).await?;
                }
                Request::UpdateTeam(request) => {
                    admin.call(request.clone(), rpc::UPDATE_TEAM).await?;
                }
                Request::DeleteTeam(request) => {
                    admin.call(request.clone(), rpc::DELETE_TEAM).await?;
                }
                Request::UpdatePolicies(request) => {
                    admin.call(request.clone(), rpc::UPDATE_POLICIES).await?;
                }
            }
        }
        Ok(())
    }
}

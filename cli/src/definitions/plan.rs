//! Compares a definitions file with a cluster. The result is a list of validated changes, each with
//! the admin requests that apply it.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_client::{Admin, AdminError};
use raftmq_proto::raftmq::{
    CreateGroupRequest, CreateTopicRequest, CreateUserRequest, GroupSettings, Impact,
    TopicSettings, UpdateGroupRequest, UpdatePoliciesRequest, UpdateTopicRequest,
    UpdateUserRequest,
};
use raftmq_proto::rpc;
use raftmq_proto::v2::MessageType;
use serde::Serialize;
use toml::Value;
use tonic::Code;

use super::file::{GroupDefinition, PolicyDefinition, TopicDefinition, UserDefinition, settings};
use super::{Definitions, read_topics_and_groups, read_users, user_stores};
use crate::commands::impact;
use crate::exit::Failure;
use crate::output;
use crate::response::ResponseJson;

/// The keys that only the creation of a topic or consumer group can set.
const IMMUTABLE_KEYS: [&str; 4] = ["type", "fifo", "start", "lite_exclusive"];

/// The creation or update of one topic, consumer group or user.
#[derive(Serialize)]
pub struct Change {
    kind: &'static str,
    name: String,
    /// The broker group to change, if the change does not reach the others by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    broker_group: Option<String>,
    action: Action,
    differences: Vec<Difference>,
    /// The server's preview of the data that the change deletes.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "serialize_loss")]
    loss: Option<Impact>,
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

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Create,
    Update,
}

/// A key whose value is added, removed or replaced.
#[derive(Serialize)]
struct Difference {
    key: String,
    from: Option<Value>,
    to: Option<Value>,
}

enum Request {
    CreateTopic(CreateTopicRequest),
    UpdateTopic(UpdateTopicRequest),
    CreateGroup(CreateGroupRequest),
    UpdateGroup(UpdateGroupRequest),
    CreateUser(CreateUserRequest),
    UpdateUser(UpdateUserRequest),
    UpdatePolicies(UpdatePoliciesRequest),
}

/// Returns the changes that make the cluster match `file`, in the order in which to apply them. It
/// changes nothing.
///
/// # Errors
/// Fails if a broker group does not respond, or with a list of all changes that cannot be applied.
pub async fn plan(admin: &Admin, file: &Definitions) -> Result<Vec<Change>, Failure> {
    let (cluster, missing) = read_topics_and_groups(admin).await?;
    Failure::check_complete(&missing)?;
    let mut changes = Vec::new();
    for (name, topic) in &file.topics {
        if cluster.topics.get(name) != Some(topic) {
            changes.push(plan_topic(admin, name, cluster.topics.get(name), topic).await?);
        }
    }
    for (name, group) in &file.groups {
        if cluster.groups.get(name) != Some(group) {
            changes.push(plan_group(admin, name, cluster.groups.get(name), group).await?);
        }
    }
    // Only super users may list users, so a file without users must not depend on it.
    if !file.users.is_empty() {
        let mut stores = Vec::new();
        for store in user_stores(admin).await? {
            stores.push((read_users(&store).await?, store));
        }
        let exists = |name: &String| stores.iter().any(|(users, _)| users.contains_key(name));
        for (current, store) in &stores {
            // Without its secret key, a user cannot be copied to a broker group that lacks it.
            let mut wanted = file.users.clone();
            wanted.retain(|name, user| {
                user.secret.is_some() || current.contains_key(name) || !exists(name)
            });
            changes.extend(plan_users(store, current, &wanted).await?);
        }
    }
    let errors: Vec<_> = changes.iter().flat_map(Change::error_lines).collect();
    if errors.is_empty() {
        return Ok(changes);
    }
    Err(Failure::usage("nothing was changed, because the file cannot be applied:").details(errors))
}

/// Returns `to` if it differs from `from`.
fn changed<T: PartialEq>(from: T, to: T) -> Option<T> {
    (from != to).then_some(to)
}

async fn plan_topic(
    admin: &Admin,
    name: &str,
    from: Option<&TopicDefinition>,
    to: &TopicDefinition,
) -> Result<Change, Failure> {
    let mut change = Change::new("topic", name, from, to);
    change.check(admin.call(to.create_request(name, true), rpc::CREATE_TOPIC).await)?;
    let Some(from) = from else {
        change.requests.push(Request::CreateTopic(to.create_request(name, false)));
        return Ok(change);
    };
    let is_lite = from.types.0.message_types == [MessageType::Lite];
    if to.queues < from.queues || is_lite && to.queues != from.queues {
        let from = from.queues;
        let to = to.queues;
        change
            .errors
            .push(format!("queues cannot change from {from} to {to}; set queues = {from}"));
    }
    let request = UpdateTopicRequest {
        name: name.to_owned(),
        queue_count: changed(from.queues, to.queues),
        execute: false,
        settings: Some(TopicSettings {
            send_rate_max: changed(from.max_send_rate, to.max_send_rate),
            retention_ms: changed(from.retention.0.0, to.retention.0.0),
            lite_topics_max: changed(from.max_lite_topics, to.max_lite_topics),
            lite_expiration_ms: changed(from.lite_expiration.0.0, to.lite_expiration.0.0),
            permission: changed(from.permission.0, to.permission.0).map(i32::from),
            ..Default::default()
        }),
    };
    // The server previews only a request that sets one of these times, and applies any other.
    let has_preview =
        request.settings().retention_ms.max(request.settings().lite_expiration_ms) > Some(0);
    if has_preview && change.errors.is_empty() {
        let preview = admin.call(request.clone(), rpc::UPDATE_TOPIC).await;
        if let Some(preview) = change.check(preview)? {
            Failure::check_complete(&preview.missing_broker_groups)?;
            change.loss = preview.impact;
        }
    }
    change.requests.push(Request::UpdateTopic(UpdateTopicRequest { execute: true, ..request }));
    Ok(change)
}

async fn plan_group(
    admin: &Admin,
    name: &str,
    from: Option<&GroupDefinition>,
    to: &GroupDefinition,
) -> Result<Change, Failure> {
    let mut change = Change::new("consumer group", name, from, to);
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
                paused: changed(from.paused, to.paused),
                keep_locks: changed(from.keep_locks, to.keep_locks),
                broadcasting_disabled: changed(!from.broadcasting, !to.broadcasting),
                ..Default::default()
            }),
        }),
    });
    Ok(change)
}

async fn plan_users(
    store: &Admin,
    current: &BTreeMap<String, UserDefinition>,
    wanted: &BTreeMap<String, UserDefinition>,
) -> Result<Vec<Change>, Failure> {
    let mut changes = Vec::new();
    // Super users come first, because brokers require one before any other user. The caller comes
    // last, because a change can invalidate the credentials of this process.
    let caller = raftmq_client::credentials().map(|credentials| credentials.access_key);
    let is_caller = |name: &String| caller.as_ref() == Some(name) && current.contains_key(name);
    let mut users: Vec<_> = wanted.iter().collect();
    users.sort_by_key(|(name, user)| (is_caller(name), !user.is_enabled_super_user()));
    let mut after = current.clone();
    after.extend(wanted.clone());
    let has_super_user = after.values().any(UserDefinition::is_enabled_super_user);
    for (name, user) in users {
        let mut change = plan_user(store, name, current.get(name), user).await?;
        change.broker_group = store.broker_group().map(str::to_owned);
        if !has_super_user {
            change.errors.push("no user would be an enabled super user; set super = true".into());
        }
        changes.extend((!change.requests.is_empty()).then_some(change));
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
        user
    };
    let bare_from = from.map(without_policies);
    let bare_to = without_policies(to);
    let mut change = Change::new("user", name, bare_from.as_ref(), &bare_to);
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
        return Ok(change);
    };
    change.replace_policies(&from.policies, &to.policies);
    let unchanged = UpdateUserRequest { name: name.to_owned(), ..UpdateUserRequest::default() };
    let mut request = UpdateUserRequest {
        is_super: changed(from.is_super, to.is_super),
        disabled: changed(from.disabled, to.disabled),
        ..unchanged.clone()
    };
    if to.secret.is_some() {
        // Brokers never return a secret key, so the broker compares the two.
        let compare = UpdateUserRequest {
            secret: to.secret.clone(),
            validate_only: true,
            ..unchanged.clone()
        };
        if admin.call(compare, rpc::UPDATE_USER).await?.secret_changed {
            request.secret = to.secret.clone();
            let from = Some("(old key)".into());
            let to = Some("(new key)".into());
            change.differences.push(Difference { key: "secret_key".to_owned(), from, to });
        }
    }
    if request != unchanged {
        change.requests.push(Request::UpdateUser(request));
    }
    Ok(change)
}

impl Change {
    /// Compares two definitions. A new resource differs in the keys that do not have their default.
    fn new<T: Serialize + Default>(
        kind: &'static str,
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
        Self { kind, name, broker_group: None, action, differences, loss: None, requests, errors }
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
        let place = self.broker_group.as_ref().map(|name| format!(" in broker group {name}"));
        format!("{} {}{}", self.kind, self.name, place.unwrap_or_default())
    }

    pub fn is_destructive(&self) -> bool {
        self.loss.is_some()
    }

    /// Formats the change as a diff.
    pub fn text(&self) -> String {
        let sign = if self.action == Action::Create { '+' } else { '~' };
        let mut lines = vec![format!("{sign} {}", self.resource())];
        for Difference { key, from, to } in &self.differences {
            lines.extend(from.iter().map(|value| format!("    - {key} = {value}")));
            lines.extend(to.iter().map(|value| format!("    + {key} = {value}")));
        }
        let loss = self.loss.as_ref().map(|loss| {
            let count = output::plural(loss.message_count, "message");
            impact::text(&format!("    ! {count} would expire immediately"), loss, &[]) + "\n"
        });
        output::lines(lines) + &loss.unwrap_or_default()
    }

    /// Sends the requests of the change.
    pub async fn apply(&self, admin: &Admin) -> Result<(), AdminError> {
        let admin = self
            .broker_group
            .as_ref()
            .map_or_else(|| admin.clone(), |name| admin.for_broker_group(name));
        for request in &self.requests {
            match request {
                Request::CreateTopic(request) => {
                    admin.call(request.clone(), rpc::CREATE_TOPIC).await?;
                }
                Request::UpdateTopic(request) => {
                    admin.call(request.clone(), rpc::UPDATE_TOPIC).await?;
                }
                Request::CreateGroup(request) => {
                    admin.call(request.clone(), rpc::CREATE_GROUP).await?;
                }
                Request::UpdateGroup(request) => {
                    admin.call(request.clone(), rpc::UPDATE_GROUP).await?;
                }
                Request::CreateUser(request) => {
                    admin.call(request.clone(), rpc::CREATE_USER).await?;
                }
                Request::UpdateUser(request) => {
                    admin.call(request.clone(), rpc::UPDATE_USER).await?;
                }
                Request::UpdatePolicies(request) => {
                    admin.call(request.clone(), rpc::UPDATE_POLICIES).await?;
                }
            }
        }
        Ok(())
    }
}

//! Creates and deletes topics and users through the broker groups that do not own the catalog.
//!
//! Each name is used once. At the end, the workload reads every name from every broker group, and the
//! `linearizable` checker compares the results with the acknowledged changes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::{join_all, try_join_all};
use raftmq_client::{Admin, AdminError};
use raftmq_history::Action;
use raftmq_proto::{raftmq as wire, rpc};
use raftmq_workload::{Context, Workload};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::fault::FIRST_BROKER_GROUP;

const PAUSE: Duration = Duration::from_millis(200);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);

/// The kind and the name of a definition.
type Item = (&'static str, String);

/// A workload that changes the catalog. The drill must make the owner unavailable for a while.
pub struct Definitions;

impl Workload for Definitions {
    fn name(&self) -> &'static str {
        "definitions"
    }

    fn topics(&self) -> Vec<String> {
        Vec::new()
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let owned = context.clone();
        tasks.spawn(context.sending.track_future(async move {
            if let Err(error) = run(&owned).await {
                owned.failures.record(format!("definitions: {error:#}"));
            }
        }));
        tasks
    }
}

async fn run(context: &Context) -> Result<()> {
    let nodes = Admin::discover(context.endpoints.clone()).nodes().await?;
    let members = nodes.iter().filter(|node| node.broker_group != FIRST_BROKER_GROUP);
    // The cluster needs one super user that is never deleted.
    execute(context, &context.admin, &("user", "root".to_owned()), "create").await?;
    let results = join_all(members.map(|node| change(context, node))).await;
    let listed = wait_for_agreement(context).await?;
    let process = context.recorder.new_process();
    for item in results.iter().flat_map(|(items, _)| items) {
        let read = context.recorder.invoke(process, action(item, "read", None), None);
        read.ok(action(item, "read", Some(listed.contains(item))), None);
    }
    let errors: Vec<&String> = results.iter().flat_map(|(_, errors)| errors).collect();
    let owner = format!("its owner, broker group {FIRST_BROKER_GROUP},");
    ensure!(
        errors.iter().any(|error| error.contains(&owner)),
        "no error names the owner: {errors:?}"
    );
    Ok(())
}

/// Makes changes through `node` until the run has stopped and a change succeeds. Returns the
/// definitions and the errors.
async fn change(context: &Context, node: &wire::DiscoveredNode) -> (Vec<Item>, Vec<String>) {
    let admin = Admin::new(vec![node.admin_address.clone()]);
    let mut items = Vec::new();
    let mut errors = Vec::new();
    let mut has_succeeded = false;
    while !(context.stop.is_cancelled() && has_succeeded) {
        let number = items.len();
        let item = (
            ["topic", "user"][number % 2],
            format!("{}-{}-{number}", node.broker_group, node.node_id),
        );
        let verbs: &[&str] = if number % 3 == 0 { &["create", "delete"] } else { &["create"] };
        for verb in verbs {
            let action = action(&item, verb, None);
            let operation =
                context.recorder.invoke(context.recorder.new_process(), action.clone(), None);
            let result = execute(context, &admin, &item, verb).await;
            has_succeeded = result.is_ok();
            match result {
                Ok(()) => operation.ok(action, None),
                Err(error) => {
                    operation.unknown(action, error.to_string());
                    errors.push(error.to_string());
                }
            }
            sleep(PAUSE).await;
        }
        items.push(item);
    }
    (items, errors)
}

fn action((kind, name): &Item, verb: &str, existed: Option<bool>) -> Action {
    Action::Admin { kind: (*kind).to_owned(), name: name.clone(), verb: verb.to_owned(), existed }
}

async fn execute(
    context: &Context,
    admin: &Admin,
    (kind, name): &Item,
    verb: &str,
) -> Result<(), AdminError> {
    let name = name.clone();
    match (*kind, verb) {
        ("topic", "create") => {
            // A broker group lists only the topics that it stores.
            let broker_groups = context.broker_groups.keys().cloned().collect();
            let request = wire::CreateTopicRequest {
                name,
                queue_count: 1,
                broker_groups,
                ..Default::default()
            };
            admin.call(request, rpc::CREATE_TOPIC).await.map(drop)
        }
        ("topic", _) => admin
            .call(wire::DeleteTopicRequest { name, execute: true }, rpc::DELETE_TOPIC)
            .await
            .map(drop),
        (_, "create") => {
            let secret = Some(wire::Secret { key: "the-secret-key-of-a-drill".to_owned() });
            admin
                .call(
                    wire::CreateUserRequest { name, secret, is_super: true, disabled: false },
                    rpc::CREATE_USER,
                )
                .await
                .map(drop)
        }
        _ => admin.call(wire::DeleteUserRequest { name }, rpc::DELETE_USER).await.map(drop),
    }
}

/// Waits until all broker groups list the same users and topics, and returns them.
async fn wait_for_agreement(context: &Context) -> Result<BTreeSet<Item>> {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    loop {
        match try_join_all(context.broker_groups.keys().map(|name| list(context, name))).await {
            Ok(mut lists) if lists.iter().all(|list| *list == lists[0]) => {
                return Ok(lists.swap_remove(0));
            }
            other => ensure!(Instant::now() < deadline, "the broker groups disagree: {other:?}"),
        }
        sleep(PAUSE).await;
    }
}

/// Lists the definitions of this workload in one broker group.
async fn list(context: &Context, broker_group: &str) -> Result<BTreeSet<Item>> {
    let admin = context.admin.for_broker_group(broker_group);
    let topics = admin.call(wire::ListTopicsRequest::default(), rpc::LIST_TOPICS).await?.topics;
    let users = admin.call(wire::ListUsersRequest::default(), rpc::LIST_USERS).await?.users;
    let topics = topics.into_iter().map(|topic| ("topic", topic.name));
    let items = topics.chain(users.into_iter().map(|user| ("user", user.name)));
    Ok(items
        .filter(|(_, name)| context.broker_groups.keys().any(|prefix| name.starts_with(prefix)))
        .collect())
}

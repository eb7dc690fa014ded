//! Adds "did you mean" to admin errors about a topic, consumer group or user that does not exist.

use raftmq_proto::names;
use raftmq_proto::raftmq::catalog_entry::Kind;
use tonic::Status;

use crate::absent;
use raftmq_core::node::Node;
use raftmq_core::request::AuthContext;

/// The maximum number of names whose edit distance is computed for one error.
const CANDIDATES_MAX: usize = 2000;

/// Replaces the advice in a `NOT_FOUND` error with a similar name that the caller may see.
///
/// The error may come from any node. The node that received the request calls this function,
/// because policies depend on the caller's address.
pub(super) async fn add(node: &Node, access: &AuthContext, error: Status) -> Status {
    let Some((kind, name)) = absent::item(&error) else { return error };
    let access = access.clone();
    let suggested = node.spawn_blocking(move |node| {
        let similar = similar_name(node, &access, kind, &name)?;
        let noun = kind.noun();
        Some(Status::not_found(format!("{noun} {name} does not exist; did you mean {similar}?")))
    });
    suggested.await.flatten().unwrap_or(error)
}

fn similar_name(node: &Node, access: &AuthContext, kind: Kind, name: &str) -> Option<String> {
    // A typing error rarely changes both ends of a name, or its length by much.
    let ends = |text: &str| {
        [text.bytes().next(), text.bytes().next_back()].map(|end| Some(end?.to_ascii_lowercase()))
    };
    let [first, last] = ends(name);
    let candidate = |other: &String| {
        let [other_first, other_last] = ends(other);
        let is_close = other.len().abs_diff(name.len()) <= 3;
        (is_close && (first == other_first || last == other_last)).then(|| other.clone())
    };
    let mut candidates: Vec<String> = match kind {
        Kind::Topic => node.state.filter_map_topics(|topic| candidate(&topic.record.name)),
        Kind::ConsumerGroup => {
            node.state.map_groups(|group| candidate(&group.name)).into_iter().flatten().collect()
        }
        Kind::User => node.acl.borrow().users().filter_map(|user| candidate(&user.name)).collect(),
        Kind::Team => node.acl.borrow().teams().filter_map(|team| candidate(&team.name)).collect(),
    };
    let visibility = node.visibility(access);
    candidates.retain(|other| match kind {
        Kind::Topic => visibility.sees_topic(other),
        Kind::ConsumerGroup => visibility.sees_group(other),
        Kind::User => visibility.sees_user(other),
        Kind::Team => visibility.sees_all_names(),
    });
    candidates.truncate(CANDIDATES_MAX);
    names::suggestion(name, candidates.iter().map(String::as_str)).map(str::to_owned)
}

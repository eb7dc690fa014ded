//! Request parsing for `SyncLiteSubscription`, with which a client subscribes to lite topics of a
//! parent topic.

use raftmq_proto::ids::QueueOffset;
use raftmq_proto::time::WallTime;
use raftmq_proto::v2;
use raftmq_proto::v2::LiteSubscriptionAction as Action;
use raftmq_proto::v2::offset_option::{OffsetType, Policy};

use raftmq_core::api_types::parse_enum;
use raftmq_core::consume::SubscribeLite;
use raftmq_core::consume::lite_topics::Start;
use raftmq_core::request::RequestError;

/// Converts the request. `topic` and `group` are the namespace-qualified names of its parent topic
/// and consumer group.
pub(super) fn from_client(
    request: v2::SyncLiteSubscriptionRequest,
    [topic, group]: [String; 2],
) -> Result<SubscribeLite, RequestError> {
    let action = parse_enum::<Action>("action", request.action)?;
    let names = request.lite_topic_set;
    let (added, removed) = match action {
        Action::PartialAdd | Action::CompleteAdd => (names, Vec::new()),
        Action::PartialRemove => (Vec::new(), names),
        Action::CompleteRemove => (Vec::new(), Vec::new()),
    };
    Ok(SubscribeLite {
        group,
        topic,
        complete: matches!(action, Action::CompleteAdd | Action::CompleteRemove),
        added,
        removed,
        start: start(request.offset_option)?,
    })
}

/// Converts the start position. Returns `None` if the option is absent or has the policy `LAST`.
/// The consumer group then resumes where it left off or, in a lite topic that is new to it, starts
/// at its configured start position.
fn start(option: Option<v2::OffsetOption>) -> Result<Option<Start>, RequestError> {
    let Some(offset_type) = option.and_then(|option| option.offset_type) else { return Ok(None) };
    let count = |number: i64| u64::try_from(number).map_err(|_| RequestError::LiteStart(number));
    Ok(Some(match offset_type {
        OffsetType::Policy(policy) => match parse_enum::<Policy>("policy", policy)? {
            Policy::Last => return Ok(None),
            Policy::Min => Start::Begin,
            Policy::Max => Start::End,
        },
        OffsetType::Offset(offset) => Start::Offset(QueueOffset(count(offset)?)),
        OffsetType::TailN(tail) => Start::Last(count(tail)?),
        OffsetType::Timestamp(time_ms) => Start::Time(WallTime(count(time_ms)?)),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(action: Action, names: &[&str]) -> SubscribeLite {
        let lite_topic_set = names.iter().map(|name| (*name).to_owned()).collect();
        let request = v2::SyncLiteSubscriptionRequest {
            action: action.into(),
            lite_topic_set,
            ..Default::default()
        };
        from_client(request, Default::default()).unwrap()
    }

    #[test]
    fn action_determines_added_and_removed_lite_topics() {
        let add = parsed(Action::PartialAdd, &["a"]);
        assert_eq!((add.complete, add.added.len(), add.removed.len()), (false, 1, 0));
        let all = parsed(Action::CompleteAdd, &[]);
        assert!(all.complete && all.added.is_empty());
        let none = parsed(Action::CompleteRemove, &["a"]);
        assert!(none.complete && none.added.is_empty());
        assert_eq!(parsed(Action::PartialRemove, &["a"]).removed, ["a"]);
    }

    #[test]
    fn offset_option_determines_the_start_position() {
        let start_for =
            |offset_type| start(Some(v2::OffsetOption { offset_type: Some(offset_type) }));
        assert_eq!(start(None), Ok(None));
        assert_eq!(start_for(OffsetType::Policy(Policy::Last.into())), Ok(None));
        assert_eq!(start_for(OffsetType::Policy(Policy::Max.into())), Ok(Some(Start::End)));
        assert_eq!(start_for(OffsetType::TailN(3)), Ok(Some(Start::Last(3))));
        assert_eq!(start_for(OffsetType::Offset(-1)), Err(RequestError::LiteStart(-1)));
    }
}

//! Deleting a topic or consumer group takes effect immediately. Its keys are removed from the state
//! store incrementally.

use raftmq_proto::ids::{GroupId, GroupTopic, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply};

use crate::replica::{Replica, commands};

const CURSOR_TABLE: u8 = 5;
const SUBSCRIPTIONS_TABLE: u8 = 14;

/// Applies one entry, and asserts that none of its commands is rejected.
fn apply(replica: &mut Replica, commands: impl IntoIterator<Item = Command>) {
    let replies = replica.apply(1, &Vec::from_iter(commands));
    assert!(!replies.iter().any(|reply| matches!(reply, CommandReply::Rejected(_))), "{replies:?}");
}

fn subscribe(group_id: u32, topic_id: u32) -> Command {
    let subscription = Some(wire::FilterExpression::default());
    Command::AddFilter(wire::AddFilter {
        group_id,
        topic_id,
        subscription,
        from_first: false,
        keeps_cursors: false,
    })
}

fn delete_topic(name: &str) -> Command {
    Command::DeleteTopic(wire::DeleteTopic { name: name.to_owned(), ..Default::default() })
}

fn delete_group(name: &str) -> Command {
    Command::DeleteGroup(wire::DeleteGroup { name: name.to_owned() })
}

#[test]
fn deletion_is_immediate_and_key_cleanup_resumes_after_restart() {
    const GROUPS: u32 = 500;
    let [running, restarted] = [false, true].map(|restarts| {
        let mut replica = Replica::new();
        apply(&mut replica, [commands::topic("t", 8), commands::topic("stays", 1)]);
        apply(&mut replica, (1..=GROUPS).map(|id| commands::group(&format!("g-{id}"), 1)));
        apply(&mut replica, (1..=GROUPS).map(|id| subscribe(id, 1)));
        apply(&mut replica, [subscribe(1, 2), subscribe(2, 2)]);
        // The name can be reused immediately.
        apply(&mut replica, [delete_topic("t"), delete_group("g-1"), commands::topic("t", 1)]);
        assert!(replica.keys(CURSOR_TABLE).len() > 2000);
        for _ in 0..5 {
            if restarts {
                replica.reload();
            }
            let remaining = replica.state.read().view(&replica.store).consumer_states();
            assert_eq!(
                remaining.iter().map(|(ids, _)| *ids).collect::<Vec<_>>(),
                [GroupTopic::new(GroupId(2), TopicId(2))]
            );
            let replies = replica.apply(1, &[subscribe(GROUPS, 1)]);
            assert_eq!(replies, [CommandReply::Rejected(ApplyError::TopicNotFound)]);
        }
        assert_eq!(replica.keys(CURSOR_TABLE).len(), 1);
        assert_eq!(replica.keys(SUBSCRIPTIONS_TABLE).len(), 1);
        replica.applied.state_hash
    });
    assert_eq!(running, restarted);
}

#[test]
fn deleted_consumer_groups_leave_no_keys_behind() {
    const TOPICS: u32 = 300;
    const GROUPS: u32 = 20;
    let mut replica = Replica::new();
    apply(&mut replica, (1..=TOPICS).map(|id| commands::topic(&format!("t-{id}"), 1)));
    for group_id in 1..=GROUPS {
        apply(&mut replica, [commands::group(&format!("g-{group_id}"), 1)]);
        apply(&mut replica, (1..=TOPICS).map(|topic_id| subscribe(group_id, topic_id)));
    }
    apply(&mut replica, (1..=GROUPS).map(|id| delete_group(&format!("g-{id}"))));
    // Each log entry removes some of the keys.
    for number in 0..90 {
        apply(&mut replica, [commands::send(vec![commands::message(&number.to_string())])]);
    }
    assert!(replica.keys(CURSOR_TABLE).is_empty());
    assert!(replica.keys(SUBSCRIPTIONS_TABLE).is_empty());
}

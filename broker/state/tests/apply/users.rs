//! User management: creation, deletion, and updates that are conditional on the user's revision.

use raftmq_proto::raftmq as wire;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply};

use crate::replica::{Replica, commands};
use crate::setup;

fn users(replica: &Replica) -> Vec<wire::UserRecord> {
    replica.state.read().view(&replica.store).users()
}

#[test]
fn user_update_requires_current_revision() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    assert_eq!(setup::apply_one(&mut replica, 10, commands::user("a", 0)), CommandReply::Done);
    let reply = setup::apply_one(&mut replica, 11, commands::user("a", 0));
    assert!(matches!(reply, CommandReply::Rejected(ApplyError::Exists(_))), "{reply:?}");
    let user = users(&replica).remove(0);
    assert_eq!(user.created_ms, 10);

    let disabled = wire::UserRecord { disabled: true, ..user.clone() };
    let change = wire::PutUser { user: Some(disabled.clone()), replaces: user.revision };
    let change = Command::PutUser(change);
    assert_eq!(setup::apply_one(&mut replica, 12, change.clone()), CommandReply::Done);
    let reply = setup::apply_one(&mut replica, 13, change);
    assert_eq!(reply, CommandReply::Rejected(ApplyError::UserChanged("a".to_owned())));
    replica.reload();
    let stored = users(&replica).remove(0);
    assert_eq!(stored, wire::UserRecord { revision: stored.revision, ..disabled });
    assert!(stored.revision > user.revision);
}

#[test]
fn deleted_user_is_removed_and_can_be_recreated() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::apply_one(&mut replica, 10, commands::user("a", 0));
    let delete = || Command::DeleteUser(wire::DeleteUser { name: "a".to_owned() });
    assert_eq!(setup::apply_one(&mut replica, 11, delete()), CommandReply::Done);
    let reply = setup::apply_one(&mut replica, 12, delete());
    assert_eq!(reply, CommandReply::Rejected(ApplyError::UserNotFound("a".to_owned())));
    replica.reload();
    assert!(users(&replica).is_empty());
    assert_eq!(setup::apply_one(&mut replica, 13, commands::user("a", 0)), CommandReply::Done);
}

#[test]
fn debug_output_redacts_secret_key() {
    assert!(!format!("{:?}", commands::user("a", 0)).contains("secret\""));
}

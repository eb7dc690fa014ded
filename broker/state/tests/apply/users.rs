//! User management: creation, deletion, and updates.

use raftmq_proto::raftmq as wire;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply};

use crate::replica::{Replica, commands};
use crate::setup;

fn users(replica: &Replica) -> Vec<wire::UserRecord> {
    replica.state.read().view(&replica.store).users()
}

#[test]
fn user_update_keeps_the_creation_time() {
    let mut replica = Replica::new();
    setup::apply_one(&mut replica, 10, commands::user("a", 1));
    setup::apply_one(&mut replica, 12, commands::user("a", 2));
    replica.reload();
    let user = users(&replica).remove(0);
    assert_eq!((user.revision, user.created_ms, user.changed_ms), (2, 10, 12));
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

//! Commands that create, update and delete users and their policies.

use std::sync::Arc;

use prost::Message;
use raftmq_proto::raftmq as wire;

use super::CommandReply;
use super::Outcome;
use super::Rejection;
use super::State;
use super::Step;
use super::keys;

impl Step<'_> {
    pub(super) fn put_user(&mut self, state: &mut State, command: wire::PutUser) -> Outcome {
        let mut user = command.user.unwrap_or_default();
        let known = state.rules.user(&user.name).map_or(0, |existing| existing.revision);
        if known != command.replaces {
            return Err(match command.replaces {
                0 => Rejection::Exists(format!("user {}", user.name)),
                _ => Rejection::UserChanged(user.name),
            });
        }
        if known == 0 {
            user.created_ms = self.time_ms;
        }
        user.revision = self.position.index;
        let record = user.encode_to_vec();
        let key = keys::user_key(&user.name);
        if !Arc::make_mut(&mut state.rules).put(user) {
            return Err(Rejection::TooManyUsers(state.rules.users().count()));
        }
        self.batch.put(&key, &record);
        Ok(CommandReply::Done)
    }

    pub(super) fn delete_user(&mut self, state: &mut State, name: String) -> Outcome {
        if !Arc::make_mut(&mut state.rules).remove(&name) {
            return Err(Rejection::UserNotFound(name));
        }
        self.batch.delete(&keys::user_key(&name));
        Ok(CommandReply::Done)
    }
}

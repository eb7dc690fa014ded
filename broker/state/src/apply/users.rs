//! Commands that create, update and delete users and their policies.

use std::sync::Arc;

use prost::Message;
use raftmq_proto::raftmq as wire;

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, keys};

impl ApplyContext<'_> {
    pub(super) fn put_user(&mut self, command: wire::PutUser) -> ApplyResult {
        let mut user = command.user.unwrap_or_default();
        user.created_ms =
            self.state.acl.user(&user.name).map_or(self.now.get(), |existing| existing.created_ms);
        user.changed_ms = self.now.get();
        let record = user.encode_to_vec();
        let key = keys::name_key(keys::table::USER, &user.name);
        if !Arc::make_mut(&mut self.state.acl).put(user) {
            return Err(ApplyError::TooManyUsers(self.state.acl.users().count()));
        }
        self.batch.put(&key, &record);
        self.bump_revision();
        Ok(CommandReply::Done)
    }

    pub(super) fn delete_user(&mut self, name: String) -> ApplyResult {
        if !Arc::make_mut(&mut self.state.acl).remove(&name) {
            return Err(ApplyError::UserNotFound(name));
        }
        self.batch.delete(&keys::name_key(keys::table::USER, &name));
        self.bump_revision();
        Ok(CommandReply::Done)
    }
}

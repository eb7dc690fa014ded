//! The identities of the console: signed sessions, and the people whom the sign-in proxy names.
//!
//! A session is a token that every node can verify. It is signed with the secret key that has signed in, with that
//! key's random salt, and with the catalog ID of the user. It therefore stays invalid even if the key or the user
//! is set up again.

use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::catalog_entry::Kind;
use raftmq_proto::signature::{Token, seal};
use raftmq_state::acl::{GROUP_PREFIX, PERSON_PREFIX};

use super::Service;
use crate::clients::key_hash;
use crate::request::AuthContext;

/// The lifetime of a session.
pub const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);
/// The number of random bits of a session ID. The other bits are the Unix time of the sign-in in milliseconds.
const RANDOM_BITS: u32 = 22;

/// Returns whether the session `id` has expired at the Unix time `now_ms`.
pub fn has_expired(id: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(id >> RANDOM_BITS) >= SESSION_TTL.as_millis() as u64
}

impl Service {
    /// Returns the token of a new session for the user and the key of `access`, unless those are gone.
    pub fn create_session(&self, access: &AuthContext) -> Option<String> {
        let name = access.user.as_deref()?;
        let random = rand::random::<u64>() >> (u64::BITS - RANDOM_BITS);
        let id = (self.node.wall_time().get() << RANDOM_BITS) | random;
        let mut signatures = self.session_signatures(name, id).into_iter();
        let (signature, _) = signatures.find(|(_, hash)| *hash == access.key_hash)?;
        Some(format!("{id:x}.{signature}.{name}"))
    }

    /// Returns the identity and the ID of the session with this token, if it is valid.
    pub fn open_session(&self, token: &str) -> Option<(AuthContext, u64)> {
        let (id, rest) = token.split_once('.')?;
        let (signature, name) = rest.split_once('.')?;
        let id = u64::from_str_radix(id, 16).ok()?;
        let mut signatures = self.session_signatures(name, id).into_iter();
        let (_, key_hash) =
            signatures.find(|(valid, _)| Token::new(valid) == Token::new(signature))?;
        let revision = self.node.revision_of_user(name)?;
        Some((
            AuthContext { user: Some(name.into()), revision, key_hash, ..Default::default() },
            id,
        ))
    }

    /// Returns the signature of a session under each key of a user, with the hash of that key.
    fn session_signatures(&self, name: &str, id: u64) -> Vec<(String, u64)> {
        let entry =
            self.node.state.read().catalog.get(Kind::User, name).cloned().unwrap_or_default();
        let is_open = |user: &&wire::UserRecord| {
            !has_expired(id, self.node.wall_time().get()) && !user.ended_sessions.contains(&id)
        };
        let Some(user) = entry.user().filter(is_open) else { return Vec::new() };
        let keys = [
            (&user.secret, user.session_salt),
            (&user.previous_secret, user.previous_session_salt),
        ];
        let sign = |(secret, salt): (&Option<wire::Secret>, u64)| {
            let key = &secret.as_ref()?.key;
            let numbers = [entry.id, salt, id].map(u64::to_le_bytes);
            Some((seal(key, &[b"session", numbers.as_flattened()]), key_hash(key)))
        };
        keys.into_iter().filter_map(sign).collect()
    }

    /// Returns the enabled users as which a person may act. Those that name the person come before those that name
    /// one of its `groups`.
    pub fn users_of_person(&self, person: &str, groups: &[&str]) -> Vec<Arc<wire::UserRecord>> {
        let rank = |user: &wire::UserRecord| {
            let named =
                |prefix| user.people.iter().filter_map(move |name| name.strip_prefix(prefix));
            let is_named = named(PERSON_PREFIX).any(|name| name == person);
            let is_member = named(GROUP_PREFIX).any(|name| groups.contains(&name));
            (!user.disabled && (is_named || is_member)).then_some(!is_named)
        };
        let acl = self.node.acl.borrow().clone();
        let mut users: Vec<_> =
            acl.principals().filter(|user| rank(user).is_some()).cloned().collect();
        users.sort_by_key(|user| rank(user));
        users
    }

    /// Records that a request of the console was rejected before it had a user.
    pub fn audit_denial(&self, access: &AuthContext, reason: &str) {
        self.node.audit_denial(access, &reason);
    }
}

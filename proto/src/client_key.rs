//! The identity of a client: its user together with the ID that it reports.

use std::ops::Deref;
use std::sync::Arc;

/// The ASCII unit separator, which no user name contains.
const SEPARATOR: char = '\x1f';

/// The key under which a broker tracks a client, its deliveries, its locks and its memory.
///
/// Clients choose their own IDs, so an ID is unique only within one user. The key dereferences to
/// its encoded form, which is stored in the log and sent between nodes: the user name, an ASCII
/// unit separator and the ID. Without access control, the encoded form is just the ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientKey(Arc<str>);

impl ClientKey {
    /// Returns the key of the client that reports `id` and is authenticated as `user`.
    pub fn new(user: Option<&str>, id: &str) -> Self {
        Self(user.map_or_else(|| id.into(), |user| format!("{user}{SEPARATOR}{id}").into()))
    }

    /// Wraps a key that a node has encoded. Never pass an ID that a client has reported.
    pub fn from_encoded(encoded: &str) -> Self {
        Self(encoded.into())
    }

    /// Returns the user of an encoded key, or `None` for an anonymous client.
    pub fn user_of(encoded: &str) -> Option<&str> {
        encoded.split_once(SEPARATOR).map(|(user, _)| user)
    }

    /// Returns the client ID of an encoded key. Responses to clients and operators contain this ID.
    pub fn id_of(encoded: &str) -> &str {
        encoded.split_once(SEPARATOR).map_or(encoded, |(_, id)| id)
    }

    /// Returns the user, or `None` for an anonymous client.
    pub fn user(&self) -> Option<&str> {
        Self::user_of(self)
    }

    /// Returns the ID that the client reports.
    pub fn id(&self) -> &str {
        Self::id_of(self)
    }
}

impl Deref for ClientKey {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_id_cannot_change_the_user() {
        let victim = ClientKey::new(Some("shop"), "c");
        assert_eq!((victim.user(), victim.id()), (Some("shop"), "c"));
        let forged = ClientKey::new(Some("stranger"), &victim);
        assert_eq!((forged.user(), forged.id()), (Some("stranger"), &*victim));
        assert_eq!(ClientKey::new(None, "c").user(), None);
    }
}

//! The users and teams against which requests are authorized.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use prost::Message;
use raftmq_proto::limits::PERSON_BYTES_MAX;
use raftmq_proto::raftmq as wire;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::teams;

/// The maximum number of users in a broker group.
const USERS_MAX: usize = 10_000;
/// The maximum total size of all user records, which every node keeps in memory.
const BYTES_MAX: usize = 16 << 20;

/// The start of an entry that names a person behind the sign-in proxy.
pub const PERSON_PREFIX: &str = "person:";
/// The start of an entry that names a group of such people.
pub const GROUP_PREFIX: &str = "group:";
/// The start of the name of the user as which people administer a team. It has no key.
const TEAM_USER_PREFIX: &str = "team:";

type Users = BTreeMap<Arc<str>, Arc<wire::UserRecord>>;

/// All users and teams. Clones share their records.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AccessControl {
    stored: Users,
    bytes: usize,
    /// The teams by their prefix.
    teams: BTreeMap<Arc<str>, Arc<wire::Team>>,
    /// The prefixes that each user administers, even if it does not exist.
    prefixes: BTreeMap<String, BTreeSet<String>>,
    /// The administrators with their `team_prefixes`, and a revision that depends on those.
    administrators: Users,
    team_users: Users,
}

/// Checks that `name` is `person:NAME` or `group:NAME`.
///
/// # Errors
/// Returns the text of the error.
pub fn validate_person(name: &str) -> Result<(), String> {
    let named = name.strip_prefix(PERSON_PREFIX).or_else(|| name.strip_prefix(GROUP_PREFIX));
    let is_valid = named.is_some_and(|named| {
        !named.is_empty() && named.trim() == named && !named.contains(char::is_control)
    });
    if is_valid && name.len() <= PERSON_BYTES_MAX {
        return Ok(());
    }
    Err(format!(
        "invalid name {name:?}: expected person:NAME or group:NAME, of at most {PERSON_BYTES_MAX} bytes"
    ))
}

impl AccessControl {
    /// Returns the user whose name (access key) is `name`, even if the user is disabled.
    pub fn user(&self, name: &str) -> Option<&Arc<wire::UserRecord>> {
        let user = self.administrators.get(name).or_else(|| self.stored.get(name));
        user.or_else(|| self.team_users.get(name))
    }

    /// Returns a user as it is stored, without what its teams add.
    pub fn stored_user(&self, name: &str) -> Option<&Arc<wire::UserRecord>> {
        self.stored.get(name)
    }

    /// Iterates over the stored users in name order, with what their teams add.
    pub fn users(&self) -> impl Iterator<Item = &Arc<wire::UserRecord>> {
        self.stored.iter().map(|(name, user)| self.administrators.get(name).unwrap_or(user))
    }

    /// Like [`Self::users`], followed by the users as which people administer teams.
    pub fn principals(&self) -> impl Iterator<Item = &Arc<wire::UserRecord>> {
        self.users().chain(self.team_users.values())
    }

    /// Returns whether an enabled super user exists, who can create users and policies.
    pub fn has_super_user(&self) -> bool {
        self.users().any(|user| user.is_super && !user.disabled)
    }

    /// Returns whether a team lists `name` as an administrator, even if no such user exists.
    pub fn is_administrator(&self, name: &str) -> bool {
        self.prefixes.contains_key(name)
    }

    /// Iterates over the teams.
    pub fn teams(&self) -> impl ExactSizeIterator<Item = &Arc<wire::Team>> {
        self.teams.values()
    }

    /// Returns the team that owns a topic, consumer group or user.
    pub fn team_of(&self, name: &str) -> Option<&Arc<wire::Team>> {
        let owned = teams::owned_name(name);
        let mut before = self.teams.range::<str, _>((Bound::Unbounded, Bound::Included(owned)));
        before.next_back().map(|(_, team)| team).filter(|team| owned.starts_with(&team.prefix))
    }

    /// Inserts or replaces a user. Returns `false` if that would exceed `USERS_MAX` or `BYTES_MAX`.
    pub fn put(&mut self, user: wire::UserRecord) -> bool {
        let previous_bytes = self.stored.get(&*user.name).map_or(0, |user| user.encoded_len());
        let bytes = self.bytes - previous_bytes + user.encoded_len();
        if bytes > BYTES_MAX || previous_bytes == 0 && self.stored.len() >= USERS_MAX {
            return false;
        }
        self.bytes = bytes;
        let name = Arc::<str>::from(user.name.as_str());
        self.stored.insert(name.clone(), Arc::new(user));
        self.derive(&name);
        true
    }

    /// Removes a user and returns whether it existed.
    pub(crate) fn remove(&mut self, name: &str) -> bool {
        let removed = self.stored.remove(name);
        self.bytes -= removed.as_ref().map_or(0, |user| user.encoded_len());
        self.derive(name);
        removed.is_some()
    }

    /// Inserts, replaces or removes the team `name`.
    pub fn set_team(&mut self, name: &str, team: Option<&wire::Team>) {
        let user_name = format!("{TEAM_USER_PREFIX}{name}");
        if let Some(user) = self.team_users.remove(&*user_name)
            // While a copy of the catalog is being replaced, another team may already have the prefix.
            && self.teams.get(&*user.team_prefixes[0]).is_some_and(|old| old.name == name)
        {
            self.remove_prefix(&user.team_prefixes[0]);
        }
        let Some(team) = team else { return };
        self.remove_prefix(&team.prefix);
        self.teams.insert(team.prefix.as_str().into(), Arc::new(team.clone()));
        let (people, users): (Vec<_>, Vec<_>) =
            team.administrators.iter().cloned().partition(|name| name.contains(':'));
        for user in users {
            self.prefixes.entry(user.clone()).or_default().insert(team.prefix.clone());
            self.derive(&user);
        }
        let team_prefixes = vec![team.prefix.clone()];
        let user =
            wire::UserRecord { name: user_name, people, team_prefixes, ..Default::default() };
        self.team_users.insert(user.name.as_str().into(), revised(user));
    }

    fn remove_prefix(&mut self, prefix: &str) {
        let Some(team) = self.teams.remove(prefix) else { return };
        for user in &team.administrators {
            let Some(prefixes) = self.prefixes.get_mut(user) else { continue };
            prefixes.remove(prefix);
            if prefixes.is_empty() {
                self.prefixes.remove(user);
            }
            self.derive(user);
        }
    }

    /// Updates the entry of a user in `administrators`.
    fn derive(&mut self, name: &str) {
        self.administrators.remove(name);
        if let Some((user, prefixes)) = self.stored.get(name).zip(self.prefixes.get(name)) {
            let team_prefixes = prefixes.iter().cloned().collect();
            let user = wire::UserRecord { team_prefixes, ..wire::UserRecord::clone(user) };
            self.administrators.insert(name.into(), revised(user));
        }
    }
}

/// Changes the revision of a user with `team_prefixes`, so that nodes notice if they disagree about a team.
fn revised(user: wire::UserRecord) -> Arc<wire::UserRecord> {
    let text = [user.team_prefixes.join("\n"), user.people.join("\n")].join("\0");
    let revision = xxh3_64_with_seed(text.as_bytes(), user.revision).max(1);
    Arc::new(wire::UserRecord { revision, ..user })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_size_of_users_is_limited() {
        let user = |name: &str, bytes| wire::UserRecord {
            name: name.to_owned(),
            people: vec!["x".repeat(bytes)],
            ..Default::default()
        };
        let mut acl = AccessControl::default();
        assert!(acl.put(user("a", BYTES_MAX / 2)) && acl.put(user("a", BYTES_MAX / 2)));
        assert!(!acl.put(user("b", BYTES_MAX / 2)) && acl.put(user("b", 1)));
        assert!(acl.remove("a") && !acl.remove("a") && acl.put(user("b", BYTES_MAX / 2)));
        assert!(acl.remove("b"));
        assert_eq!(acl, AccessControl::default());
    }

    #[test]
    fn team_changes_the_revision_of_its_administrators_and_leaves_nothing_behind() {
        let mut acl = AccessControl::default();
        acl.put(wire::UserRecord { name: "ann".to_owned(), revision: 7, ..Default::default() });
        let before = acl.clone();
        let team = wire::Team {
            name: "shop".to_owned(),
            prefix: "shop-".to_owned(),
            administrators: vec!["ann".to_owned(), "group:shop".to_owned()],
            ..Default::default()
        };
        acl.set_team("shop", Some(&team));
        let ann = acl.user("ann").unwrap();
        assert!(ann.revision != 7 && ann.team_prefixes == ["shop-"]);
        assert_eq!(acl.user("team:shop").unwrap().people, ["group:shop"]);
        let names = ["shop-a", "%DLQ%shop-a", "%RETRY%%QUEUE%shop-a", "shop", "shoq-a"];
        assert_eq!(names.map(|name| acl.team_of(name).is_some()), [true, true, true, false, false]);
        acl.set_team("shop", None);
        assert_eq!(acl, before);
    }
}

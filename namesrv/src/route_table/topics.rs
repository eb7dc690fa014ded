//! The topics of each broker group, and the index from a topic's name to its broker groups.
//!
//! The placements of a topic usually register equal entries, which then share one allocation.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use raftmq_proto::raftmq::RouteTopic;

/// The topics of a group by name, including incomplete deletions. They are copied on write, so they
/// can be listed without holding the table lock. Only [`TopicIndex`] changes them.
#[derive(Clone, Debug, Default)]
pub(super) struct Topics {
    all: BTreeMap<Arc<str>, Arc<RouteTopic>>,
}

impl Topics {
    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.all.contains_key(name)
    }

    pub(super) fn existing(&self) -> impl Iterator<Item = &RouteTopic> {
        self.all.values().map(|topic| &**topic).filter(|topic| !topic.is_deleted)
    }
}

/// The entry that one broker group has registered for a topic.
#[derive(Debug)]
pub(super) struct Listing {
    pub(super) group: Arc<str>,
    pub(super) topic: Arc<RouteTopic>,
}

/// The listings of each topic in all stored routes, including the expired ones.
#[derive(Debug, Default)]
pub(super) struct TopicIndex {
    by_name: HashMap<Arc<str>, Vec<Listing>>,
}

impl TopicIndex {
    /// Returns the listings of a topic, in the order in which the groups first registered it.
    pub(super) fn get(&self, name: &str) -> &[Listing] {
        self.by_name.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Replaces `topics`, which belong to `group`, with `all`.
    pub(super) fn replace(
        &mut self,
        group: &str,
        topics: &mut Arc<Topics>,
        all: &BTreeMap<String, RouteTopic>,
    ) {
        // A new leader usually registers the topics of its predecessor.
        if topics.all.values().map(|topic| &**topic).eq(all.values()) {
            return;
        }
        let names = topics.all.keys().map(|name| &**name);
        let removed: Vec<String> =
            names.filter(|name| !all.contains_key(*name)).map(str::to_owned).collect();
        self.update(group, topics, &removed, all);
    }

    /// Applies changes to `topics`, which belong to `group`.
    pub(super) fn update(
        &mut self,
        group: &str,
        topics: &mut Arc<Topics>,
        removed: &[String],
        changed: &BTreeMap<String, RouteTopic>,
    ) {
        for name in removed {
            Arc::make_mut(topics).all.remove(name.as_str());
            self.remove(group, name);
        }
        let group = Arc::<str>::from(group);
        for topic in changed.values() {
            let (name, shared) = self.insert(&group, topic);
            Arc::make_mut(topics).all.insert(name, shared);
        }
    }

    /// Removes the listings of a route that the table no longer stores.
    pub(super) fn remove_all(&mut self, group: &str, topics: &Topics) {
        for name in topics.all.keys() {
            self.remove(group, name);
        }
    }

    /// Adds or replaces a listing, and returns the shared copies of the name and of the entry.
    fn insert(&mut self, group: &Arc<str>, topic: &RouteTopic) -> (Arc<str>, Arc<RouteTopic>) {
        let entry = self.by_name.entry(Arc::from(topic.name.as_str()));
        let name = Arc::clone(entry.key());
        let listings = entry.or_insert_with(|| Vec::with_capacity(1));
        let shared = match listings.iter().find(|listing| *listing.topic == *topic) {
            Some(equal) => Arc::clone(&equal.topic),
            None => Arc::new(topic.clone()),
        };
        match listings.iter().position(|listing| listing.group == *group) {
            Some(position) => listings[position].topic = Arc::clone(&shared),
            None => listings.push(Listing { group: Arc::clone(group), topic: Arc::clone(&shared) }),
        }
        (name, shared)
    }

    fn remove(&mut self, group: &str, name: &str) {
        let Some(listings) = self.by_name.get_mut(name) else { return };
        listings.retain(|listing| &*listing.group != group);
        if listings.is_empty() {
            self.by_name.remove(name);
        } else {
            // All groups list a topic while it is being deleted, and few do if it is created again.
            listings.shrink_to(2 * listings.len());
        }
    }
}

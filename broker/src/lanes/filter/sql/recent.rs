//! The trees of the long conditions that were used last.
//!
//! A tree takes up to 25 times the bytes of its text, and each pull or receive brings the text again. So requests and
//! subscriptions keep only the text, and a tree that is no longer here is parsed again when a message is to be filtered.

use std::sync::Arc;
use std::sync::LazyLock;

use lru::LruCache;
use raftmq_env::sync::Mutex;

use super::ast::Node;

/// Bytes of the texts whose trees a process keeps: 128 of the longest.
const TEXT_BYTES_MAX: usize = 2 << 20;

/// The trees by their text, and the bytes of these texts.
type Trees = (LruCache<Box<str>, Arc<Node>>, usize);

static TREES: LazyLock<Mutex<Trees>> = LazyLock::new(|| Mutex::new((LruCache::unbounded(), 0)));

/// The tree of `source`, which `parse` makes if it is not here.
pub(super) fn tree<E>(
    source: &str,
    parse: impl FnOnce() -> Result<Arc<Node>, E>,
) -> Result<Arc<Node>, E> {
    if let Some(tree) = TREES.lock().0.get(source) {
        return Ok(tree.clone());
    }
    // Dropped after the lock.
    let (tree, mut oldest) = (parse()?, Vec::new());
    let (trees, bytes) = &mut *TREES.lock();
    if trees.put(source.into(), tree.clone()).is_none() {
        *bytes += source.len();
    }
    while *bytes > TEXT_BYTES_MAX
        && let Some((text, tree)) = trees.pop_lru()
    {
        *bytes -= text.len();
        oldest.push(tree);
    }
    Ok(tree)
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;

    use super::super::Expression;
    use super::super::Seen;
    use super::*;

    #[test]
    fn long_conditions_take_bounded_memory_and_still_match() {
        let text = |number: usize| format!("a = {number} OR b = '{}'", "x".repeat(16_000));
        let all = Vec::from_iter((0..200).map(|number| Expression::parse(&text(number)).unwrap()));
        assert!(all.iter().all(|it| it.root.is_none()));
        assert!(TREES.lock().1 <= TEXT_BYTES_MAX);
        assert!(!TREES.lock().0.contains(all[0].source()));
        let properties = [("a".to_owned(), "0".to_owned())].into();
        let message = wire::Message { properties, ..Default::default() };
        let seen = Seen { message: &message, is_dead_letter: false };
        assert!(all[0].matches(&seen) && !all[1].matches(&seen));
    }
}

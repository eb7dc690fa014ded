//! Per-node values for the simulation, in which all nodes share one OS process.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Process;

/// A value that exists once per node, and starts afresh whenever the node restarts.
#[derive(Debug)]
pub struct PerNode<T> {
    /// The argument of `new`, which only the production version of this type uses. Here, every node
    /// starts with `T::default()`.
    _initial: T,
    /// The values by node id and incarnation (the number of earlier starts of the node).
    values: Mutex<BTreeMap<(u64, u64), Arc<T>>>,
}

impl<T: Default> PerNode<T> {
    /// Creates the wrapper. `value` must equal `T::default()`.
    pub const fn new(value: T) -> Self {
        Self { _initial: value, values: Mutex::new(BTreeMap::new()) }
    }

    /// Calls `f` with the current node's value.
    pub fn with<R>(&self, f: impl FnOnce(&T) -> R) -> R {
        let process = Process::current();
        let key = (process.node_id(), process.incarnation());
        let value = self.values.lock().entry(key).or_default().clone();
        f(&value)
    }
}

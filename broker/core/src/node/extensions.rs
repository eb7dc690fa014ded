//! Node-local state that other crates own.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;

use raftmq_env::sync::Mutex;

/// Holds at most one value of each type.
#[derive(Default)]
pub(crate) struct Extensions(Mutex<BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>>);

impl Extensions {
    pub(super) fn get<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut values = self.0.lock();
        let value = values.entry(TypeId::of::<T>()).or_insert_with(|| Arc::new(T::default()));
        value.clone().downcast().unwrap_or_else(|_| unreachable!("the key is the value's type"))
    }
}

//! Lets SQL refer to objects in memory by number, as in `WHERE _maniac_among(id, 7)`.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use dashmap::DashMap;

/// The registered objects of one database instance. Only the session that was given a number may
/// reuse it.
#[derive(Default)]
pub struct HandleRegistry {
    last: AtomicI64,
    entries: DashMap<i64, Arc<dyn Any + Send + Sync>>,
}

impl HandleRegistry {
    /// Returns the registered object, if it exists and has type `T`.
    pub fn get<T: Any + Send + Sync>(&self, number: i64) -> Option<Arc<T>> {
        self.entries.get(&number)?.clone().downcast().ok()
    }
}

/// A number by which SQL refers to an object in memory. The object stays registered until the
/// handle is dropped.
pub struct Handle {
    /// The number by which SQL refers to the object.
    pub number: i64,
    handles: Arc<HandleRegistry>,
}

impl Handle {
    /// Registers an object under a new number.
    pub(crate) fn new(handles: &Arc<HandleRegistry>, value: Arc<dyn Any + Send + Sync>) -> Handle {
        Handle::reusing(handles, &mut Vec::new(), value)
    }

    /// Takes the first of `numbers` that is not in use, and adds a new one if there is none.
    pub(super) fn reusing(
        handles: &Arc<HandleRegistry>,
        numbers: &mut Vec<i64>,
        value: Arc<dyn Any + Send + Sync>,
    ) -> Handle {
        // Only the caller uses `numbers`, so no other thread can take a free one meanwhile.
        let unused = numbers
            .iter()
            .copied()
            .find(|number| !handles.entries.contains_key(number));
        let number = match unused {
            Some(number) => number,
            None => {
                // `fetch_add` returns the previous value, so the first number is 1.
                let new = handles.last.fetch_add(1, Ordering::Relaxed) + 1;
                numbers.push(new);
                new
            }
        };
        handles.entries.insert(number, value);
        Handle {
            number,
            handles: handles.clone(),
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.handles.entries.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handle_is_valid_in_its_registry_until_dropped() {
        let here = Arc::new(HandleRegistry::default());
        let elsewhere = Arc::new(HandleRegistry::default());
        let handle = Handle::new(&here, Arc::new(7_i32));
        let other = Handle::new(&elsewhere, Arc::new("seven"));

        // A number resolves only in its own registry, and only with its own type.
        assert_eq!(here.get::<i32>(handle.number).as_deref(), Some(&7));
        assert!(here.get::<&str>(handle.number).is_none());
        assert_eq!(
            elsewhere.get::<&str>(other.number).as_deref(),
            Some(&"seven")
        );
        assert!(elsewhere.get::<i32>(handle.number).is_none());

        // A dropped handle's number no longer resolves, and the next handle gets another one.
        let number = handle.number;
        drop(handle);
        assert!(here.get::<i32>(number).is_none());
        assert_ne!(Handle::new(&here, Arc::new(8_i32)).number, number);
    }

    #[test]
    fn numbers_are_reused_only_by_their_owner() {
        let handles = Arc::new(HandleRegistry::default());
        let mut numbers = Vec::new();
        let mut register = |value: i32| Handle::reusing(&handles, &mut numbers, Arc::new(value));
        let first = register(1);
        let second = register(2);
        let number = first.number;
        assert_ne!(number, second.number);

        drop(first);
        assert_ne!(Handle::new(&handles, Arc::new(0)).number, number);
        let third = register(3);

        assert_eq!(third.number, number);
        assert_eq!(handles.get::<i32>(number).as_deref(), Some(&3));
        assert_eq!(handles.get::<i32>(second.number).as_deref(), Some(&2));
    }
}

//! The two types for statics that a forked child can use. See
//! docs/design/code.md#threads-and-forks.
//!
//! A child has only the thread that forked. Locks that other threads held stay locked there, and
//! the data behind them may be half changed. A child therefore never uses a lock of its parent.

use std::marker::PhantomData;
use std::ops::Deref;
use std::ptr::null_mut;
use std::sync::atomic::AtomicPtr;
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::sync::{Mutex, PoisonError};

use super::fork::{count_forks, forks};

/// A static that each process initializes for itself at first use. Values are never dropped,
/// because that of a parent may own threads that the child does not have.
pub struct ProcessLocal<T> {
    current: AtomicPtr<Instance<T>>,
    init: fn() -> T,
    owns: PhantomData<T>,
}

struct Instance<T> {
    forks: u64,
    value: T,
}

impl<T> ProcessLocal<T> {
    /// Several threads may call `init` at once. All get the same one of the results.
    pub const fn new(init: fn() -> T) -> Self {
        ProcessLocal {
            current: AtomicPtr::new(null_mut()),
            init,
            owns: PhantomData,
        }
    }
}

impl<T: Send> Deref for ProcessLocal<T> {
    type Target = T;

    fn deref(&self) -> &T {
        loop {
            let seen = self.current.load(Acquire);
            // SAFETY: a published instance is never freed.
            let instance = unsafe { seen.as_ref() };
            if let Some(instance) = instance
                && instance.forks == forks()
            {
                return &instance.value;
            }

            // There is no instance, or it is the parent's. Publish a new one, unless another thread
            // does so first.
            count_forks();
            let new = Box::into_raw(Box::new(Instance {
                forks: forks(),
                value: (self.init)(),
            }));
            if self
                .current
                .compare_exchange(seen, new, AcqRel, Acquire)
                .is_err()
            {
                // SAFETY: the box was not published.
                drop(unsafe { Box::from_raw(new) });
            }
        }
    }
}

/// A static setting that a forked child inherits. It must be plain data, without locks or threads.
/// An update replaces the value in one step, so a child never sees a part of it.
pub struct ProcessSetting<T> {
    /// Null stands for the default value.
    value: AtomicPtr<T>,
    lock: ProcessLocal<Mutex<()>>,
}

impl<T: Clone + Default + Send> ProcessSetting<T> {
    /// Returns a setting with the default value.
    pub const fn unset() -> Self {
        ProcessSetting {
            value: AtomicPtr::new(null_mut()),
            lock: ProcessLocal::new(Mutex::default),
        }
    }

    /// Returns a copy of the value.
    pub fn get(&self) -> T {
        self.with_copy(|value| value)
    }

    /// Changes the value.
    pub fn update(&self, change: impl FnOnce(&mut T)) {
        self.with_copy(|mut value| {
            change(&mut value);
            let old = self.value.swap(Box::into_raw(Box::new(value)), AcqRel);
            if !old.is_null() {
                // SAFETY: the box is no longer published, and the lock excludes its readers.
                drop(unsafe { Box::from_raw(old) });
            }
        });
    }

    /// Runs `call` under the lock.
    fn with_copy<R>(&self, call: impl FnOnce(T) -> R) -> R {
        let _guard = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        // SAFETY: the value is freed only under the lock.
        let current = unsafe { self.value.load(Acquire).as_ref() };
        call(current.cloned().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_that_is_forked_under_the_locks_has_new_state_and_the_old_setting() {
        static STATE: ProcessLocal<Mutex<u32>> = ProcessLocal::new(Mutex::default);
        static SETTING: ProcessSetting<u32> = ProcessSetting::unset();
        let mut state = STATE.lock().unwrap();
        let mut status = -1;
        *state = 7;
        SETTING.update(|value| *value = 1);

        // The fork happens while both locks are held. The child reports through its exit status.
        SETTING.update(|value| {
            *value = 2;
            // SAFETY: the child uses only these statics and the allocator, and does not return.
            unsafe {
                let child = libc::fork();
                if child == 0 {
                    libc::alarm(60);
                    libc::_exit(((*STATE.lock().unwrap(), SETTING.get()) != (0, 1)).into());
                }
                libc::waitpid(child, &mut status, 0);
            }
        });

        assert_eq!(status, 0);
        assert_eq!(*state, 7);
        assert_eq!(SETTING.get(), 2);
    }
}

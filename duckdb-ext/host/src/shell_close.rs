//! Reports that the shell of DuckDB 2.0 is closing its connection, while statements still work.
//!
//! That shell has [`Fault::ShellFreesItsState`], and the C API has no callback for a connection's
//! end. A connection's context is owned by a C++ `shared_ptr`, whose control block destroys it
//! through a virtual function. This module gives the control block of the shell's context a copy of
//! its table of virtual functions, in which that function is [`dispose`].
//!
//! As in [`crate::internals`], no layout is assumed. The first context that is changed is one of
//! the extension's own, and another is changed only if its control block had the same table.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use maniac_disk::os;
use parking_lot::Mutex;

use super::faults::Fault;
use super::internals::{Caller, WORD, pointer_at};
use super::session::Session;

/// A table begins with an offset and the type's description, and objects point after those.
const HEADER_WORDS: usize = 2;
/// The functions are two destructors, `_M_dispose`, `_M_destroy` and `_M_get_deleter`.
const FUNCTIONS: usize = 5;
const DISPOSE: usize = HEADER_WORDS + 2;

type Callback = Box<dyn FnOnce() + Send>;

/// The table of virtual functions of a context's control block, and our copy of it.
struct Tables {
    original_address: usize,
    original_dispose: usize,
    copy: [usize; HEADER_WORDS + FUNCTIONS],
}

static TABLES: OnceLock<Tables> = OnceLock::new();
/// True once closing a connection of our own has called [`dispose`].
static IS_CONFIRMED: AtomicBool = AtomicBool::new(false);
/// The callback of an instance that the shell has not called yet.
static WAITING: Mutex<Option<Callback>> = Mutex::new(None);
/// The callback that the end of the changed context runs. The shell has one connection at a time.
static ARMED: Mutex<Option<Callback>> = Mutex::new(None);

/// Has `callback` run when the shell closes its connection, if that has called one of the
/// extension's table functions by then. Does nothing in another host.
pub fn on_shell_close(callback: impl FnOnce() + Send + 'static) {
    if IS_CONFIRMED.load(Ordering::SeqCst) {
        *WAITING.lock() = Some(Box::new(callback));
    }
}

/// Tries the mechanism on a connection that `connect` opens for it, if the host needs it.
pub(crate) fn confirm(connect: impl FnOnce() -> Option<Session>) {
    if !Fault::ShellFreesItsState.is_present() || IS_CONFIRMED.load(Ordering::SeqCst) {
        return;
    }
    let Some(session) = connect() else {
        return;
    };
    let api = session.value("SELECT system.main.current_setting('duckdb_api')::VARCHAR");
    if !matches!(api, Ok(Some(api)) if api == "cli") {
        return;
    }

    // A connection begins with the shared pointer to its context.
    let Some(block) = pointer_at(session.raw() as usize).and_then(control_block) else {
        return;
    };
    let Some(tables) = Tables::copy_from(block) else {
        return;
    };
    TABLES.get_or_init(|| tables);
    let confirmation = Box::new(|| IS_CONFIRMED.store(true, Ordering::SeqCst));
    // SAFETY: the session keeps its context alive.
    unsafe { arm(block, confirmation) };
    drop(session);
}

/// Watches the connection of the first call on the main thread, which is the shell's. The
/// extension's own statements run on that thread only within such a call.
///
/// # Safety
/// The caller's statement is being bound.
pub(crate) unsafe fn watch(caller: Caller) {
    if !IS_CONFIRMED.load(Ordering::Relaxed) || !os::is_main_thread() {
        return;
    }
    let Some(callback) = WAITING.lock().take() else {
        return;
    };
    if let Some(block) = control_block(caller.address()) {
        // SAFETY: the statement keeps its context alive.
        unsafe { arm(block, callback) };
    }
}

/// Returns the address of a context's control block. A context begins with a weak pointer to
/// itself, and directly follows that block, which has a table and two 32-bit counts.
fn control_block(context: usize) -> Option<usize> {
    let block = pointer_at(context.wrapping_add(WORD))?;
    let is_confirmed = pointer_at(context)? == context && block.wrapping_add(2 * WORD) == context;
    is_confirmed.then_some(block)
}

impl Tables {
    fn copy_from(block: usize) -> Option<Tables> {
        let original_address = pointer_at(block)?;
        let start = original_address.checked_sub(HEADER_WORDS * WORD)?;
        let mut copy = [0; HEADER_WORDS + FUNCTIONS];
        for (index, word) in copy.iter_mut().enumerate() {
            *word = pointer_at(start + index * WORD)?;
        }
        let original_dispose = std::mem::replace(&mut copy[DISPOSE], dispose as *const () as usize);
        Some(Tables {
            original_address,
            original_dispose,
            copy,
        })
    }
}

/// Makes the end of a context run `callback`, unless its control block has an unknown table.
///
/// # Safety
/// `block` is the control block of a context that stays alive during the call.
unsafe fn arm(block: usize, callback: Callback) {
    let Some(tables) = TABLES.get() else {
        return;
    };
    // SAFETY: the block is allocated, and begins with the aligned pointer to its table.
    let table = unsafe { AtomicUsize::from_ptr(block as *mut usize) };
    if table.load(Ordering::SeqCst) == tables.original_address {
        *ARMED.lock() = Some(callback);
        table.store(
            tables.copy[HEADER_WORDS..].as_ptr() as usize,
            Ordering::SeqCst,
        );
    }
}

/// Runs the callback, and then destroys the context as DuckDB would have.
unsafe extern "C" fn dispose(block: *mut c_void) {
    let callback = ARMED.lock().take();
    if let Some(callback) = callback {
        // A panic must not unwind into DuckDB.
        let _ = catch_unwind(AssertUnwindSafe(callback));
    }
    if let Some(tables) = TABLES.get() {
        // SAFETY: this is the function that the copied table had in the place of this one.
        unsafe {
            let original: unsafe extern "C" fn(*mut c_void) =
                std::mem::transmute(tables.original_dispose);
            original(block);
        }
    }
}

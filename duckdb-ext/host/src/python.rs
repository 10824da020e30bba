//! Stops the extension's threads before Python finalizes its interpreter.
//!
//! During finalization, Python terminates any thread that requests the GIL. DuckDB's Python module
//! can request it during a DuckLake commit, which would abort the process. Callbacks of Python's
//! `atexit` module run earlier, so one of them stops the threads.
//!
//! Python's symbols are looked up at run time; the extension does not link it.

#![allow(unsafe_code)]

use std::ffi::{c_char, c_int, c_void};
use std::mem;
use std::ptr;
use std::sync::Once;

use maniac_disk::os::find_symbol;

use super::exit;

/// A `PyObject *`.
type Object = *mut c_void;
type Callback = unsafe extern "C" fn(Object, Object) -> Object;

/// `PyMethodDef`, as all versions of Python 3 have it.
#[repr(C)]
struct MethodDef {
    name: *const c_char,
    method: Callback,
    flags: c_int,
    doc: *const c_char,
}

// SAFETY: the pointers are to constants.
unsafe impl Sync for MethodDef {}

const METH_NOARGS: c_int = 4;

static METHOD: MethodDef = MethodDef {
    name: c"maniac_stop".as_ptr(),
    method: at_end,
    flags: METH_NOARGS,
    doc: ptr::null(),
};

/// Registers the callback once, if the process embeds Python. On failure, the exit hooks still
/// apply.
pub(crate) fn watch() {
    static ONCE: Once = Once::new();
    // SAFETY: the functions have the signatures of Python's stable ABI; `Ensure` may be called with
    // or without the GIL, and is paired with `Release`. Owned references are released.
    ONCE.call_once(|| unsafe {
        if register().is_none() {
            tracing::debug!("no Python exit callback was registered");
        }
    });
}

/// Registers `at_end` with Python's `atexit`. Returns `None` if the process has no running Python.
///
/// # Safety
/// The process's Python, if there is one, has the stable ABI of Python 3.9 or later.
unsafe fn register() -> Option<()> {
    // SAFETY: each symbol is cast to the signature that Python documents for it.
    unsafe {
        let is_initialized: unsafe extern "C" fn() -> c_int =
            mem::transmute(find_symbol(c"Py_IsInitialized")?);
        if is_initialized() == 0 {
            return None;
        }
        let ensure: unsafe extern "C" fn() -> c_int =
            mem::transmute(find_symbol(c"PyGILState_Ensure")?);
        let release: unsafe extern "C" fn(c_int) =
            mem::transmute(find_symbol(c"PyGILState_Release")?);
        let new_function: unsafe extern "C" fn(*const MethodDef, Object, Object) -> Object =
            mem::transmute(find_symbol(c"PyCFunction_NewEx")?);
        let import: unsafe extern "C" fn(*const c_char) -> Object =
            mem::transmute(find_symbol(c"PyImport_ImportModule")?);
        let attribute: unsafe extern "C" fn(Object, *const c_char) -> Object =
            mem::transmute(find_symbol(c"PyObject_GetAttrString")?);
        let call: unsafe extern "C" fn(Object, Object) -> Object =
            mem::transmute(find_symbol(c"PyObject_CallOneArg")?);
        let decref: unsafe extern "C" fn(Object) = mem::transmute(find_symbol(c"Py_DecRef")?);
        let clear_error: unsafe extern "C" fn() = mem::transmute(find_symbol(c"PyErr_Clear")?);

        // This is `atexit.register(maniac_stop)`.
        let lock = ensure();
        let module = import(c"atexit".as_ptr());
        if !module.is_null() {
            let add = attribute(module, c"register".as_ptr());
            let function = new_function(&raw const METHOD, ptr::null_mut(), ptr::null_mut());
            if !add.is_null() && !function.is_null() {
                decref(call(add, function));
            }
            decref(function);
            decref(add);
            decref(module);
        }
        // A failed call above must not leave an exception pending in the application.
        clear_error();
        release(lock);
        Some(())
    }
}

/// Python calls this with the GIL held. The GIL is released during the wait, because running
/// statements may need it.
unsafe extern "C" fn at_end(_: Object, _: Object) -> Object {
    // SAFETY: as in `register`; the thread state that `save` returns is restored before Python
    // continues. The null return, which sets no Python error, is unreachable: a process that calls
    // this has these symbols.
    unsafe {
        let (Some(save), Some(restore), Some(build)) = (
            find_symbol(c"PyEval_SaveThread"),
            find_symbol(c"PyEval_RestoreThread"),
            find_symbol(c"PyBool_FromLong"),
        ) else {
            return ptr::null_mut();
        };
        let save: unsafe extern "C" fn() -> *mut c_void = mem::transmute(save);
        let restore: unsafe extern "C" fn(*mut c_void) = mem::transmute(restore);
        let build: unsafe extern "C" fn(std::ffi::c_long) -> Object = mem::transmute(build);
        let state = save();
        // This waits for the extension's running calls into DuckDB, and refuses new ones.
        exit::end();
        // `LOAD` may have run on another thread than this one, which will exit.
        exit::watch();
        restore(state);
        // A callback must return an object, for which `True` serves.
        build(1)
    }
}

//! The exported C functions. Each catches panics and stores its error message per thread.

#![allow(unsafe_code)]
#![allow(non_camel_case_types)]

use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::time::Duration;

use maniac_base::{Kind, Version};
use maniac_disk::os::path_from_bytes;
use maniac_history::unreadable_reason;
use maniac_store::Entry;

use crate::consumer::{Consumer as Inner, ConsumerError};

/// The result of a call.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum maniac_status {
    MANIAC_OK = 0,
    /// The transaction has no further change, or the branch has no further transaction yet.
    MANIAC_DONE = 1,
    /// The timeout expired.
    MANIAC_TIMEOUT = 2,
    /// An argument is invalid.
    MANIAC_MISUSE = 3,
    /// No such store, branch or version.
    MANIAC_NOT_FOUND = 4,
    /// An I/O error occurred. A retry may succeed.
    MANIAC_IO = 5,
    /// The store is corrupt. A retry will not succeed.
    MANIAC_CORRUPT = 6,
    /// A defect of this library.
    MANIAC_INTERNAL = 7,
    /// Another version of Maniac wrote the store or has it open; use that one.
    MANIAC_NEWER_FORMAT = 8,
    /// The call conflicted with another client and should be retried.
    MANIAC_RETRY = 9,
}

/// The kind of a row change.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum maniac_op {
    /// The changes of this table cannot be decoded, for example because `PRAGMA writable_schema`
    /// left its definition malformed. `new_values` holds the reason, and `key` is NULL. The
    /// transaction that makes the table readable again contains all changes in between.
    MANIAC_UNREADABLE = 0,
    MANIAC_DELETE = 9,
    MANIAC_INSERT = 18,
    MANIAC_UPDATE = 23,
}

/// One committed transaction.
#[repr(C)]
pub(crate) struct maniac_transaction {
    pub version: u64,
    /// Milliseconds since 1970-01-01 UTC.
    pub time_ms: i64,
    /// All changed rows, in the changeset format that sqlite3changeset_apply accepts.
    pub changeset: *const u8,
    pub changeset_len: usize,
    /// The changed rows of sqlite_schema in the same format. The length is 0 if there are none.
    pub schema: *const u8,
    pub schema_len: usize,
    /// The reasons why changes could not be decoded, or NULL. Each affected table has a change of
    /// kind MANIAC_UNREADABLE. If there is no such change, the whole database is unreadable: both
    /// changesets are empty, and the next readable transaction contains their changes.
    pub unreadable: *const c_char,
}

/// One changed row. Keys and values are JSON objects by column name.
#[repr(C)]
pub(crate) struct maniac_change {
    pub op: maniac_op,
    pub table: *const c_char,
    /// The primary key's columns, or `_rowid_`; NULL for MANIAC_UNREADABLE.
    pub key: *const c_char,
    /// The deleted row, or the old values of the updated columns. NULL for an INSERT.
    pub old_values: *const c_char,
    /// The inserted row, or the new values of the updated columns. NULL for a DELETE.
    pub new_values: *const c_char,
    /// The virtual table, such as FTS5, of which `table` is a shadow table. Otherwise NULL.
    pub shadow_of: *const c_char,
}

/// A position in a branch's stream of transactions.
pub(crate) struct Consumer {
    inner: Inner,
    entry: Option<Entry>,
    /// The number of the entry's unreadable tables that have been reported.
    reported_unreadable: usize,
    // The fields below own what the caller has pointers to, until a later call replaces them.
    transaction: Option<maniac_transaction>,
    unreadable: Option<CString>,
    texts: ChangeTexts,
    change: Option<maniac_change>,
}

impl Consumer {
    /// Returns the next unreadable table of the current transaction, with the reason.
    fn next_unreadable(&mut self) -> Option<(String, String)> {
        // A record without a table concerns the whole database. It appears only in the
        // transaction's `unreadable` text.
        let mut named = self
            .entry
            .as_ref()?
            .unreadable
            .iter()
            .filter(|unreadable| unreadable.table.is_some());
        let unreadable = named.nth(self.reported_unreadable)?;
        self.reported_unreadable += 1;
        Some((unreadable.table.clone()?, unreadable_reason(unreadable)))
    }
}

/// The strings that a `maniac_change` points to.
#[derive(Default)]
struct ChangeTexts {
    table: CString,
    key: Option<CString>,
    old_values: Option<CString>,
    new_values: Option<CString>,
    shadow_of: Option<CString>,
}

fn pointer_or_null(text: Option<&CString>) -> *const c_char {
    text.map_or(ptr::null(), |text| text.as_ptr())
}

thread_local! {
    static MESSAGE: RefCell<CString> = RefCell::default();
}

fn c_text(text: impl Into<Vec<u8>>) -> CString {
    let mut bytes: Vec<u8> = text.into();
    // A C string cannot contain NUL, so it is replaced by a space. JSON never contains one.
    for byte in bytes.iter_mut().filter(|byte| **byte == 0) {
        *byte = b' ';
    }
    CString::new(bytes).unwrap_or_default()
}

/// Stores the message for `maniac_error_message`, and returns the status.
fn fail(status: maniac_status, message: &str) -> maniac_status {
    MESSAGE.with(|stored| *stored.borrow_mut() = c_text(message));
    status
}

/// The statuses, indexed by their numeric values.
const STATUSES: [maniac_status; 10] = {
    use maniac_status::*;
    [
        MANIAC_OK,
        MANIAC_DONE,
        MANIAC_TIMEOUT,
        MANIAC_MISUSE,
        MANIAC_NOT_FOUND,
        MANIAC_IO,
        MANIAC_CORRUPT,
        MANIAC_INTERNAL,
        MANIAC_NEWER_FORMAT,
        MANIAC_RETRY,
    ]
};

fn status_of(kind: Kind) -> maniac_status {
    // The table of error kinds has the name and the number of each kind's C status.
    let (_, number) = kind.codes().c;
    STATUSES[number as usize]
}

/// Runs an exported call, and converts an error or a panic into a status and a message.
fn enter(call: impl FnOnce() -> Result<maniac_status, ConsumerError>) -> maniac_status {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => fail(status_of(error.kind()), &error.to_string()),
        Err(_) => fail(
            maniac_status::MANIAC_INTERNAL,
            "the call panicked; this is a bug in Maniac",
        ),
    }
}

fn misuse<T>(message: &str) -> Result<T, ConsumerError> {
    Err(ConsumerError::Misuse(message.into()))
}

/// # Safety
/// The pointer is null or a text that ends in NUL and lives as long as the result.
unsafe fn text<'a>(text: *const c_char) -> Option<&'a CStr> {
    if text.is_null() {
        return None;
    }
    // SAFETY: guaranteed by the caller.
    Some(unsafe { CStr::from_ptr(text) })
}

/// # Safety
/// The pointer is null or an open consumer that no other thread uses.
unsafe fn consumer<'a>(consumer: *mut Consumer) -> Result<&'a mut Consumer, ConsumerError> {
    // SAFETY: guaranteed by the caller.
    match unsafe { consumer.as_mut() } {
        Some(consumer) => Ok(consumer),
        None => misuse("the consumer is NULL"),
    }
}

/// Opens a branch of the store at `path`. The consumer starts after version `from` or after the
/// version in `cursor_file`, whichever is newer. A NULL `branch` means "main". With a NULL
/// `cursor_file`, maniac_acknowledge fails. The first acknowledgement creates a missing cursor
/// file. Consumers must not share a cursor file.
///
/// # Safety
/// Strings are NUL-terminated, and `out` is valid for a write.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn maniac_open(
    path: *const c_char,
    branch: *const c_char,
    cursor_file: *const c_char,
    from: u64,
    out: *mut *mut Consumer,
) -> maniac_status {
    enter(|| {
        // SAFETY: guaranteed by the caller.
        let [path, branch, cursor] =
            [path, branch, cursor_file].map(|pointer| unsafe { text(pointer) });
        let path = match path {
            Some(path) if !out.is_null() => path,
            _ => return misuse("the path or the result is NULL"),
        };
        let as_path = |text: &'_ CStr| path_from_bytes(text.to_bytes()).to_owned();
        let Ok(branch) = branch.unwrap_or(c"main").to_str() else {
            return misuse("the branch's name is not UTF-8");
        };
        let cursor = cursor.map(as_path);

        // Start the log that `MANIAC_LOG` asks for.
        maniac_logging::init();
        let inner = Inner::open(&as_path(path), branch, cursor.as_deref(), Version(from))?;
        let opened = Box::new(Consumer {
            inner,
            entry: None,
            reported_unreadable: 0,
            transaction: None,
            unreadable: None,
            texts: ChangeTexts::default(),
            change: None,
        });
        // SAFETY: `out` is not null, and the caller guarantees that it is valid.
        unsafe { *out = Box::into_raw(opened) };
        Ok(maniac_status::MANIAC_OK)
    })
}

/// Closes a consumer. NULL is allowed.
///
/// # Safety
/// The consumer came from maniac_open and is not used again.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn maniac_close(consumer: *mut Consumer) {
    enter(|| {
        if !consumer.is_null() {
            // SAFETY: guaranteed by the caller.
            drop(unsafe { Box::from_raw(consumer) });
        }
        Ok(maniac_status::MANIAC_OK)
    });
}

/// The next transaction in commit order; MANIAC_DONE if there is none yet.
///
/// # Safety
/// The consumer is open and used by this thread alone; `out` is valid for a write.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn maniac_next_transaction(
    consumer: *mut Consumer,
    out: *mut *const maniac_transaction,
) -> maniac_status {
    enter(|| {
        // SAFETY: guaranteed by the caller.
        let consumer = unsafe { self::consumer(consumer)? };
        if out.is_null() {
            return misuse("the result is NULL");
        }
        let Some(entry) = consumer.inner.next_transaction()? else {
            return Ok(maniac_status::MANIAC_DONE);
        };
        // The consumer keeps the entry, because the pointers below refer to its buffers.
        let entry = consumer.entry.insert(entry);
        consumer.reported_unreadable = 0;
        let reasons: Vec<&str> = entry
            .unreadable
            .iter()
            .map(|unreadable| unreadable.reason.as_str())
            .collect();
        consumer.unreadable = (!reasons.is_empty()).then(|| c_text(reasons.join("; ")));
        let transaction = maniac_transaction {
            version: entry.version.0,
            time_ms: entry.time_ms,
            changeset: entry.changeset.as_ptr(),
            changeset_len: entry.changeset.len(),
            schema: entry.schema.as_ptr(),
            schema_len: entry.schema.len(),
            unreadable: pointer_or_null(consumer.unreadable.as_ref()),
        };
        // SAFETY: `out` is not null, and the caller guarantees that it is valid.
        unsafe { *out = consumer.transaction.insert(transaction) };
        Ok(maniac_status::MANIAC_OK)
    })
}

/// The next changed row of the current transaction; MANIAC_DONE after the last.
///
/// # Safety
/// As for maniac_next_transaction.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn maniac_next_change(
    consumer: *mut Consumer,
    out: *mut *const maniac_change,
) -> maniac_status {
    enter(|| {
        // SAFETY: guaranteed by the caller.
        let consumer = unsafe { self::consumer(consumer)? };
        if out.is_null() {
            return misuse("the result is NULL");
        }

        // The tables that cannot be decoded are reported before the rows.
        let op = if let Some((table, reason)) = consumer.next_unreadable() {
            consumer.texts = ChangeTexts {
                table: c_text(table),
                new_values: Some(c_text(reason)),
                ..ChangeTexts::default()
            };
            maniac_op::MANIAC_UNREADABLE
        } else if let Some(row) = consumer.inner.next_row()? {
            // `shadow_of` names the virtual table whose storage the row belongs to, if any.
            consumer.texts = ChangeTexts {
                table: c_text(row.table),
                key: Some(c_text(row.key)),
                old_values: row.old.map(c_text),
                new_values: row.new.map(c_text),
                shadow_of: row.shadow_of.map(c_text),
            };
            match row.op.name() {
                "DELETE" => maniac_op::MANIAC_DELETE,
                "INSERT" => maniac_op::MANIAC_INSERT,
                _ => maniac_op::MANIAC_UPDATE,
            }
        } else {
            return Ok(maniac_status::MANIAC_DONE);
        };

        let texts = &consumer.texts;
        let change = maniac_change {
            op,
            table: texts.table.as_ptr(),
            key: pointer_or_null(texts.key.as_ref()),
            old_values: pointer_or_null(texts.old_values.as_ref()),
            new_values: pointer_or_null(texts.new_values.as_ref()),
            shadow_of: pointer_or_null(texts.shadow_of.as_ref()),
        };
        // SAFETY: `out` is not null, and the caller guarantees that it is valid.
        unsafe { *out = consumer.change.insert(change) };
        Ok(maniac_status::MANIAC_OK)
    })
}

/// Waits at most `timeout_ms` milliseconds for an undelivered transaction. A negative timeout waits
/// indefinitely. Returns MANIAC_OK or MANIAC_TIMEOUT.
///
/// # Safety
/// The consumer is open and used by this thread alone.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn maniac_wait(
    consumer: *mut Consumer,
    timeout_ms: i64,
) -> maniac_status {
    enter(|| {
        // A negative number becomes `None`, which waits without a limit.
        let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
        // SAFETY: guaranteed by the caller.
        let consumer = unsafe { self::consumer(consumer)? };
        Ok(if consumer.inner.wait(timeout)? {
            maniac_status::MANIAC_OK
        } else {
            maniac_status::MANIAC_TIMEOUT
        })
    })
}

/// Durably records in the cursor file that all transactions up to `version` have been processed. A
/// consumer that later opens this file starts after that version. The version must have been
/// delivered. Acknowledging an older version has no effect.
///
/// # Safety
/// The consumer is open and used by this thread alone.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn maniac_acknowledge(
    consumer: *mut Consumer,
    version: u64,
) -> maniac_status {
    enter(|| {
        // SAFETY: guaranteed by the caller.
        let consumer = unsafe { self::consumer(consumer)? };
        consumer.inner.acknowledge(Version(version))?;
        Ok(maniac_status::MANIAC_OK)
    })
}

/// The newest version of the branch.
///
/// # Safety
/// The consumer is open and used by this thread alone; `out` is valid for a write.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn maniac_head(
    consumer: *mut Consumer,
    out: *mut u64,
) -> maniac_status {
    enter(|| {
        // SAFETY: guaranteed by the caller.
        let head = unsafe { self::consumer(consumer)? }.inner.head()?;
        if out.is_null() {
            return misuse("the result is NULL");
        }
        // SAFETY: `out` is not null, and the caller guarantees that it is valid.
        unsafe { *out = head.0 };
        Ok(maniac_status::MANIAC_OK)
    })
}

/// Returns the message of this thread's last failed call, or an empty string. The pointer is valid
/// until another call fails on this thread.
#[unsafe(no_mangle)]
pub(crate) extern "C" fn maniac_error_message() -> *const c_char {
    MESSAGE.with(|stored| stored.borrow().as_ptr())
}

#[cfg(test)]
mod tests {
    use maniac_base::CODES;

    use super::{STATUSES, status_of};

    #[test]
    fn statuses_are_those_of_the_table() {
        for (n, status) in STATUSES.iter().enumerate() {
            assert_eq!(*status as usize, n);
        }
        for codes in CODES {
            assert_eq!(format!("{:?}", status_of(codes.kind)), codes.c.0);
        }
    }
}

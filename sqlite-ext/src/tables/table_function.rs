//! Adapts functions that return rows to SQLite's virtual table interface.

#![allow(unsafe_code)]

use std::borrow::Cow;
use std::ffi::{CStr, CString, c_int};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::marker::PhantomData;

use maniac_base::Version;
use maniac_history::relations::{Field, FunctionInfo, Point, Relation, Row, Rows, Type};
use maniac_store::time_text;
use rusqlite::types::Value;
use rusqlite::vtab::{
    Context, Filters, IndexConstraintOp, IndexInfo, Module, VTab, VTabConfig, VTabConnection, VTabCursor,
};
use rusqlite::{Connection, Result, ffi};

use crate::connection::with_session;
use crate::errors::{VfsError, VfsResult, catch_panic};
use crate::last_error::ErrorSlot;
use crate::session::Session;

/// A table-valued function over the connection's store.
pub trait TableFunction: 'static {
    const RELATION: Relation;
    /// The name and declared type of each argument. The type may be empty.
    const ARGUMENTS: &'static [(&'static str, &'static str)] = &[];
    /// How many of the leading `ARGUMENTS` must be given.
    const REQUIRED: usize = 0;
    /// The conditions, as column index and operator, that are pushed down to `rows`. SQLite checks
    /// them again, so `rows` may return extra rows.
    const FILTERS: &'static [(usize, IndexConstraintOp)] = &[];

    /// True if untrusted views may use the function, because it reads only the connection's store.
    const IS_INNOCUOUS: bool = true;

    /// Returns the rows. `arguments` has an entry for each of `ARGUMENTS` and then for each of
    /// `FILTERS`, which is `None` if it was not given.
    fn rows(session: &mut Session, arguments: &[Option<Value>]) -> VfsResult<Rows>;

    /// Returns the rows if the call does not need the connection's store. Otherwise `rows` is
    /// called.
    fn rows_without_store(_: &[Option<Value>]) -> VfsResult<Option<Rows>> {
        Ok(None)
    }
}

/// A [`TableFunction`] as a value, so that all of them fit in one list.
pub struct TableEntry {
    pub register: fn(&Connection, &ErrorSlot) -> Result<()>,
    pub describe: fn() -> FunctionInfo,
}

impl TableEntry {
    pub const fn of<T: TableFunction>() -> TableEntry {
        TableEntry { register: register::<T>, describe: describe::<T> }
    }
}

fn describe<T: TableFunction>() -> FunctionInfo {
    let Relation { name, description, columns } = T::RELATION;
    let (required, optional) = T::ARGUMENTS.split_at(T::REQUIRED);
    let required = required.iter().map(|(name, _)| name.to_string());
    let parameters = required.chain(optional.iter().map(|(name, _)| format!("[{name}]"))).collect();
    let columns = columns.iter().map(|(name, _)| *name).collect();
    FunctionInfo { name, description, is_table: true, parameters, columns, aliases: &[] }
}

fn register<T: TableFunction>(connection: &Connection, error_slot: &ErrorSlot) -> Result<()> {
    let module = const { &Module::<Table<T>>::eponymous_only_module() };
    connection.create_module(T::RELATION.name, module, Some(error_slot.clone()))
}

/// Returns the `CREATE TABLE` statement: the result columns, then a hidden column per argument.
fn declaration<T: TableFunction>() -> CString {
    let column = |(name, kind): &(&str, Type)| match kind {
        Type::Integer => format!("\"{name}\" INTEGER"),
        Type::Real => format!("\"{name}\" REAL"),
        Type::Text | Type::Time => format!("\"{name}\" TEXT"),
    };
    let columns = T::RELATION.columns.iter().map(column);
    let arguments = T::ARGUMENTS.iter().map(|(name, kind)| format!("\"{name}\" {kind} HIDDEN"));
    let all = columns.chain(arguments).collect::<Vec<_>>().join(", ");
    CString::new(format!("CREATE TABLE x({all})")).expect("names without a zero")
}

fn value(field: &Field) -> Value {
    match field {
        Field::Null => Value::Null,
        Field::Integer(number) => Value::Integer(*number),
        Field::Real(number) => Value::Real(*number),
        Field::Text(text) => Value::Text(text.clone()),
        Field::Time(ms) => Value::Text(time_text(*ms)),
    }
}

#[repr(C)]
struct Table<T> {
    /// Must be first.
    base: ffi::sqlite3_vtab,
    db: *mut ffi::sqlite3,
    error_slot: ErrorSlot,
    function: PhantomData<T>,
}

// SAFETY: the struct is `repr(C)` and begins with the base, as the trait requires.
unsafe impl<T: TableFunction> VTab<'_> for Table<T> {
    type Aux = ErrorSlot;
    type Cursor = Cursor<T>;

    fn connect(
        db: &mut VTabConnection,
        error_slot: Option<&ErrorSlot>,
        _: &[u8],
        _: &[u8],
        _: &[u8],
        _: &[&[u8]],
    ) -> Result<(Cow<'static, CStr>, Self)> {
        db.config(if T::IS_INNOCUOUS { VTabConfig::Innocuous } else { VTabConfig::DirectOnly })?;
        // SAFETY: the handle is kept for as long as the table, which the connection outlives.
        let db = unsafe { db.handle() };
        let error_slot = error_slot.cloned().unwrap_or_default();
        Ok((
            Cow::Owned(declaration::<T>()),
            Table { base: ffi::sqlite3_vtab::default(), db, error_slot, function: PhantomData },
        ))
    }

    /// Claims the equality constraints on hidden columns, and those in `FILTERS`. Bit n of the
    /// index number is set if value n is passed.
    fn best_index(&self, info: &mut IndexInfo) -> Result<bool> {
        let mut chosen = vec![None; T::ARGUMENTS.len() + T::FILTERS.len()];
        for (at, constraint) in info.constraints().enumerate() {
            let column = constraint.column() as usize;
            let slot = match column.checked_sub(T::RELATION.columns.len()) {
                Some(argument) if constraint.operator() == IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ => {
                    if !constraint.is_usable() {
                        return Ok(false);
                    }
                    Some(argument)
                }
                Some(_) => None,
                None => {
                    let known = T::FILTERS.iter().position(|filter| *filter == (column, constraint.operator()));
                    known.filter(|_| constraint.is_usable()).map(|n| T::ARGUMENTS.len() + n)
                }
            };
            if let Some(slot) = slot.and_then(|slot| chosen.get_mut(slot)) {
                *slot = Some(at);
            }
        }
        let (mut plan, mut used) = (0, 0);
        for (n, at) in chosen.iter().enumerate() {
            if let Some(at) = at {
                used += 1;
                plan |= 1 << n;
                let mut usage = info.constraint_usage(*at);
                usage.set_argv_index(used);
                usage.set_omit(n < T::ARGUMENTS.len());
            }
        }
        info.set_idx_num(plan);
        info.set_estimated_cost(1_000_000.0 / f64::from(used + 1));
        Ok(true)
    }

    fn open(&mut self) -> Result<Cursor<T>> {
        Ok(Cursor {
            base: ffi::sqlite3_vtab_cursor::default(),
            db: self.db,
            error_slot: self.error_slot.clone(),
            arguments: Vec::new(),
            rows: None,
            row: None,
            function: PhantomData,
        })
    }
}

#[repr(C)]
struct Cursor<T> {
    /// Must be first.
    base: ffi::sqlite3_vtab_cursor,
    db: *mut ffi::sqlite3,
    error_slot: ErrorSlot,
    arguments: Vec<Option<Value>>,
    rows: Option<Rows>,
    row: Option<Row>,
    function: PhantomData<T>,
}

// SAFETY: the struct is `repr(C)` and begins with the base, as the trait requires.
unsafe impl<T: TableFunction> VTabCursor for Cursor<T> {
    fn filter(&mut self, plan: c_int, _: Option<&str>, values: &Filters<'_>) -> Result<()> {
        let mut values = values.iter();
        self.arguments = (0..T::ARGUMENTS.len() + T::FILTERS.len())
            .map(|n| if plan & 1 << n != 0 { values.next().map(Value::try_from).transpose() } else { Ok(None) })
            .collect::<Result<_, _>>()
            .map_err(|error| rusqlite::Error::ModuleError(error.to_string()))?;
        let rows = catch_panic(|| match T::rows_without_store(&self.arguments).transpose() {
            Some(rows) => rows,
            // SAFETY: `db` is the connection that is running this query.
            None => {
                with_session(&unsafe { Connection::from_handle(self.db) }?, |session| T::rows(session, &self.arguments))
            }
        });
        self.rows = Some(rows.map_err(|error| self.failed(error))?);
        self.next()
    }

    fn next(&mut self) -> Result<()> {
        let row = catch_panic(|| Ok(self.rows.as_mut().and_then(Iterator::next).transpose()?));
        self.row = row.map_err(|error| self.failed(error))?;
        Ok(())
    }

    fn eof(&self) -> bool {
        self.row.is_none()
    }

    fn column(&self, context: &mut Context, n: c_int) -> Result<()> {
        let (n, columns) = (n as usize, T::RELATION.columns.len());
        match n.checked_sub(columns) {
            None => context.set_result(&self.row.as_ref().and_then(|row| row.get(n)).map_or(Value::Null, value)),
            Some(n) => context.set_result(self.arguments.get(n).and_then(Option::as_ref).unwrap_or(&Value::Null)),
        }
    }

    /// Returns a hash of the row, because SQLite deduplicates the branches of an OR by rowid.
    fn rowid(&self) -> Result<i64> {
        let mut hasher = DefaultHasher::new();
        (&self.row, format!("{:?}", &self.arguments[..T::ARGUMENTS.len()])).hash(&mut hasher);
        Ok(hasher.finish() as i64)
    }
}

impl<T> Cursor<T> {
    fn failed(&self, error: VfsError) -> rusqlite::Error {
        rusqlite::Error::ModuleError(self.error_slot.record(error))
    }
}

/// The FILTERS of a relation whose first column is the version.
pub const VERSION_FILTERS: [(usize, IndexConstraintOp); 5] = [
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ),
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_GE),
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_GT),
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_LE),
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_LT),
];

/// Converts the values of `VERSION_FILTERS` to an exclusive lower and an inclusive upper bound.
pub fn versions_within(filters: &[Option<Value>]) -> (Option<Version>, Option<Version>) {
    let bound = |n: usize| match filters[n] {
        Some(Value::Integer(version)) => Some(Version(version.max(0) as u64)),
        _ => None,
    };
    let before = |version: Version| Version(version.0.saturating_sub(1));
    let after = [bound(0).map(before), bound(1).map(before), bound(2)];
    let up_to = [bound(0), bound(3), bound(4).map(before)];
    (after.into_iter().flatten().max(), up_to.into_iter().flatten().min())
}

/// Reads an argument that refers to a point in history. Returns `None` if it is omitted or NULL.
pub fn point_argument(argument: &Option<Value>, name: &str) -> VfsResult<Option<Point>> {
    match argument {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Integer(number)) => Ok(Some(Point::Version(*number))),
        Some(Value::Text(text)) => Ok(Some(Point::Text(text.clone()))),
        Some(other) => Err(wrong_type(name, "a version, time or tag", other)),
    }
}

/// Reads a text argument. Returns `None` if it is omitted or NULL.
pub fn text_argument(argument: &Option<Value>, name: &str) -> VfsResult<Option<String>> {
    match argument {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Text(text)) => Ok(Some(text.clone())),
        Some(other) => Err(wrong_type(name, "a text", other)),
    }
}

fn wrong_type(name: &str, wanted: &str, found: &Value) -> VfsError {
    VfsError::input(format!("the argument {name} must be {wanted}, not a {}", found.data_type()))
}

//! Adapts functions that return rows to SQLite's virtual table interface.
//!
//! SQLite passes a table-valued function its arguments as equality constraints on hidden columns.

#![allow(unsafe_code)]

use std::borrow::Cow;
use std::ffi::{CStr, CString, c_int};
use std::hash::{DefaultHasher, Hash, Hasher};

use maniac_base::Version;
use maniac_history::relations::{Field, FunctionInfo, Point, Relation, Row, Rows, Type};
use maniac_sql::{Ident, Joined, sql};
use maniac_sqlite_host::Connection;
use maniac_store::time_text;
use rusqlite::types::Value;
use rusqlite::vtab::{
    Context, Filters, IndexConstraintOp, IndexInfo, Module, VTab, VTabConfig, VTabConnection,
    VTabCursor,
};
use rusqlite::{Result, ffi};

use crate::connection::with_session;
use crate::errors::{VfsError, VfsResult, catch_panic};
use crate::last_error::ErrorSlot;
use crate::session::Session;

/// The bit of an index number that asks for the rows in descending order.
const DESCENDING: c_int = 1 << 30;

/// A table-valued function over the connection's store.
pub(crate) struct TableFunction {
    pub relation: Relation,
    /// The name and declared type of each argument. The type may be empty.
    pub arguments: &'static [(&'static str, &'static str)],
    /// How many of the leading `arguments` must be given.
    pub required: usize,
    /// The conditions, as column index and operator, that are pushed down to `rows`. SQLite checks
    /// them again, so `rows` may return extra rows.
    pub filters: &'static [(usize, IndexConstraintOp)],
    /// True if `rows` sorts by the first column, in the direction that [`Arguments`] has.
    pub is_sorted: bool,
    /// True if untrusted views may use the function, because it reads only the connection's store.
    pub is_innocuous: bool,
    pub rows: fn(&mut Session, &Arguments) -> VfsResult<Rows>,
    /// Returns the rows if the call does not need the connection's store. Otherwise `rows` is
    /// called.
    pub rows_without_store: fn(&Arguments) -> VfsResult<Option<Rows>>,
}

impl TableFunction {
    /// Declares an innocuous function without arguments.
    pub(crate) const fn new(
        relation: Relation,
        rows: fn(&mut Session, &Arguments) -> VfsResult<Rows>,
    ) -> TableFunction {
        let rows_without_store = |_: &Arguments| Ok(None);
        TableFunction {
            relation,
            arguments: &[],
            required: 0,
            filters: &[],
            is_sorted: false,
            is_innocuous: true,
            rows,
            rows_without_store,
        }
    }
}

pub(crate) fn describe(function: &TableFunction) -> FunctionInfo {
    let Relation {
        name,
        description,
        columns,
    } = function.relation;
    let (required, optional) = function.arguments.split_at(function.required);
    let required = required.iter().map(|(name, _)| name.to_string());
    let parameters = required
        .chain(optional.iter().map(|(name, _)| format!("[{name}]")))
        .collect();
    let columns = columns.iter().map(|(name, _)| *name).collect();
    FunctionInfo {
        name,
        description,
        is_table: true,
        parameters,
        columns,
    }
}

pub(crate) fn register(
    function: &'static TableFunction,
    connection: &Connection,
    error_slot: &ErrorSlot,
) -> Result<()> {
    // An eponymous table exists under its module's name, without a CREATE VIRTUAL TABLE.
    let module = const { &Module::<Table>::eponymous_only_module() };
    connection.create_module(
        function.relation.name,
        module,
        Some((function, error_slot.clone())),
    )
}

/// Returns the `CREATE TABLE` statement: the result columns, then a hidden column per argument.
fn declaration(function: &TableFunction) -> CString {
    let column = |(name, kind): &(&str, Type)| match kind {
        Type::Integer => sql!("{} INTEGER", Ident(name)),
        Type::Real => sql!("{} REAL", Ident(name)),
        Type::Text | Type::Time => sql!("{} TEXT", Ident(name)),
    };
    let columns = function.relation.columns.iter().map(column);
    let arguments = function
        .arguments
        .iter()
        .map(|(name, kind)| sql!("{} {kind} HIDDEN", Ident(name)));
    let all = columns.chain(arguments).joined(", ");
    CString::new(sql!("CREATE TABLE x({all})").as_str()).expect("names without a zero")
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
struct Table {
    /// Must be first.
    base: ffi::sqlite3_vtab,
    db: Connection,
    error_slot: ErrorSlot,
    function: &'static TableFunction,
}

// SAFETY: the struct is `repr(C)` and begins with the base, as the trait requires.
unsafe impl<'t> VTab<'t> for Table {
    type Aux = (&'static TableFunction, ErrorSlot);
    type Cursor = Cursor<'t>;

    fn connect(
        db: &mut VTabConnection,
        registered: Option<&Self::Aux>,
        _: &[u8],
        _: &[u8],
        _: &[u8],
        _: &[&[u8]],
    ) -> Result<(Cow<'static, CStr>, Self)> {
        let (function, error_slot) = registered.cloned().ok_or(rusqlite::Error::InvalidQuery)?;
        db.config(if function.is_innocuous {
            VTabConfig::Innocuous
        } else {
            VTabConfig::DirectOnly
        })?;
        // SAFETY: the handle is kept for as long as the table, which the connection outlives.
        let db = Connection::from(unsafe { rusqlite::Connection::from_handle(db.handle()) }?);
        Ok((
            declaration(function).into(),
            Table {
                base: ffi::sqlite3_vtab::default(),
                db,
                error_slot,
                function,
            },
        ))
    }

    /// Claims the equality constraints on hidden columns, and those in `filters`. Bit n of the
    /// index number is set if value n is passed.
    fn best_index(&self, info: &mut IndexInfo) -> Result<bool> {
        let function = self.function;

        // A call's values have a slot for each argument, and then for each filter. Find their
        // constraints.
        let mut constraint_of_slot = vec![None; function.arguments.len() + function.filters.len()];
        for (index, constraint) in info.constraints().enumerate() {
            let column = constraint.column() as usize;
            let slot = if let Some(argument) = column.checked_sub(function.relation.columns.len()) {
                if constraint.operator() != IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ {
                    continue;
                }
                if !constraint.is_usable() {
                    // The argument has no value in this plan, so SQLite must choose another.
                    return Ok(false);
                }
                argument
            } else {
                let filter = function
                    .filters
                    .iter()
                    .position(|filter| *filter == (column, constraint.operator()));
                match filter {
                    Some(filter) if constraint.is_usable() => function.arguments.len() + filter,
                    _ => continue,
                }
            };
            if let Some(chosen) = constraint_of_slot.get_mut(slot) {
                *chosen = Some(index);
            }
        }

        // Have SQLite pass their values in the order of the slots, and check the filters again.
        let mut plan = 0;
        let mut used = 0;
        for (slot, constraint) in constraint_of_slot.iter().enumerate() {
            if let Some(constraint) = constraint {
                used += 1;
                plan |= 1 << slot;
                let mut usage = info.constraint_usage(*constraint);
                usage.set_argv_index(used);
                usage.set_omit(slot < function.arguments.len());
            }
        }
        let order = Vec::from_iter(
            info.order_bys()
                .map(|term| (term.column(), term.is_order_by_desc())),
        );
        if let [(0, is_descending)] = order[..]
            && function.is_sorted
        {
            info.set_order_by_consumed(true);
            if is_descending {
                plan |= DESCENDING;
            }
        }
        info.set_idx_num(plan);
        // A plan with more values is cheaper, so that SQLite prefers it.
        info.set_estimated_cost(1_000_000.0 / f64::from(used + 1));
        Ok(true)
    }

    fn open(&'t mut self) -> Result<Cursor<'t>> {
        let arguments = Arguments {
            declared: self.function.arguments,
            values: Vec::new(),
            is_descending: false,
        };
        Ok(Cursor {
            base: ffi::sqlite3_vtab_cursor::default(),
            table: self,
            arguments,
            rows: None,
            row: None,
        })
    }
}

#[repr(C)]
struct Cursor<'t> {
    /// Must be first.
    base: ffi::sqlite3_vtab_cursor,
    table: &'t Table,
    arguments: Arguments,
    rows: Option<Rows>,
    row: Option<Row>,
}

// SAFETY: the struct is `repr(C)` and begins with the base, as the trait requires.
unsafe impl VTabCursor for Cursor<'_> {
    /// `plan` is the index number of `best_index`, whose bits say which slots have a value.
    fn filter(&mut self, plan: c_int, _: Option<&str>, values: &Filters<'_>) -> Result<()> {
        let function = self.table.function;
        let mut values = values.iter();
        let mut slots = Vec::new();
        for slot in 0..function.arguments.len() + function.filters.len() {
            let is_passed = plan & (1 << slot) != 0;
            if is_passed && let Some(value) = values.next() {
                let value = Value::try_from(value)
                    .map_err(|error| rusqlite::Error::ModuleError(error.to_string()))?;
                slots.push(value);
            } else {
                slots.push(Value::Null);
            }
        }
        self.arguments.values = slots;
        self.arguments.is_descending = plan & DESCENDING != 0;

        let rows = catch_panic(|| {
            if let Some(rows) = (function.rows_without_store)(&self.arguments)? {
                return Ok(rows);
            }
            with_session(&self.table.db, |session| {
                (function.rows)(session, &self.arguments)
            })
        });
        self.rows = Some(rows.map_err(|error| self.record_error(error))?);
        self.next()
    }

    fn next(&mut self) -> Result<()> {
        let row = catch_panic(|| Ok(self.rows.as_mut().and_then(Iterator::next).transpose()?));
        self.row = row.map_err(|error| self.record_error(error))?;
        Ok(())
    }

    fn eof(&self) -> bool {
        self.row.is_none()
    }

    fn column(&self, context: &mut Context, index: c_int) -> Result<()> {
        let index = index as usize;
        let columns = self.table.function.relation.columns.len();
        // A hidden column returns the argument that was passed.
        if let Some(argument) = index.checked_sub(columns) {
            return context.set_result(self.arguments.values.get(argument).unwrap_or(&Value::Null));
        }
        let field = self.row.as_ref().and_then(|row| row.get(index));
        context.set_result(&field.map_or(Value::Null, value))
    }

    /// Returns a hash of the row, because SQLite deduplicates the branches of an OR by rowid.
    fn rowid(&self) -> Result<i64> {
        let mut hasher = DefaultHasher::new();
        let arguments = &self.arguments.values[..self.arguments.declared.len()];
        self.row.hash(&mut hasher);
        format!("{arguments:?}").hash(&mut hasher);
        Ok(hasher.finish() as i64)
    }
}

impl Cursor<'_> {
    fn record_error(&self, error: VfsError) -> rusqlite::Error {
        rusqlite::Error::ModuleError(self.table.error_slot.record(error))
    }
}

/// The filters of a relation whose first column is the version.
pub(crate) const VERSION_FILTERS: [(usize, IndexConstraintOp); 5] = [
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ),
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_GE),
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_GT),
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_LE),
    (0, IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_LT),
];

/// Converts the values of `VERSION_FILTERS` to an exclusive lower and an inclusive upper bound.
pub(crate) fn versions_within(filters: &[Value]) -> (Option<Version>, Option<Version>) {
    // Only an integer narrows the range. SQLite itself checks any other value.
    let bound = |n: usize| match filters[n] {
        Value::Integer(version) => Some(Version(version.max(0) as u64)),
        _ => None,
    };
    let [equal, at_least, above, at_most, below] = std::array::from_fn(bound);
    let before = |version: Version| Version(version.0.saturating_sub(1));
    let after = [equal.map(before), at_least.map(before), above];
    let up_to = [equal, at_most, below.map(before)];
    (
        after.into_iter().flatten().max(),
        up_to.into_iter().flatten().min(),
    )
}

/// The values of one call. Those that were not given are NULL.
pub(crate) struct Arguments {
    declared: &'static [(&'static str, &'static str)],
    /// A value for each declared argument, and then for each filter.
    values: Vec<Value>,
    pub is_descending: bool,
}

impl Arguments {
    pub(crate) fn filters(&self) -> &[Value] {
        &self.values[self.declared.len()..]
    }

    /// Reads an argument that refers to a point in history: a branch, version, time or tag.
    pub(crate) fn point(&self, name: &str) -> VfsResult<Option<Point>> {
        match self.named(name) {
            Value::Null => Ok(None),
            Value::Integer(number) => Ok(Some(Point::Version(*number))),
            Value::Text(text) => Ok(Some(Point::Text(text.clone()))),
            other => Err(wrong_type(name, "a version, time or tag", other)),
        }
    }

    pub(crate) fn integer(&self, name: &str) -> VfsResult<Option<i64>> {
        match self.named(name) {
            Value::Null => Ok(None),
            Value::Integer(number) => Ok(Some(*number)),
            other => Err(wrong_type(name, "an integer", other)),
        }
    }

    pub(crate) fn text(&self, name: &str) -> VfsResult<Option<String>> {
        match self.named(name) {
            Value::Null => Ok(None),
            Value::Text(text) => Ok(Some(text.clone())),
            other => Err(wrong_type(name, "a text", other)),
        }
    }

    /// Reads the key of a row, in the form that `RowKey` parses.
    pub(crate) fn key(&self, name: &str) -> Option<String> {
        match self.named(name) {
            Value::Null => None,
            Value::Integer(number) => Some(number.to_string()),
            Value::Real(number) => Some(format!("{number:?}")),
            Value::Text(text) => Some(text.clone()),
            Value::Blob(bytes) => {
                Some(maniac_history::sql_literal(&maniac_base::Value::Blob(bytes.into())).into())
            }
        }
    }

    fn named(&self, name: &str) -> &Value {
        let index = self
            .declared
            .iter()
            .position(|(declared, _)| *declared == name);
        &self.values[index.expect("a declared argument")]
    }
}

fn wrong_type(name: &str, expected: &str, actual: &Value) -> VfsError {
    VfsError::input(format!(
        "the argument {name} must be {expected}, not a {}",
        actual.data_type()
    ))
}

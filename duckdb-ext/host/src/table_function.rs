//! Rust functions that SQL calls as tables.
//!
//! A function names its parameters and its result fields, and `start`s into an iterator of rows. It
//! starts when the query runs, not when it is bound: PREPARE and EXPLAIN have no effects. A panic
//! inside becomes the query's error.
//!
//! The type `C` is the extension's state for one database instance. [`crate::caller`] makes a slow
//! call run on its caller's thread.

#![allow(unsafe_code)]

use std::ffi::{CString, c_char, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use libduckdb_sys as ffi;
use maniac_base::duration;
use maniac_model::config::Interval;
use parking_lot::Mutex;

use super::Session;
use super::allocation::{AllocationError, assign_string};
use super::any_value::values_of;
use super::caller::{Context, hold_workers};
use super::caller_settings;
use super::exit::watch;
use super::internals::Caller;
use super::owned::{LogicalType, take_text};
use super::shell_close;
use maniac_model::error::{Error, Result};
pub use maniac_model::field::Field;
use maniac_model::source::Value;

/// The type of a parameter or of a result column.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// `VARCHAR`.
    Text,
    /// `BIGINT`.
    Integer,
    /// `DOUBLE`.
    Double,
    /// `BOOLEAN`.
    Boolean,
    /// `TIMESTAMP`, in microseconds since 1970.
    Timestamp,
    /// A list of texts; parameters only.
    Texts,
    /// Any value, or several in a struct or a list; parameters only.
    Any,
    /// An `INTERVAL` or text with a unit, passed on as text; parameters only.
    Duration,
    /// A version number, time or tag, passed on as text; parameters only.
    Version,
}

/// The rows of a call, produced lazily.
pub type Rows = Box<dyn Iterator<Item = Result<Vec<Field>>> + Send>;

/// A parameter's name and type.
#[derive(Clone, Copy)]
pub enum Parameter {
    /// A required, positional parameter.
    Positional(&'static str, Kind),
    /// An optional parameter, given as `name := value`.
    Named(&'static str, Kind),
}

/// A table function.
pub struct Function<C: 'static> {
    /// The SQL name.
    pub name: &'static str,
    /// The summary that `maniac_functions` shows.
    pub description: &'static str,
    /// The parameters.
    pub parameters: &'static [Parameter],
    /// The names and types of the result columns.
    pub columns: &'static [(&'static str, Kind)],
    /// Returns true if the call is likely to be slow. It then runs on the caller's thread, which
    /// leaves DuckDB's workers free for its nested queries.
    pub is_long: fn(&Arc<C>, &Args) -> bool,
    /// Executes the call.
    pub start: fn(&Arc<C>, &Args) -> Result<Rows>,
}

/// A table function whose arguments determine its columns.
pub struct DynamicFunction<C: 'static, Bound> {
    /// The SQL name.
    pub name: &'static str,
    /// The summary that `maniac_functions` shows.
    pub description: &'static str,
    /// The parameters.
    pub parameters: &'static [Parameter],
    /// Builds the scan or the query from a call's arguments.
    pub bind: fn(&Arc<C>, &Args) -> Result<Bound>,
}

/// The arguments of one call.
#[derive(Clone, Debug, Default)]
pub struct Args {
    positional: Vec<Field>,
    /// The named arguments that the call has given, some perhaps as NULL.
    named: Vec<(&'static str, Field)>,
    /// The connection that bound the call, if it can be inspected.
    pub caller: Option<Caller>,
    /// The time zone that this connection had at the bind, if DuckDB reports one.
    pub time_zone: Option<String>,
}

impl Args {
    /// Copies the arguments of the call that is being bound.
    ///
    /// # Safety
    /// `info` is a valid bind info of a function with these parameters.
    pub(super) unsafe fn take(info: ffi::duckdb_bind_info, parameters: &[Parameter]) -> Args {
        // SAFETY: guaranteed by the caller.
        let caller = unsafe { Caller::of(info) };
        // SAFETY: the call is being bound.
        unsafe { shell_close::watch(caller) };
        // SAFETY: guaranteed by the caller.
        let time_zone = unsafe { caller_settings::time_zone(info) };
        let mut args = Args {
            caller: Some(caller),
            time_zone,
            ..Args::default()
        };
        for parameter in parameters {
            // SAFETY: guaranteed by the caller; the values are owned by the callee of `take_value`.
            unsafe {
                match parameter {
                    Parameter::Positional(_, kind) => {
                        let index = args.positional.len() as u64;
                        let value = ffi::duckdb_bind_get_parameter(info, index);
                        args.positional.push(take_value(value, *kind));
                    }
                    Parameter::Named(name, kind) => {
                        let c_name = c_string(name);
                        let value = ffi::duckdb_bind_get_named_parameter(info, c_name.as_ptr());
                        // A null pointer means that the call has omitted the argument.
                        if value.is_null() {
                            continue;
                        }
                        args.named.push((name, take_value(value, *kind)));
                    }
                }
            }
        }
        args
    }

    /// Returns the named arguments that the call has given, including those that it gave as NULL.
    pub fn named(&self) -> impl Iterator<Item = (&str, &Field)> {
        self.named.iter().map(|(name, field)| (*name, field))
    }

    /// Returns a positional string argument.
    ///
    /// # Errors
    /// Fails, naming `what`, if it is NULL or empty.
    pub fn text_at(&self, index: usize, what: &str) -> Result<String> {
        match self.positional.get(index) {
            Some(Field::Text(text)) if !text.is_empty() => Ok(text.clone()),
            _ => Err(Error::input(format!(
                "{what} must be given and not be empty"
            ))),
        }
    }

    /// Returns a positional list of texts, which is empty if it is NULL.
    pub fn texts_at(&self, index: usize) -> Vec<String> {
        match self.positional.get(index) {
            Some(Field::Texts(texts)) => texts.clone(),
            _ => Vec::new(),
        }
    }

    fn get(&self, name: &str) -> &Field {
        self.named
            .iter()
            .find(|(key, _)| *key == name)
            .map_or(&Field::Null, |(_, field)| field)
    }

    /// Returns a named string, or `None` if it is omitted or NULL.
    pub fn text(&self, name: &str) -> Option<String> {
        if let Field::Text(text) = self.get(name) {
            Some(text.clone())
        } else {
            None
        }
    }

    /// Returns a positional integer, or `None` if it is NULL.
    pub fn integer_at(&self, index: usize) -> Option<i64> {
        match self.positional.get(index) {
            Some(Field::Integer(value)) => Some(*value),
            _ => None,
        }
    }

    /// Returns a named boolean, or `None` if it is omitted or NULL.
    pub fn boolean(&self, name: &str) -> Option<bool> {
        if let Field::Boolean(value) = self.get(name) {
            Some(*value)
        } else {
            None
        }
    }

    /// Returns a named boolean, or false if it is omitted or NULL.
    pub fn flag(&self, name: &str) -> bool {
        self.boolean(name).unwrap_or(false)
    }

    /// Returns a named list of strings, which is empty if it is omitted or NULL.
    pub fn texts(&self, name: &str) -> Vec<String> {
        if let Field::Texts(texts) = self.get(name) {
            texts.clone()
        } else {
            Vec::new()
        }
    }

    /// Returns the values of a named [`Kind::Any`] argument, or `None` if it is omitted.
    pub fn values(&self, name: &str) -> Option<&[(String, Value)]> {
        if let Field::Values(values) = self.get(name) {
            Some(values)
        } else {
            None
        }
    }

    /// Returns a named integer, or `None` if it is omitted or NULL.
    pub fn integer(&self, name: &str) -> Option<i64> {
        if let Field::Integer(value) = self.get(name) {
            Some(*value)
        } else {
            None
        }
    }

    /// Returns a named duration, or `None` if it is omitted or NULL.
    ///
    /// # Errors
    /// Fails if the value is not a duration between `min` and a thousand years.
    pub fn duration(&self, name: &str, min: Duration) -> Result<Option<Duration>> {
        let Some(text) = self.text(name) else {
            return Ok(None);
        };
        parse_duration(name, &text, min).map(Some)
    }

    /// Returns a named duration rounded up to whole seconds, the unit in which mirrors store it.
    ///
    /// # Errors
    /// Fails like [`Args::duration`].
    pub fn seconds(&self, name: &str, min: Duration) -> Result<Option<Duration>> {
        let Some(text) = self.text(name) else {
            return Ok(None);
        };
        parse_seconds(name, &text, min).map(Some)
    }
}

fn parse_duration(name: &str, text: &str, min: Duration) -> Result<Duration> {
    let duration = duration::parse_option(name, text, min).map_err(Error::input)?;
    if duration > Interval::MAX {
        return Err(Error::input(format!(
            "{name} must be at most 1000 years; got '{text}'"
        )));
    }
    Ok(duration)
}

/// Parses the value of the option `name`, and rounds it up to whole seconds.
///
/// # Errors
/// Fails if the text is not a duration between `min` and a thousand years.
pub fn parse_seconds(name: &str, text: &str, min: Duration) -> Result<Duration> {
    let duration = parse_duration(name, text, min)?;
    Ok(Duration::from_secs(duration.as_secs_f64().ceil() as u64))
}

/// The extra info that DuckDB stores with a registered function.
pub(super) struct Registered<F: 'static, C> {
    pub function: &'static F,
    pub context: Arc<C>,
}

/// Registers the function. The C API supports neither optional positional parameters nor overloads
/// of table functions, so optional parameters are named.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register<C: Context>(
    session: &Session,
    function: &'static Function<C>,
    context: &Arc<C>,
) -> Result<()> {
    let registered = Registered {
        function,
        context: context.clone(),
    };
    // SAFETY: the callback types match this registration.
    unsafe {
        register_with(
            session,
            function.name,
            function.parameters,
            registered,
            |table_function| {
                ffi::duckdb_table_function_set_bind(table_function, Some(bind::<C>));
                ffi::duckdb_table_function_set_init(table_function, Some(init));
                ffi::duckdb_table_function_set_function(table_function, Some(produce::<C>));
            },
        )
    }
}

/// Registers a function whose callbacks `set_callbacks` sets.
///
/// # Safety
/// The callbacks expect extra info of type `Registered<F, C>`.
pub(super) unsafe fn register_with<F, C>(
    session: &Session,
    name: &str,
    parameters: &[Parameter],
    registered: Registered<F, C>,
    set_callbacks: impl FnOnce(ffi::duckdb_table_function),
) -> Result<()> {
    // SAFETY: the session's connection is open; DuckDB copies names and types. It owns the extra
    // info from `set_extra_info` on, and frees it with the given destructor.
    unsafe {
        let mut table_function = ffi::duckdb_create_table_function();
        let text = c_string(name);
        ffi::duckdb_table_function_set_name(table_function, text.as_ptr());
        for parameter in parameters {
            match *parameter {
                Parameter::Positional(_, kind) => {
                    ffi::duckdb_table_function_add_parameter(table_function, logical_type(kind).0);
                }
                Parameter::Named(name, kind) => {
                    let name = c_string(name);
                    ffi::duckdb_table_function_add_named_parameter(
                        table_function,
                        name.as_ptr(),
                        logical_type(kind).0,
                    );
                }
            }
        }
        ffi::duckdb_table_function_set_extra_info(
            table_function,
            Box::into_raw(Box::new(registered)).cast(),
            Some(destroy::<Registered<F, C>>),
        );
        set_callbacks(table_function);
        let state = ffi::duckdb_register_table_function(session.raw(), table_function);
        ffi::duckdb_destroy_table_function(&mut table_function);
        check_registered(state, name)
    }
}

pub(super) fn check_registered(state: ffi::duckdb_state, name: &str) -> Result<()> {
    if state != ffi::duckdb_state_DuckDBSuccess {
        return Err(Error::input(format!("DuckDB refused the function {name}")));
    }
    Ok(())
}

/// The remaining rows of a call, once it has started.
type Call = Option<Rows>;

unsafe extern "C" fn bind<C: Context>(info: ffi::duckdb_bind_info) {
    // Install the exit hook here, because a bind always runs on the caller's thread.
    watch();
    // SAFETY: DuckDB passes a valid bind info, whose extra info is the `Registered` given at
    // registration; bind data and result columns are handed over as the API asks.
    unsafe {
        contain(info, ffi::duckdb_bind_set_error, || {
            let registered =
                &*ffi::duckdb_bind_get_extra_info(info).cast::<Registered<Function<C>, C>>();
            let args = Args::take(info, registered.function.parameters);
            for (name, kind) in registered.function.columns {
                ffi::duckdb_bind_add_result_column(
                    info,
                    c_string(name).as_ptr(),
                    logical_type(*kind).0,
                );
            }
            if (registered.function.is_long)(&registered.context, &args) {
                // If the workers cannot be parked, the call is only slower, so errors are ignored.
                let workers = registered.context.workers();
                workers.set(hold_workers(&*registered.context).ok());
            }
            ffi::duckdb_bind_set_bind_data(
                info,
                Box::into_raw(Box::new(args)).cast(),
                Some(destroy::<Args>),
            );
            Ok(())
        });
    }
}

unsafe extern "C" fn init(info: ffi::duckdb_init_info) {
    let call = Box::new(Mutex::new(Call::None));
    // SAFETY: DuckDB owns the state from here on and frees it with the given destructor. One thread
    // at a time produces rows.
    unsafe {
        ffi::duckdb_init_set_init_data(
            info,
            Box::into_raw(call).cast(),
            Some(destroy::<Mutex<Call>>),
        );
        ffi::duckdb_init_set_max_threads(info, 1);
    }
}

unsafe extern "C" fn produce<C: Context>(
    info: ffi::duckdb_function_info,
    output: ffi::duckdb_data_chunk,
) {
    // SAFETY: registration, `bind` and `init` have set the extra info, the bind data and the
    // init data, which outlive the call. The chunk has the columns that `bind` added and
    // capacity for `duckdb_vector_size` rows.
    unsafe {
        contain(info, ffi::duckdb_function_set_error, || {
            let registered =
                &*ffi::duckdb_function_get_extra_info(info).cast::<Registered<Function<C>, C>>();
            let args = &*ffi::duckdb_function_get_bind_data(info).cast::<Args>();
            let call = &*ffi::duckdb_function_get_init_data(info).cast::<Mutex<Call>>();
            let mut call = call.lock();

            // A call that fails or panics must not be started again, so it is first marked as one
            // without rows.
            let is_first = call.is_none();
            let rows = call.get_or_insert_with(|| Box::new(std::iter::empty()));
            if is_first {
                // The call is on its thread now, so the parked workers can resume.
                registered.context.workers().set(None);
                *rows = (registered.function.start)(&registered.context, args)?;
            }

            let limit = ffi::duckdb_vector_size() as usize;
            let mut filled = 0;
            while filled < limit {
                let Some(row) = rows.next() else { break };
                let row = row?;
                let columns = registered.function.columns;
                assert_eq!(row.len(), columns.len(), "a field for each column");
                for (column, (field, (_, kind))) in row.iter().zip(columns).enumerate() {
                    let vector = ffi::duckdb_data_chunk_get_vector(output, column as u64);
                    put(vector, filled, *kind, field);
                }
                filled += 1;
            }
            // Drop the exhausted iterator now, instead of when DuckDB frees the call.
            if filled == 0 {
                *rows = Box::new(std::iter::empty());
            }
            ffi::duckdb_data_chunk_set_size(output, filled as u64);
            Ok(())
        });
    }
}

/// Writes one field of a result row. Panics if the field does not have the column's kind.
///
/// # Safety
/// `row` is within the vector's capacity, and the vector's type is the one of `kind`.
unsafe fn put(vector: ffi::duckdb_vector, row: usize, kind: Kind, field: &Field) {
    // SAFETY: guaranteed by the caller: each arm writes the element type of its kind of column.
    unsafe {
        match (kind, field) {
            (_, Field::Null) => {
                ffi::duckdb_vector_ensure_validity_writable(vector);
                ffi::duckdb_validity_set_row_invalid(
                    ffi::duckdb_vector_get_validity(vector),
                    row as u64,
                );
            }
            (Kind::Integer | Kind::Timestamp, Field::Integer(value)) => {
                ffi::duckdb_vector_get_data(vector)
                    .cast::<i64>()
                    .add(row)
                    .write(*value);
            }
            (Kind::Double, Field::Double(value)) => {
                ffi::duckdb_vector_get_data(vector)
                    .cast::<f64>()
                    .add(row)
                    .write(*value);
            }
            (Kind::Boolean, Field::Boolean(value)) => {
                ffi::duckdb_vector_get_data(vector)
                    .cast::<bool>()
                    .add(row)
                    .write(*value);
            }
            (Kind::Text, Field::Text(text)) => assign_string(vector, row, text.as_bytes()),
            _ => panic!("a column of the kind {kind:?} is given {field:?}"),
        }
    }
}

/// Converts an argument of the given kind, and destroys it. A null pointer becomes NULL.
///
/// # Safety
/// `value` is null or a value that the caller owns.
unsafe fn take_value(mut value: ffi::duckdb_value, kind: Kind) -> Field {
    if value.is_null() {
        return Field::Null;
    }
    // SAFETY: guaranteed by the caller; the text that DuckDB allocates is copied and freed.
    unsafe {
        let field = match kind {
            // This precedes the test for NULL, so that an explicit NULL differs from an omitted
            // argument.
            Kind::Any => Field::Values(values_of(value)),
            _ if ffi::duckdb_is_null_value(value) => Field::Null,
            Kind::Integer | Kind::Timestamp => Field::Integer(ffi::duckdb_get_int64(value)),
            Kind::Double => Field::Double(ffi::duckdb_get_double(value)),
            Kind::Boolean => Field::Boolean(ffi::duckdb_get_bool(value)),
            Kind::Texts => {
                let items = (0..ffi::duckdb_get_list_size(value))
                    .map(|at| take_value(ffi::duckdb_get_list_child(value, at), Kind::Text));
                // NULL becomes the empty string, which matches no name.
                let texts = items.map(|item| match item {
                    Field::Text(text) => text,
                    _ => String::new(),
                });
                Field::Texts(texts.collect())
            }
            Kind::Text | Kind::Duration | Kind::Version => {
                Field::optional(take_text(ffi::duckdb_get_varchar(value)))
            }
        };
        ffi::duckdb_destroy_value(&mut value);
        field
    }
}

/// Returns the DuckDB type with which a parameter or a column of this kind is declared.
pub(super) fn logical_type(kind: Kind) -> LogicalType {
    let id = match kind {
        Kind::Text | Kind::Texts => ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR,
        Kind::Integer => ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT,
        Kind::Double => ffi::DUCKDB_TYPE_DUCKDB_TYPE_DOUBLE,
        Kind::Boolean => ffi::DUCKDB_TYPE_DUCKDB_TYPE_BOOLEAN,
        Kind::Timestamp => ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP,
        // These accept arguments of several types, which `take_value` converts.
        Kind::Any | Kind::Duration | Kind::Version => ffi::DUCKDB_TYPE_DUCKDB_TYPE_ANY,
    };
    // SAFETY: the guards own the new types, and a list copies the type of its items.
    unsafe {
        let logical = LogicalType(ffi::duckdb_create_logical_type(id));
        if kind == Kind::Texts {
            LogicalType(ffi::duckdb_create_list_type(logical.0))
        } else {
            logical
        }
    }
}

/// Runs a callback; a failure or a panic in it becomes the query's error.
///
/// # Safety
/// `info` is valid for `set_error`.
pub(super) unsafe fn contain<I>(
    info: I,
    set_error: unsafe fn(I, *const c_char),
    callback: impl FnOnce() -> Result<()>,
) {
    let message = match catch_unwind(AssertUnwindSafe(callback)) {
        Ok(Ok(())) => return,
        // `label` gives a message the form `maniac: KIND: MESSAGE`.
        Ok(Err(error)) => error.kind().label(error),
        // DuckDB has reached its memory limit, which is not a defect.
        Err(ref panic) if let Some(AllocationError(message)) = panic.downcast_ref() => {
            maniac_base::Kind::Unavailable.label(message)
        }
        Err(panic) => {
            let reason = match panic.downcast_ref::<&str>() {
                Some(text) => text.to_string(),
                None => panic.downcast_ref::<String>().cloned().unwrap_or_default(),
            };
            maniac_base::Kind::Internal
                .label(format!("maniac panicked; this is a defect: {reason}"))
        }
    };
    // SAFETY: guaranteed by the caller; DuckDB copies the message.
    unsafe { set_error(info, c_string(&message).as_ptr()) };
}

pub(super) unsafe extern "C" fn destroy<T>(data: *mut c_void) {
    // SAFETY: DuckDB calls this once, with the pointer from `Box::<T>::into_raw`.
    let owned = unsafe { Box::from_raw(data.cast::<T>()) };
    // A panic in the destructor must not unwind into DuckDB.
    let _ = catch_unwind(AssertUnwindSafe(|| drop(owned)));
}

/// Converts a text for the C API. NUL bytes become spaces.
pub(super) fn c_string(text: &str) -> CString {
    CString::new(text.replace('\0', " ")).unwrap_or_default()
}

//! `_maniac_command_socket`, through which the `maniac` command controls a DuckDB of its own.
//!
//! `maniac_route::protocol` defines the messages. The sockets last as long as the process. See
//! docs/design/services.md#served-mirrors.
//!
//! Each process of that command sends one request on each connection.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Read, Write};
use std::net::Shutdown;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::os::{LocalListener, LocalStream};
use maniac_disk::threads;
use maniac_duckdb_host::sessions::Lease;
use maniac_duckdb_host::{
    Activity, Field, Function, Parameter, Session, busy, is_out_of_memory, is_refused_by_storage,
    without_statement,
};
use maniac_mirror::Mirror;
use maniac_model::error::{DatabaseCause, Error, ErrorClass, Result};
use maniac_model::sql::{Name, Sql, ident, sql};
use maniac_monitor::Observer;
use maniac_route::protocol::{Command, CommandOutcome, Format, Reply, receive, send};
use maniac_sink::state;
use maniac_status::{ReportedState, StatusReply};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::monitor::InstanceObserver;
use super::wait_options::WaitOptions;
use super::{access, declaration, query_output, tenants};
use crate::instance::Instance;

const CHUNK_BYTES: usize = 256 << 10;
const IO_TIMEOUT: Duration = Duration::from_secs(60);
const WAIT_TIMEOUT: Duration = Duration::from_mins(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The pool must keep connections for the mirror.
const MAX_CONCURRENT_QUERIES: usize = 12;
/// DuckDB's planner recurses.
const STACK_BYTES: usize = 8 << 20;

pub(crate) static LISTEN: Function<Instance> = Function {
    name: "_maniac_command_socket",
    description: "Answers the maniac command on a local socket.",
    parameters: &[Parameter::Positional(
        "name",
        maniac_duckdb_host::Kind::Text,
    )],
    columns: &[("name", maniac_duckdb_host::Kind::Text)],
    is_long: |_, _| false,
    start: |instance, args| {
        access::check_listening(instance, LISTEN.name)?;
        let name = args.text_at(0, "the socket's name")?;
        let observer = InstanceObserver::new(instance);
        let server = CommandServer {
            instance: Arc::downgrade(instance),
            observer,
            label: Mutex::default(),
            queries: 0.into(),
            has_refused_lake: false.into(),
        };
        Arc::new(server).listen(&name).map_err(Error::source)?;
        Ok(Box::new(std::iter::once(Ok(vec![Field::text(name)]))))
    },
};

struct CommandServer {
    instance: Weak<Instance>,
    observer: InstanceObserver,
    /// The description that the parent process has left for other commands.
    label: Mutex<String>,
    /// The number of SELECT commands that are being answered.
    queries: AtomicUsize,
    /// True once a query has shown that the storage of a lake refuses this process's credentials.
    has_refused_lake: AtomicBool,
}

impl CommandServer {
    /// Starts a thread that accepts connections on the socket `name`, and gives each a thread.
    fn listen(self: Arc<Self>, name: &str) -> io::Result<()> {
        let listener = LocalListener::bind(name, IO_TIMEOUT)?;
        spawn(move || {
            while self.instance.strong_count() > 0 {
                let server = self.clone();
                // If a thread or a reply fails, the command sees a closed connection.
                let started = match listener.accept() {
                    Ok(stream) => spawn(move || drop(server.respond(&stream))),
                    Err(error) => Err(error),
                };
                // `accept` has timed out or failed, or no thread could be started. Pause, so that
                // the loop cannot spin.
                if started.is_err() {
                    thread::sleep(RETRY_INTERVAL);
                }
            }
        })
    }

    fn respond(self: &Arc<Self>, stream: &LocalStream) -> io::Result<()> {
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        let command = receive(stream)?;
        let outcome = match threads::catch(|| self.answer(command, stream)) {
            Ok(outcome) => outcome,
            Err(panic) => Err(Error::with_kind(Kind::Internal, panic)),
        };
        let outcome: CommandOutcome = match outcome {
            Ok(result) => Ok(result.to_string()),
            Err(error) => Err((error.kind().codes().name.into(), without_statement(&error))),
        };

        // Close the connection even if the reply fails, because that ends `cancellable`'s thread.
        let sent = send(stream, &Reply::Done(outcome));
        let closed = stream.shutdown(Shutdown::Both);
        sent.and(closed)
    }

    /// Runs a command, and returns its result as JSON. Only `Select` writes to `stream` meanwhile.
    fn answer(self: &Arc<Self>, command: Command, stream: &LocalStream) -> Result<Value> {
        // The guard delays the exit of the process while this thread calls DuckDB.
        let (_busy, instance) = busy()
            .zip(self.instance.upgrade())
            .ok_or_else(|| Error::with_kind(maniac_base::Kind::Unavailable, "DuckDB is exiting"))?;
        Ok(match command {
            // The answer is false if another process has that socket.
            Command::Listen(socket) => match self.clone().listen(&socket) {
                Ok(()) => true.into(),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => false.into(),
                Err(error) => return Err(Error::source(error)),
            },
            // The answer is the previous label.
            Command::SetLabel(label) => std::mem::replace(&mut *self.label.lock(), label).into(),
            Command::Label => self.label.lock().clone().into(),
            Command::Status(mirror) => {
                // Fail unless the name is that of a set or of a mirror.
                if instance.tenant_set(&mirror).is_none() {
                    instance.mirror(&mirror)?;
                }
                let mirrors = self.observer.mirrors();
                let has_failed = |has_cause: fn(&str) -> bool| {
                    let mut failed = mirrors
                        .iter()
                        .filter(|row| row.state == ReportedState::Error);
                    failed.any(|row| row.last_error.as_deref().is_some_and(has_cause))
                };
                let lacks_memory = has_failed(is_out_of_memory);
                let lacks_credentials = has_failed(is_refused_by_storage)
                    || self.has_refused_lake.load(Ordering::Acquire);
                let tiers = self.observer.tiers();
                json!(StatusReply {
                    mirrors,
                    lacks_memory,
                    lacks_credentials,
                    tiers
                })
            }
            Command::Declare { mirror, path, text } => {
                declaration::declare(&instance, mirror.into(), path, &text)?.into()
            }
            Command::Storage => json!(self.observer.storage()),
            Command::Execute(sql) => {
                let mut session = instance.sessions.lease()?;
                cancellable(&mut session, stream, |session| {
                    session.run(&Sql::unchecked(&sql))
                })?
                .into()
            }
            Command::Value(sql) => instance
                .sessions
                .lease()?
                .value(&Sql::unchecked(&sql))?
                .into(),
            Command::Wait {
                mirror,
                query,
                allows_stale,
            } => {
                let options = WaitOptions {
                    timeout: WAIT_TIMEOUT,
                    allows_stale,
                };
                wait(&instance, &mirror, query.as_deref(), options)?;
                Value::Null
            }
            Command::Select {
                mirror,
                sql,
                format,
            } => {
                let other_queries = self.queries.fetch_add(1, Ordering::AcqRel);
                // A query beyond the limit is not run, and its answer is null instead of a list of
                // warnings.
                let warnings = if other_queries < MAX_CONCURRENT_QUERIES {
                    query(&instance, &mirror, &sql, format, stream)
                        .map(Some)
                        .map_err(blame_query)
                } else {
                    Ok(None)
                };
                self.queries.fetch_sub(1, Ordering::AcqRel);
                // An idle mirror does not notice that its credentials have expired.
                if warnings.as_ref().is_err_and(is_refusal) && has_refused_lake(&instance) {
                    self.has_refused_lake.store(true, Ordering::Release);
                }
                warnings?.into()
            }
        })
    }
}

fn is_refusal(error: &Error) -> bool {
    is_refused_by_storage(&error.to_string())
}

/// Returns true if the storage refuses to read a mirror's own state. A query can name other files.
fn has_refused_lake(instance: &Instance) -> bool {
    let mirrors = instance.mirrors();
    let lake = mirrors.iter().find_map(|mirror| mirror.in_lake());
    let (Some(lake), Ok(session)) = (lake, instance.sessions.lease()) else {
        return false;
    };
    state::read(&session, &lake.target).is_err_and(|error| is_refusal(&error))
}

/// Waits until a mirror or a set has all earlier commits. Fails if `query` may read the history
/// of a stopped table, or without a query, if any table has stopped.
fn wait(instance: &Instance, name: &str, query: Option<&str>, options: WaitOptions) -> Result<()> {
    let mirrors = match instance.tenant_set(name) {
        Some(set) => {
            tenants::wait(&set, options)?;
            let mut mirrors = tenants::mirrors(&set);
            // The combined views refuse a stopped table themselves, so a query concerns only the
            // tenants whose schemas it names.
            mirrors.retain(|mirror| query.is_none_or(|query| mentions(query, &mirror.name)));
            mirrors
        }
        None => {
            let mirror = instance.mirror(name)?;
            options.catch_up(&*mirror.source)?;
            mirror.wait(mirror.source.head()?, options.timeout)?;
            vec![mirror]
        }
    };
    for mirror in mirrors {
        let checked = maniac_mirror::check_tables(&mirror);
        if checked.is_err() && query.is_none_or(|query| may_read_stopped_history(&mirror, query)) {
            return checked;
        }
    }
    Ok(())
}

/// Returns true if a query names the history of a stopped table, which does not fail by itself.
fn may_read_stopped_history(mirror: &Mirror, query: &str) -> bool {
    let report = mirror.report();
    let stopped = report.stopped.keys();
    let mut histories = stopped.filter_map(|source| report.mappings.history_of(source));
    histories.any(|history| mentions(query, &history.name))
}

/// Returns true if SQL text has all words of a name, in any case.
fn mentions(sql: &str, name: &str) -> bool {
    let words = |text: &str| {
        let words = text
            .split(|letter: char| !letter.is_alphanumeric() && letter != '_')
            .filter(|word| !word.is_empty());
        words.map(str::to_lowercase).collect::<BTreeSet<_>>()
    };
    words(name).is_subset(&words(sql))
}

/// Runs one SELECT in the mirror's schema, writes its result, and returns the warnings for it.
fn query(
    instance: &Instance,
    name: &str,
    text: &str,
    format: Format,
    stream: &LocalStream,
) -> Result<Vec<String>> {
    let may_open_files = access::is_unrestricted(instance)?;
    let mut session = instance.sessions.lease()?;
    let enter = |catalog: &str| session.run(&sql!("USE {}.{}", ident(catalog), ident(name)));
    if let Some(set) = instance.tenant_set(name) {
        // A set has a schema only if it combines its tenants, so ignore a failure to enter it.
        if let Some(tenant) = tenants::mirrors(&set).first() {
            let _ = enter(&tenant.target.catalog);
        }
    } else {
        enter(&instance.mirror(name)?.target.catalog)?;
    }

    let mut out = BufWriter::with_capacity(CHUNK_BYTES, Chunks(stream));
    let written = cancellable(&mut session, stream, |session| {
        query_output::write(session, text, format, may_open_files, &mut out)
    });
    // The connection returns to the pool, so undo the `USE` even if the query has failed.
    session.run("RESET search_path")?;

    // The process runs only this mirror or its tenants, so collect the warnings of all mirrors.
    let mut messages = BTreeSet::new();
    for mirror in &instance.mirrors() {
        messages.extend(warnings(mirror, text));
    }
    let messages = Vec::from_iter(messages);
    match written {
        // The query may have failed on a table or a column that waits, which a warning explains.
        Err(error) if !messages.is_empty() => {
            let message = format!("{error}\nwarning: {}", messages.join("\nwarning: "));
            return Err(Error::with_kind(error.kind(), message));
        }
        written => written?,
    }
    out.flush().map_err(Error::source)?;
    Ok(messages)
}

/// Returns the warnings about the tables whose names occur in a query, or all if a view's does.
fn warnings(mirror: &Mirror, query: &str) -> Vec<String> {
    let report = mirror.report();
    let is_named = |name: &Name| mentions(query, name);
    let mut views = report
        .views
        .iter()
        .map(|view| &view.name)
        .chain(report.materialized_views.iter().map(|view| &view.name));
    let names_view = views.any(is_named);
    report
        .warnings
        .into_iter()
        .filter(|warning| names_view || is_named(&warning.subject))
        .map(|warning| warning.message)
        .collect()
}

/// Sends each write as one message of output.
struct Chunks<'a>(&'a LocalStream);

impl Write for Chunks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        send(self.0, &Reply::<CommandOutcome>::Output(chunk.to_vec()))?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs `work`, and interrupts its statement when the command closes the connection.
fn cancellable<T>(
    session: &mut Lease,
    stream: &LocalStream,
    work: impl FnOnce(&Session) -> Result<T>,
) -> Result<T> {
    let mut stream = stream.try_clone().map_err(Error::source)?;
    let activity = Arc::<Activity>::default();
    session.set_activity(activity.clone());
    // Only an announced statement can be interrupted. Its label is not used.
    let _running = session.announce("");
    let watch = move || {
        // The command sends nothing more, so this read returns when the connection closes.
        while let Err(error) = stream.read(&mut [0]) {
            if error.kind() != io::ErrorKind::Interrupted {
                break;
            }
        }
        // Interrupt the statement, whatever its label and its duration, until it has ended.
        while activity.current().is_some() {
            activity.interrupt_if(|_, _| true);
            thread::sleep(RETRY_INTERVAL);
        }
    };
    let outcome = match spawn(watch) {
        Ok(()) => work(session),
        Err(error) => Err(Error::source(error)),
    };
    // The thread must not interrupt the next user of the session, so give that another activity.
    session.set_activity(Arc::default());
    outcome
}

/// A table that a query names and that does not exist is an error in the query.
fn blame_query(error: Error) -> Error {
    match error {
        Error::Database {
            class: ErrorClass::Other,
            cause: Some(DatabaseCause::MissingObject),
            ..
        } => Error::input(without_statement(&error)),
        error => error,
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    threads::spawn_with(
        thread::Builder::new()
            .name("maniac-command".into())
            .stack_size(STACK_BYTES),
        work,
    )?;
    Ok(())
}

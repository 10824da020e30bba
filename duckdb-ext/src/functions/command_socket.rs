//! `_maniac_command_socket`, through which the `maniac` command controls a DuckDB of its own.
//!
//! A connection carries one request, which is a line of JSON. The reply is a line for each row, and
//! then an object with `result` or `error`. Closing the connection cancels the request. The sockets
//! last as long as the process. See docs/design/114-served-mirrors.md.

use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::net::Shutdown;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::os::{LocalListener, LocalStream};
use maniac_disk::threads;
use maniac_host::sessions::Lease;
use maniac_host::{Activity, Field, Function, Parameter, Session, busy, is_out_of_memory};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Sql, ident, literal, sql};
use maniac_monitor::Observer;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::monitor::InstanceObserver;
use super::{access, tenants};
use crate::instance::Instance;

const IO_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The pool must keep connections for the mirror.
const MAX_CONCURRENT_QUERIES: usize = 12;
/// DuckDB's planner recurses.
const STACK_BYTES: usize = 8 << 20;

pub static LISTEN: Function<Instance> = Function {
    name: "_maniac_command_socket",
    description: "Answers the maniac command on a local socket.",
    parameters: &[Parameter::Positional("name", maniac_host::Kind::Text)],
    columns: &[("name", maniac_host::Kind::Text)],
    is_long: |_, _| false,
    start: |instance, args| {
        if !access::is_unrestricted(instance)? {
            return Err(Error::input("cannot listen for the command, because enable_external_access is false"));
        }
        let (name, observer) = (args.text_at(0, "the socket's name")?, InstanceObserver::new(instance));
        let server =
            Server { instance: Arc::downgrade(instance), observer, label: Mutex::default(), queries: 0.into() };
        Arc::new(server).listen(&name).map_err(Error::source)?;
        Ok(Box::new(std::iter::once(Ok(vec![Field::text(name)]))))
    },
};

struct Server {
    instance: Weak<Instance>,
    observer: InstanceObserver,
    /// The description that the parent process has left for other commands.
    label: Mutex<Value>,
    queries: AtomicUsize,
}

impl Server {
    fn listen(self: Arc<Self>, name: &str) -> io::Result<()> {
        let listener = LocalListener::bind(name, IO_TIMEOUT)?;
        spawn(move || {
            while self.instance.strong_count() > 0 {
                let server = self.clone();
                // If a thread or a reply fails, the command sees a closed connection.
                if listener.accept().and_then(|stream| spawn(move || drop(server.respond(&stream)))).is_err() {
                    thread::sleep(RETRY_INTERVAL);
                }
            }
        })
    }

    fn respond(self: &Arc<Self>, stream: &LocalStream) -> io::Result<()> {
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        let (mut line, mut out) = (String::new(), BufWriter::new(stream));
        BufReader::new(stream).read_line(&mut line)?;
        let request = serde_json::from_str(&line)?;
        let outcome = threads::catch(|| self.answer(&request, &mut out));
        let last = match outcome.unwrap_or_else(|panic| Err(Error::with_kind(Kind::Internal, panic))) {
            Ok(result) => json!({"result": result}),
            Err(error) => json!({"error": error.kind().label(without_statement(&error))}),
        };
        writeln!(out, "{last}").and_then(|()| out.flush()).and(stream.shutdown(Shutdown::Both))
    }

    fn answer(self: &Arc<Self>, request: &Value, out: &mut BufWriter<&LocalStream>) -> Result<Value> {
        let (text, stream) = (|name: &str| request[name].as_str().unwrap_or_default(), *out.get_ref());
        let (_busy, instance) =
            busy().zip(self.instance.upgrade()).ok_or_else(|| Error::source("DuckDB is exiting"))?;
        Ok(match text("action") {
            "listen" => match self.clone().listen(text("socket")) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => false.into(),
                outcome => outcome.map(|()| true).map_err(Error::source)?.into(),
            },
            "set_label" => std::mem::replace(&mut self.label.lock(), request["label"].clone()),
            "label" => self.label.lock().clone(),
            "status" => {
                if instance.tenant_set(text("mirror")).is_none() {
                    instance.mirror(text("mirror"))?;
                }
                let mirrors = self.observer.mirrors();
                let lacks_memory = mirrors
                    .iter()
                    .any(|row| row["state"] == "Error" && row["last_error"].as_str().is_some_and(is_out_of_memory));
                json!({"mirrors": mirrors, "lacks_memory": lacks_memory, "tiers": self.observer.tiers()})
            }
            "storage" => self.observer.storage().into(),
            "execute" => {
                let mut session = instance.sessions.lease()?;
                cancellable(&mut session, stream, |session| session.run(&Sql::unchecked(text("sql"))))?.into()
            }
            "value" => instance.sessions.lease()?.value(&Sql::unchecked(text("sql")))?.into(),
            "query" => {
                let columns = match self.queries.fetch_add(1, Ordering::AcqRel) {
                    0..MAX_CONCURRENT_QUERIES => query(&instance, text("mirror"), text("sql"), out).map(Some),
                    _ => Ok(None),
                };
                self.queries.fetch_sub(1, Ordering::AcqRel);
                columns?.into()
            }
            action => return Err(Error::input(format!("the mirror does not know '{action}': restart its service"))),
        })
    }
}

/// Runs one SELECT in the mirror's schema, writes its rows, and returns the names of its columns.
/// The result is complete before the first write, so a slow reader keeps no transaction open.
fn query(instance: &Instance, name: &str, text: &str, out: &mut BufWriter<&LocalStream>) -> Result<Vec<String>> {
    let (mut session, stream) = (instance.sessions.lease()?, *out.get_ref());
    let enter = |catalog: &str| session.run(&sql!("USE {}.{}", ident(catalog), ident(name)));
    match instance.tenant_set(name) {
        // A set has a schema only if it combines its tenants.
        Some(set) => drop(tenants::mirrors(&set).first().map(|tenant| enter(&tenant.target.catalog))),
        None => drop(enter(&instance.mirror(name)?.target.catalog)?),
    }
    let statement = sql!("SELECT COLUMNS(*)::VARCHAR, typeof(COLUMNS(*)) FROM query({})", literal(text));
    let columns = cancellable(&mut session, stream, |session| {
        session.for_each_row(&statement, &mut |mut values| {
            let types = values.split_off(values.len() / 2);
            let cells = values.into_iter().zip(types).map(|(text, type_name)| Some(to_json(text?, &type_name?)));
            writeln!(out, "{}", cells.collect::<Value>()).map_err(Error::source)
        })
    });
    session.run("RESET search_path")?;
    columns.map(|columns| columns[..columns.len() / 2].to_vec())
}

/// Runs `work`, and interrupts its statement when the command closes the connection.
fn cancellable<T>(session: &mut Lease, stream: &LocalStream, work: impl FnOnce(&Session) -> Result<T>) -> Result<T> {
    let (mut stream, activity) = (stream.try_clone().map_err(Error::source)?, Arc::<Activity>::default());
    session.set_activity(activity.clone());
    let _running = session.announce("");
    let watch = move || {
        while stream.read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {}
        while activity.current().is_some() {
            activity.interrupt_if(|_, _| true);
            thread::sleep(RETRY_INTERVAL);
        }
    };
    let outcome = spawn(watch).map_err(Error::source).and_then(|()| work(session));
    // The thread must not interrupt the next user of the session.
    session.set_activity(Arc::default());
    outcome
}

/// Returns a number or a boolean if that represents the value exactly, and otherwise the text.
fn to_json(text: String, type_name: &str) -> Value {
    let real = || text.parse().ok().and_then(serde_json::Number::from_f64).map(Value::Number);
    let integer = || text.parse::<i64>().ok().map(Value::from);
    let is_short = || text.trim_matches(['-', '0', '.']).replace('.', "").len() <= f64::DIGITS as usize;
    let exact = match type_name {
        "BOOLEAN" => Some((text == "true").into()),
        "FLOAT" | "DOUBLE" => real(),
        name if name.ends_with("INT") || name.ends_with("INTEGER") => integer(),
        name if name.starts_with("DECIMAL") => integer().or_else(|| real().filter(|_| is_short())),
        _ => None,
    };
    exact.unwrap_or(Value::String(text))
}

/// DuckDB's message quotes the statement, which may contain a secret.
fn without_statement(error: &Error) -> String {
    match error {
        Error::Database { message, .. } => message
            .split("\nLINE ")
            .next()
            .unwrap_or_default()
            .trim()
            .trim_start_matches("Invalid Input Error: ")
            .into(),
        error => error.to_string(),
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    threads::spawn_with(thread::Builder::new().name("maniac-command".into()).stack_size(STACK_BYTES), work).map(drop)
}

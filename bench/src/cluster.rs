//! Three nodes on this machine, against one alone and against etcd, and how long writes stop when
//! the leader is killed.
//!
//! The leader runs in this process, and so do its writers, as in an application. All data is on one
//! disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use maniac_sql_tests::cluster::{Node, PAUSE, STEADY, cluster_of, number as one_number, under_load, unite};
use maniac_sql_tests::port::Port;
use maniac_sql_tests::{Kind, Session, Tools};
use rusqlite::Connection;
use rustix::time::ClockId;

use crate::engine::{Engine, scratch};
use crate::etcd::Etcd;
use crate::figures::{Table, median, number, percentile, processor_seconds};
use crate::{Outcome, Write, scale};

const ROUNDS: usize = 3;
const KILLS: usize = 20;
const WRITERS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(60);

const COMMITS: usize = 200;
/// How many DuckDBs there are, and what they do.
const DUCKDBS: [(usize, Work); 6] =
    [(0, Work::Mirror), (1, Work::Mirror), (4, Work::Mirror), (4, Work::Receive), (4, Work::Idle), (4, Work::Other)];
const LEVELS: [&str; 3] = ["FULL", "NORMAL", "OFF"];

/// How many write, and to how many branches, or keys.
const SETUPS: [(&str, usize, usize); 3] =
    [("1 writer", 1, 1), ("16 writers, one branch", WRITERS, 1), ("16 writers, 16 branches", WRITERS, WRITERS)];

#[derive(Clone, Copy, PartialEq)]
enum Work {
    Mirror,
    /// The mirror is paused, and its copy of the store continues.
    Receive,
    /// It mirrors in the time that is left over.
    Idle,
    /// It has nothing to do with the cluster.
    Other,
}

struct Figures {
    /// The microseconds of each commit.
    times: Vec<f64>,
    /// Commits a second.
    rate: f64,
    /// This process's microseconds on a processor, for one commit.
    cost: f64,
}

const P50: fn(&Figures) -> f64 = |figures| percentile(&figures.times, 50.0);
const P99: fn(&Figures) -> f64 = |figures| percentile(&figures.times, 99.0);
const RATE: fn(&Figures) -> f64 = |figures| figures.rate;
const COST: fn(&Figures) -> f64 = |figures| figures.cost;

pub fn run() -> Outcome<String> {
    let directory = scratch()?;
    let alone = Leader::new(&directory.path().join("alone"))?;
    let cluster = Leader::new(&directory.path().join("cluster"))?;
    let others = cluster.found()?;
    let etcd = Etcd::start(&directory.path().join("etcd"))?;
    let mut table = Table::new(&[
        "",
        "one node, p50 us",
        "three nodes",
        "by one node",
        "etcd",
        "one node, commits/s",
        "three nodes",
        "etcd",
    ]);
    for (title, writers, branch_count) in SETUPS {
        let mut rounds: [Vec<Figures>; 3] = Default::default();
        for round in 0..ROUNDS {
            eprintln!("{title}, round {} of {ROUNDS}", round + 1);
            for side in 0..3 {
                let side = (side + round) % 3;
                rounds[side].push(match side {
                    0 => measure(writers, |n| writer(&alone.directory, n % branch_count))?,
                    1 => measure(writers, |n| writer(&cluster.directory, n % branch_count))?,
                    _ => measure(writers, |n| etcd.writer(n % branch_count))?,
                });
            }
        }
        let [p50, rate] = [P50, RATE].map(|figure| rounds.each_ref().map(|rounds| middle(rounds, figure)));
        let (ratio, p50, rate) = (format!("{:.1}x", p50[1] / p50[0]), p50.map(number), rate.map(number));
        table.row(&[title, &p50[0], &p50[1], &ratio, &p50[2], &rate[0], &rate[1], &rate[2]]);
    }
    let levels = levels(&cluster.directory)?;
    let followed = followed(directory.path(), &alone, &cluster, &others[0].address)?;
    drop((others, etcd, cluster, alone));
    let stops = failover()?;
    Ok(format!(
        "## A cluster\n\nThree nodes on one machine and disk. Each commit is one row, or one put, and on the disks of a \
         majority; the writers are threads of the leader's process, and etcd's clients speak gRPC to its first node. {:.1} s \
         a round; medians of {ROUNDS} rounds, all three in each.\n\n{}\nOne writer on three nodes, by `PRAGMA synchronous`:\n\n\
         {levels}\nOne writer, while DuckDBs follow the second node, each with a copy of its own. They share the cores with \
         the nodes. Paused mirrors still get every commit; idle ones (`SCHED_IDLE`) get only the time that is left over. The \
         last four have nothing to do with the cluster, and insert into tables of their own:\n\n{followed}\n\
         The leader is killed {} times while another node writes without pause. The third one has its next commit after {} ms \
         (least, quartiles and most).\n\nThe process that runs a node is killed as often. Another one on its machine has its \
         next commit after {} ms at a follower, and after {} ms at the leader.\n",
        seconds(),
        table.finish(),
        stops.len(),
        quartiles(&stops),
        quartiles(&takeovers(2)?),
        quartiles(&takeovers(0)?),
    ))
}

/// The median of a figure over rounds.
fn middle(rounds: &[Figures], figure: fn(&Figures) -> f64) -> f64 {
    median(&rounds.iter().map(figure).collect::<Vec<_>>())
}

fn levels(cluster: &Path) -> Outcome<String> {
    let mut rounds = LEVELS.map(|_| Vec::new());
    for _ in 0..ROUNDS {
        for (level, rounds) in LEVELS.iter().zip(&mut rounds) {
            rounds.push(measure(1, |n| writer_with(cluster, n, level))?);
        }
    }
    let mut table = Table::new(&["", "p50 us", "p99 us", "commits/s"]);
    for (level, rounds) in LEVELS.iter().zip(&rounds) {
        let [p50, p99, rate] = [P50, P99, RATE].map(|figure| number(middle(rounds, figure)));
        table.row(&[level, &p50, &p99, &rate]);
    }
    Ok(table.finish())
}

fn followed(directory: &Path, alone: &Leader, cluster: &Leader, address: &str) -> Outcome<String> {
    let mut table = Table::new(&[
        "DuckDBs",
        "p50 us",
        "by one node",
        "commits/s",
        "the leader's processor time, us a commit",
        "ms until one shows a commit",
    ]);
    let (mut mirrors, stores) = (Vec::new(), [&alone.directory, &cluster.directory]);
    for (count, work) in DUCKDBS {
        if work == Work::Other {
            mirrors.clear();
        }
        while work != Work::Other && mirrors.len() < count {
            mirrors.push(mirror(directory, address, mirrors.len())?);
        }
        for process in mirrors.iter().filter_map(Session::process_id).filter(|_| work == Work::Idle) {
            let idle = ["--all-tasks", "--idle", "--pid", "0", &process.to_string()];
            Command::new("chrt").args(idle).status()?.success().then_some(()).ok_or("chrt has failed")?;
        }
        let (mut one, mut three) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let others = (0..count).filter(|_| work == Work::Other).map(|_| inserter(directory));
            let others = others.collect::<Outcome<Vec<Session>>>()?;
            for mirror in mirrors.iter_mut().filter(|_| work == Work::Receive) {
                mirror.run("CALL maniac_pause('shop')")?;
            }
            three.push(measure(1, |n| writer(stores[1], n))?);
            for mut other in others {
                other.kill()?;
            }
            for mirror in &mut mirrors {
                mirror.run("CALL maniac_resume('shop'); CALL maniac_wait('shop')")?;
            }
            one.push(measure(1, |n| writer(stores[0], n))?);
        }
        let shown = mirrors.first_mut().filter(|_| work == Work::Mirror).map(|mirror| delay(cluster, mirror));
        let what = match work {
            Work::Mirror => "",
            Work::Receive => ", paused",
            Work::Idle => ", idle",
            Work::Other => " others",
        };
        table.row(&[
            &format!("{count}{what}"),
            &number(middle(&three, P50)),
            &format!("{:.1}x", middle(&three, P50) / middle(&one, P50)),
            &number(middle(&three, RATE)),
            &number(middle(&three, COST)),
            &shown.transpose()?.unwrap_or_default(),
        ]);
    }
    Ok(table.finish())
}

fn quartiles(values: &[f64]) -> String {
    [0.0, 25.0, 50.0, 75.0, 100.0].map(|percent| number(percentile(values, percent))).join(", ")
}

fn seconds() -> f64 {
    5.0 / scale() as f64
}

/// Runs `writers` threads for one round. `writer` creates the work of each from its index.
fn measure(writers: usize, writer: impl Fn(usize) -> Outcome<Write> + Sync) -> Outcome<Figures> {
    let (ready, length) = (AtomicUsize::new(0), Duration::from_secs_f64(seconds()));
    let run = |n: usize| -> Result<Vec<f64>, String> {
        let begun = writer(n).map_err(|error| error.to_string());
        ready.fetch_add(1, Ordering::AcqRel);
        let mut write = begun?;
        while ready.load(Ordering::Acquire) < writers {
            std::thread::yield_now();
        }
        let (start, mut times) = (Instant::now(), Vec::new());
        while start.elapsed() < length {
            let begin = Instant::now();
            write().map_err(|error| error.to_string())?;
            times.push(begin.elapsed().as_secs_f64() * 1e6);
        }
        Ok(times)
    };
    let (run, before) = (&run, processor_seconds(ClockId::ProcessCPUTime));
    let times = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..writers).map(|n| scope.spawn(move || run(n))).collect();
        writers.into_iter().map(|writer| writer.join().expect("no panic")).collect::<Result<Vec<_>, _>>()
    })?;
    let (times, used) = (times.concat(), processor_seconds(ClockId::ProcessCPUTime) - before);
    let commits = times.len() as f64;
    Ok(Figures { times, rate: commits / length.as_secs_f64(), cost: used * 1e6 / commits })
}

/// A store of this process.
struct Leader {
    directory: PathBuf,
    connection: Connection,
}

impl Leader {
    fn new(directory: &Path) -> Outcome<Leader> {
        std::fs::create_dir_all(directory)?;
        let connection = Engine::Maniac.open(directory, "1")?;
        connection.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")?;
        for n in 1..WRITERS {
            connection.query_row("SELECT maniac_branch_create(?1)", [format!("b{n}")], |_| Ok(()))?;
        }
        Ok(Leader { directory: directory.to_owned(), connection })
    }

    /// Makes the store the first node of a cluster. The others are processes.
    fn found(&self) -> Outcome<Vec<Node>> {
        let port = Port::reserve()?;
        let address = port.address.to_string();
        let call = |sql: &str| self.connection.query_row(sql, [], |_| Ok(()));
        call(&format!(r#"SELECT maniac_cluster_create('{{"id": 1, "listen": "{address}"}}')"#))?;
        let mut nodes: Vec<Node> = [2, 3].map(|id| Node::new(&Tools::find(), &self.directory, id)).into();
        for node in &mut nodes {
            node.start(Some(&address));
            call(&format!("SELECT maniac_cluster_add({}, '{}')", node.id, node.address))?;
        }
        Ok(nodes)
    }
}

/// Creates a writer for a branch of a local store.
fn writer(directory: &Path, branch: usize) -> Outcome<Write> {
    writer_with(directory, branch, "FULL")
}

fn writer_with(directory: &Path, branch: usize, synchronous: &str) -> Outcome<Write> {
    let name = if branch == 0 { "main".to_owned() } else { format!("b{branch}") };
    let connection = Engine::Maniac.open_with(directory, "1", &format!("&branch={name}"))?;
    connection.busy_timeout(TIMEOUT)?;
    connection.pragma_update(None, "synchronous", synchronous)?;
    Ok(Box::new(move || {
        let written = connection.prepare_cached("INSERT INTO t(v) VALUES (1)")?.execute([]);
        let reason = |_| connection.query_row("SELECT maniac_last_error()", [], |row| row.get::<_, String>(0));
        written.map(drop).or_else(|error| Err(reason(error)?.into()))
    }))
}

/// A DuckDB that follows a node, as from a machine of its own.
fn mirror(directory: &Path, address: &str, n: usize) -> Outcome<Session> {
    let mut duckdb = Session::new(Kind::Duckdb, &Tools::find(), directory);
    let attach = format!(
        "CALL maniac_attach('maniac://{address}/main?cache_dir=copy{n}', schema := 'shop', mode := 'streaming')"
    );
    duckdb.run(&attach).map_err(|error| error.to_string())?;
    Ok(duckdb)
}

/// A DuckDB that commits a few rows at a time to a table of its own, as a mirror does, until it is
/// killed.
fn inserter(directory: &Path) -> Outcome<Session> {
    let script = directory.join("inserts.sql");
    if !script.exists() {
        std::fs::write(script, "INSERT INTO t SELECT i, 1 FROM range(10) AS r(i);\n".repeat(200_000))?;
    }
    let mut duckdb = Session::new(Kind::Duckdb, &Tools::find(), directory);
    duckdb.run("CREATE TABLE t(id BIGINT, v BIGINT)")?;
    duckdb.send(".read inserts.sql")?;
    Ok(duckdb)
}

/// From the beginning of a commit until a DuckDB shows it.
fn delay(cluster: &Leader, duckdb: &mut Session) -> Outcome<String> {
    let mut write = writer(&cluster.directory, 0)?;
    let mut times = Vec::new();
    for _ in 0..COMMITS {
        let begin = Instant::now();
        write()?;
        let newest: i64 = cluster.connection.query_row("SELECT max(id) FROM t", [], |row| row.get(0))?;
        while one_number(duckdb, "SELECT max(id) FROM shop.t")? < newest {}
        times.push(begin.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(number(median(&times)))
}

/// Kills the leader again and again. Gives the milliseconds until another node has committed
/// something.
fn failover() -> Outcome<Vec<f64>> {
    let (directory, tools) = (scratch()?, Tools::find());
    let mut nodes: Vec<Node> = (1..=3).map(|id| Node::new(&tools, directory.path(), id)).collect();
    nodes[0].session.run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)").map_err(|error| error.to_string())?;
    unite(&mut nodes, "");
    let (mut stops, mut keys) = (Vec::new(), BTreeSet::new());
    for kill in 0..KILLS.div_ceil(scale() as usize) {
        // One that has come back may take itself for the leader for a moment.
        let leader = loop {
            let says = |node: &mut Node| {
                one_number(&mut node.session, "SELECT ifnull(max(node), 0) FROM maniac_cluster WHERE role = 'leader'")
            };
            let said = nodes.iter_mut().map(says).collect::<Result<BTreeSet<i64>, _>>()?;
            match said.first() {
                Some(leader) if said.len() == 1 && *leader > 0 => break *leader as usize - 1,
                _ => std::thread::sleep(PAUSE),
            }
        };
        let [leader, heir, busy] = nodes.get_disjoint_mut([leader, (leader + 1) % 3, (leader + 2) % 3])?;
        // Without a busy timeout, a writer does not queue for the lease and keeps losing to the
        // other one.
        for node in [&mut *heir, &mut *busy] {
            node.session.run("PRAGMA busy_timeout = 10000")?;
        }
        // Far from the keys of the one that writes without pause.
        let key = (1 << 40) + 2 * kill;
        under_load(busy, &mut keys, || {
            std::thread::sleep(10 * PAUSE);
            heir.insert(key);
            leader.session.kill().expect("it runs");
            let killed = Instant::now();
            heir.insert(key + 1);
            stops.push(killed.elapsed().as_secs_f64() * 1000.0);
        });
        leader.start(None);
    }
    Ok(stops)
}

/// Kills the process that runs a node again and again; the first node leads. Gives the milliseconds
/// until another process there has committed.
fn takeovers(index: usize) -> Outcome<Vec<f64>> {
    let directory = scratch()?;
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", STEADY);
    let mut guest = Node::new(&Tools::find(), directory.path(), index + 1);
    let mut times = Vec::new();
    for kill in 0..KILLS.div_ceil(scale() as usize) {
        guest.insert(2 * kill);
        nodes[index].session.kill()?;
        let killed = Instant::now();
        guest.insert(2 * kill + 1);
        times.push(killed.elapsed().as_secs_f64() * 1000.0);
        std::mem::swap(&mut nodes[index].session, &mut guest.session);
    }
    Ok(times)
}

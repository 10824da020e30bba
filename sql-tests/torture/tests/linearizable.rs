//! Checks that the histories of clients of three nodes are linearizable under kills, freezes, slow
//! or full disks and one-way partitions. Local reads must see one snapshot, which may be stale.
//!
//! `MANIAC_SEED` chooses the faults, and `MANIAC_ROUNDS` their number. Network namespaces need
//! root. Without them the test is skipped, unless rounds were requested.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use maniac_sql_tests::cluster::{Node, certificates, number, pauses};
use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::session::Failure;
use maniac_sql_tests::{Session, SetOnDrop, Tools, Value};
use maniac_torture::engine::scratch;
use maniac_torture::faults::{ENOSPC, Fault, Faults, WRITES};
use maniac_torture::network::Network;
use porcupine_rs::{CheckResult, Model, Operation, check_operations_timeout};

const NODES: usize = 3;
const CLIENTS: usize = 6;
const PORT: u16 = 5001;
/// The checker gives up then, which is a failure too.
const TIMEOUT: Duration = Duration::from_secs(300);
/// How old a default read may be at the default election timeout.
const READ_BOUND: Duration = Duration::from_secs(4);

type Registers = [i64; 3];

/// A transaction: what it has read, if it has, and the register that it has set.
#[derive(Clone, Debug, PartialEq)]
struct Transaction {
    read: Option<Registers>,
    write: Option<(usize, i64)>,
}

#[derive(Clone, Debug)]
struct Store;

impl Model for Store {
    type State = Registers;
    type Op = Transaction;
    type Metadata = ();

    fn init() -> Registers {
        [0; 3]
    }

    fn step(state: &Registers, done: &Transaction) -> (bool, Registers) {
        let mut next = *state;
        if let Some((register, value)) = done.write {
            next[register] = value;
        }
        (done.read.is_none_or(|read| read == *state), next)
    }
}

fn operation(
    client: usize,
    transaction: Transaction,
    call_time: i64,
    return_time: i64,
) -> Operation<Store> {
    Operation {
        client_id: Some(client as u32),
        call_time,
        return_time,
        op: transaction,
        metadata: None,
    }
}

#[test]
fn the_checker_detects_violations() {
    let write = Transaction {
        read: None,
        write: Some((0, 1)),
    };
    let read = |value| Transaction {
        read: Some([value, 0, 0]),
        write: None,
    };
    let history = |first, second| {
        [
            operation(0, write.clone(), 0, 10),
            operation(1, read(first), 2, 4),
            operation(2, read(second), 5, 7),
        ]
    };
    let is_fine = |first, second| {
        check_operations_timeout(&history(first, second), TIMEOUT) == CheckResult::Ok
    };

    assert_eq!(
        [is_fine(0, 0), is_fine(0, 1), is_fine(1, 1), is_fine(1, 0)],
        [true, true, true, false]
    );
}

/// Returns true if a read has a value that had certainly been overwritten `READ_BOUND` before it
/// began. The linearizability checker would take too long for reads that overlap so many writes.
fn is_too_old(done: &[Operation<Store>], call: i64, read: Registers) -> bool {
    let oldest = call - READ_BOUND.as_nanos() as i64;
    read.into_iter().enumerate().any(|(register, value)| {
        let source = done
            .iter()
            .find(|write| write.op.write == Some((register, value)));
        // The initial value has no write.
        let written_by = source.map_or(-1, |write| write.return_time);
        done.iter().any(|later| {
            later.op.write.is_some_and(|(other, _)| other == register)
                && later.call_time > written_by
                && later.return_time < oldest
        })
    })
}

#[test]
fn the_checker_detects_old_reads() {
    let write = |value| Transaction {
        read: None,
        write: Some((0, value)),
    };
    let done = [
        operation(0, write(1), 0, 10),
        operation(0, write(2), 20, 30),
    ];
    let bound = READ_BOUND.as_nanos() as i64;

    assert!(!is_too_old(&done, bound + 30, [1, 0, 0]));
    assert!(!is_too_old(&done, bound + 31, [2, 0, 0]));
    assert!(is_too_old(&done, bound + 31, [1, 0, 0]));
    assert!(is_too_old(&done, bound + 11, [0, 0, 0]));
}

/// The clients' operations and their results.
struct History {
    start: Instant,
    done: Mutex<Vec<Operation<Store>>>,
    /// Writes with an unknown outcome, and writes that were refused.
    open: Mutex<Vec<Operation<Store>>>,
    refused: Mutex<Vec<i64>>,
    /// The start and the result of each read at the default level.
    bounded_reads: Mutex<Vec<(i64, Registers)>>,
    /// The last value that was written. Each write has a value of its own.
    last: AtomicI64,
    ends: AtomicBool,
}

fn registers(rows: &[Vec<Value>]) -> Registers {
    let value = |row: &Vec<Value>| match &row[0] {
        Value::Integer(value) => value.parse().unwrap(),
        other => panic!("{other:?}"),
    };
    rows.iter()
        .map(value)
        .collect::<Vec<i64>>()
        .try_into()
        .unwrap()
}

const READ: &str = "SELECT v FROM r ORDER BY k";

/// The registers as the node has them, by several statements of one transaction, between which
/// others commit.
fn read_one_by_one(session: &mut Session) -> Result<Registers, Failure> {
    session.run("PRAGMA maniac_read = 'local'; BEGIN")?;
    let read = (0..3).map(|register| {
        sleep(Duration::from_millis(5));
        session.run(&format!(
            "PRAGMA shrink_memory; SELECT v FROM r WHERE k = {register}"
        ))
    });
    Ok(registers(&read.collect::<Result<Vec<_>, _>>()?.concat()))
}

/// Whether the client got an error that says that a write did not commit. It is not asked again.
fn is_refused(session: &mut Session, error: &Failure) -> bool {
    let Failure::Refused(error) = error else {
        return false;
    };
    let reason = session.run("SELECT maniac_last_error()");
    let reason = reason.map_or_else(
        |error| error.to_string(),
        |rows| format!("{:?}", rows[0][0]),
    );
    error.contains("locked") || reason.contains("nothing was committed")
}

impl History {
    fn now(&self) -> i64 {
        self.start.elapsed().as_nanos() as i64
    }

    /// Reads at the default level, until the end.
    fn read_bounded(&self, session: &mut Session) {
        while !self.ends.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(50));
            let call = self.now();
            if let Ok(rows) = session.run(READ) {
                self.bounded_reads
                    .lock()
                    .unwrap()
                    .push((call, registers(&rows)));
            }
        }
    }

    /// One client's transactions, until the end.
    fn run(&self, client: usize, session: &mut Session, mut dice: Dice) {
        // Its node never shows less than it has shown to a read that began then.
        let mut has_read = 0;
        while !self.ends.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(dice.below(20)));
            // They are lost with a process.
            let settings = "PRAGMA busy_timeout = 1000; PRAGMA maniac_read = 'linearizable'";
            // No machine loses what it has written here, so that NORMAL is as good as FULL.
            let level = if dice.chance(50) { "NORMAL" } else { "FULL" };
            if session
                .run(&format!("{settings}; PRAGMA synchronous = {level}"))
                .is_err()
            {
                continue;
            }

            let call = self.now();
            let done = |transaction| {
                self.done
                    .lock()
                    .unwrap()
                    .push(operation(client, transaction, call, self.now()))
            };

            // A linearizable read.
            if dice.chance(40) {
                if let Ok(rows) = session.run(READ) {
                    done(Transaction {
                        read: Some(registers(&rows)),
                        write: None,
                    });
                    has_read = call;
                }
                continue;
            }

            // A local read, which may show any state since the last linearizable one began.
            if has_read > 0 && dice.chance(40) {
                if let Ok(read) = read_one_by_one(session) {
                    let transaction = Transaction {
                        read: Some(read),
                        write: None,
                    };
                    self.done.lock().unwrap().push(operation(
                        client,
                        transaction,
                        has_read,
                        self.now(),
                    ));
                    // So that few such reads overlap.
                    has_read = 0;
                }
                let _ = session.run("ROLLBACK");
                continue;
            }

            // A write, alone or in a transaction that reads first.
            let value = self.last.fetch_add(1, Ordering::Relaxed) + 1;
            let register = dice.below(3) as usize;
            let mut transaction = Transaction {
                read: None,
                write: Some((register, value)),
            };
            let update = format!("UPDATE r SET v = {value} WHERE k = {register}");
            let outcome = if dice.chance(50) {
                session.run(&update)
            } else {
                let begun = session
                    .run("BEGIN IMMEDIATE")
                    .and_then(|_| session.run(READ));
                match begun.and_then(|rows| session.run(&update).map(|_| rows)) {
                    Ok(rows) => {
                        transaction.read = Some(registers(&rows));
                        session.run("COMMIT")
                    }
                    Err(_) => {
                        let _ = session.run("ROLLBACK");
                        self.refused.lock().unwrap().push(value);
                        continue;
                    }
                }
            };

            match outcome {
                Ok(_) => done(transaction),
                Err(error) if is_refused(session, &error) => {
                    self.refused.lock().unwrap().push(value)
                }
                Err(_) => {
                    self.open
                        .lock()
                        .unwrap()
                        .push(operation(client, transaction, call, i64::MAX))
                }
            }
            let _ = session.run("ROLLBACK");
        }
    }
}

/// Sends a signal to processes of a machine.
fn signal(name: &str, processes: &[u32]) {
    // Some may have ended.
    for process in processes {
        maniac_sql_tests::process::signal(name, *process);
    }
}

/// What happens to one machine for one round.
#[derive(Clone, Copy, PartialEq)]
enum Mishap {
    KillAll,
    KillOldest,
    Freeze,
    /// What it sends to one other machine is lost.
    CutOneLink,
    SlowDisk,
    FullDisk,
    /// All that it sends is lost.
    Mute,
    /// All that it sends, and all that is sent to it, is lost.
    Isolate,
}

const MISHAPS: [Mishap; 8] = [
    Mishap::KillAll,
    Mishap::KillOldest,
    Mishap::Freeze,
    Mishap::CutOneLink,
    Mishap::SlowDisk,
    Mishap::FullDisk,
    Mishap::Mute,
    Mishap::Isolate,
];

#[test]
fn every_history_is_linearizable_in_a_network() {
    let network = Network::new(NODES).expect("network namespaces");
    let rounds =
        std::env::var("MANIAC_ROUNDS").map_or(8, |rounds| rounds.parse().expect("a number"));
    let mut dice = Dice::new("linearizable", 1);
    let directory = scratch();
    let directory = directory.path();
    certificates(directory);
    let tools = Tools::find();
    let disks: Vec<Faults> = (1..=NODES)
        .map(|n| Faults::new(directory, &format!("{n}.maniac")))
        .collect();
    let node = |n: usize| {
        let sqlite3 = network.program(n, &disks[n - 1].wrapper(), &tools.sqlite3, directory);
        let mut node = Node::new(
            &Tools {
                sqlite3,
                ..tools.clone()
            },
            directory,
            n,
        );
        node.address = format!("{}:{PORT}", Network::address(n));
        node
    };

    // Form the cluster.
    let settings = r#", "timeout": "1500 ms", "tls_cert": "by-ca.pem", "tls_key": "by-ca.key", "tls_ca": "ca.pem""#;
    let mut nodes: Vec<Node> = (1..=NODES).map(node).collect();
    let tables = "CREATE TABLE r(k INTEGER PRIMARY KEY, v); INSERT INTO r VALUES (0, 0), (1, 0), (2, 0); \
                  CREATE TABLE log(v); CREATE TRIGGER note AFTER UPDATE ON r BEGIN INSERT INTO log VALUES (new.v); END";
    nodes[0].session.run(tables).unwrap();
    // The timeouts are so short that a machine which stalls may exceed them, or change the leader.
    let first = nodes[0].address.clone();
    let mut pause = pauses("a cluster");
    for n in 0..NODES {
        while let Err(error) = nodes[n].try_start((n > 0).then_some(&first), settings) {
            println!("{error}");
            pause();
        }
        let add = format!(
            "SELECT maniac_cluster_add({}, '{}')",
            nodes[n].id, nodes[n].address
        );
        while n > 0
            && !nodes[..n]
                .iter_mut()
                .any(|node| node.session.run(&add).is_ok())
        {
            pause();
        }
    }

    // Let the clients work while one mishap follows the other.
    let history = History {
        start: Instant::now(),
        done: Mutex::default(),
        open: Mutex::default(),
        refused: Mutex::default(),
        bounded_reads: Mutex::default(),
        last: AtomicI64::new(0),
        ends: AtomicBool::new(false),
    };
    let mut clients: Vec<Node> = (0..CLIENTS).map(|n| node(1 + n % NODES)).collect();
    let mut readers: Vec<Node> = (1..=NODES).map(node).collect();
    let seeds: Vec<u64> = clients.iter().map(|_| dice.below(u64::MAX)).collect();
    std::thread::scope(|scope| {
        for (n, (client, seed)) in clients.iter_mut().zip(seeds).enumerate() {
            let history = &history;
            scope.spawn(move || history.run(n, &mut client.session, Dice::seeded(seed)));
        }
        for reader in &mut readers {
            scope.spawn(|| history.read_bounded(&mut reader.session));
        }
        let _ends = SetOnDrop(&history.ends);
        let mut mishaps = Vec::new();
        for _ in 0..rounds {
            let one = 1 + dice.below(3) as usize;
            let other = 1 + dice.below(2) as usize;
            let other = if other < one { other } else { other + 1 };
            // Some faults outlast the bound of default reads.
            let max_ms = if dice.chance(40) { 8000 } else { 3000 };
            let length = Duration::from_millis(200 + dice.below(max_ms));
            let processes = network.processes(one);
            // Each once, before any comes again.
            if mishaps.is_empty() {
                mishaps.extend(MISHAPS);
            }
            let mishap = mishaps.swap_remove(dice.below(mishaps.len() as u64) as usize);

            match mishap {
                Mishap::KillAll => signal("KILL", &processes),
                Mishap::KillOldest => signal("KILL", &processes[..1]),
                Mishap::Freeze => signal("STOP", &processes),
                Mishap::CutOneLink => network.cut(one, other).unwrap(),
                Mishap::SlowDisk => disks[one - 1].slow_down(dice.below(1000)),
                Mishap::FullDisk => disks[one - 1].arm(
                    1,
                    WRITES,
                    Fault {
                        errno: ENOSPC,
                        persistent: true,
                        short: true,
                    },
                ),
                Mishap::Mute | Mishap::Isolate => {
                    for n in (1..=NODES).filter(|n| *n != one) {
                        network.cut(one, n).unwrap();
                        if mishap == Mishap::Isolate {
                            network.cut(n, one).unwrap();
                        }
                    }
                }
            }
            sleep(length);
            let mut pause = pauses("a write to the full disk");
            while mishap == Mishap::FullDisk && disks[one - 1].failed() == 0 {
                pause();
            }

            signal("CONT", &processes);
            network.heal().unwrap();
            disks[one - 1].disarm();
            // Every killed process restarts.
            for node in &mut nodes {
                let mut pause = pauses("a node");
                while node.session.run("SELECT 1").is_err()
                    || node.try_start(None, settings).is_err()
                {
                    pause();
                }
            }
            sleep(Duration::from_millis(dice.below(2000)));
        }

        let mut pause = pauses("enough of a history");
        while history.done.lock().unwrap().len() <= 20 * rounds {
            pause();
        }
    });

    // From now on, each write with an unknown outcome is definitely committed or not.
    let reader = &mut nodes[0].session;
    let mut pause = pauses("a linearizable read");
    while reader
        .run("PRAGMA maniac_read = 'linearizable'; UPDATE r SET v = v WHERE k = 9")
        .is_err()
    {
        pause();
    }
    reader.run("PRAGMA maniac_read = 'local'").unwrap();
    let mut counts = |value: i64| {
        number(
            reader,
            &format!("SELECT count(*) FROM log WHERE v = {value}"),
        )
        .unwrap()
    };

    let refused = history.refused.into_inner().unwrap();
    for value in &refused {
        assert_eq!(counts(*value), 0, "write {value} was refused, and counts");
    }

    // A write without an answer belongs to the history if the trigger has logged it.
    let mut done = history.done.into_inner().unwrap();
    let open = history.open.into_inner().unwrap();
    let acknowledged = done.len();
    done.extend(
        open.iter()
            .filter(|open| counts(open.op.write.expect("a write").1) == 1)
            .cloned(),
    );
    println!(
        "{acknowledged} transactions, {} refused; of {} without an answer {} count",
        refused.len(),
        open.len(),
        done.len() - acknowledged
    );

    assert_eq!(check_operations_timeout(&done, TIMEOUT), CheckResult::Ok);
    let bounded_reads = history.bounded_reads.into_inner().unwrap();
    assert!(!bounded_reads.is_empty());
    for (call, read) in bounded_reads {
        assert!(
            !is_too_old(&done, call, read),
            "a default read at {call} ns has {read:?}"
        );
    }
}

//! One round of a crash test. Writers, a reader and, in every other round, a process that
//! checkpoints and collects garbage run concurrently and are killed.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use maniac_sql_tests::dice::Dice;

use crate::host::worker;
use crate::ledger::{BRANCHES, check, corruption};

/// Each writer's own branch, and a branch that it shares with another writer.
const WRITERS: [(&str, &str); 3] = [("main", "dev"), ("dev", "left"), ("left", "right")];
/// Batches of a writer in a round lie this far apart from the next one's.
const STRIDE: i64 = 1_000_000;
const SIGKILL: i32 = 9;

/// Acknowledged batches, each with its branch.
pub type Acknowledged = BTreeSet<(String, i64)>;

/// The settings of one round.
pub struct Round<'a> {
    pub store: &'a Path,
    pub number: i64,
    /// The command that wraps the processes, or an empty list.
    pub wrapper: &'a [String],
    pub synchronous: &'a str,
    /// As `Writer::large`.
    pub large: u64,
    /// Roughly the longest time for which the processes work before the first is killed.
    pub longest: Duration,
    /// As `Writer::rekeys`.
    pub rekeys: u64,
}

impl Round<'_> {
    /// Lets them work for a random while, kills all, and gives what was acknowledged.
    pub fn run(&self, dice: &mut Dice) -> Acknowledged {
        let store = self.store.display().to_string();
        let mut running: Vec<(Child, JoinHandle<Acknowledged>)> = WRITERS
            .iter()
            .enumerate()
            .map(|(n, (branch, other))| {
                let first = ((self.number * WRITERS.len() as i64 + n as i64) * STRIDE).to_string();
                let large = self.large.to_string();
                let rekeys = self.rekeys.to_string();
                self.start(&[
                    "write",
                    &store,
                    branch,
                    other,
                    &first,
                    self.synchronous,
                    &large,
                    &rekeys,
                ])
            })
            .collect();

        let (reader, _) = self.start(&["read", &store]);
        let mut others = vec![reader];
        if dice.below(2) == 0 {
            others.push(self.start(&["tend", &store, &self.number.to_string()]).0);
        }

        let longest = self.longest.as_micros() as u64;
        std::thread::sleep(Duration::from_micros(longest / 10 + dice.below(longest)));
        let ended: Vec<_> = others
            .iter_mut()
            .filter_map(|other| other.try_wait().expect("a child"))
            .collect();
        if let Some(status) = ended.first() {
            // No child process outlives the test.
            let all = running
                .iter_mut()
                .map(|(child, _)| child)
                .chain(&mut others);
            for child in all {
                let _ = child.kill();
            }
            panic!(
                "round {}: a reader, or who tends the store, has ended: {status}",
                self.number
            );
        }

        // Sometimes one dies before the others, who then meet what it left.
        if dice.below(2) == 0 {
            kill(&mut running[dice.below(3) as usize].0);
            std::thread::sleep(Duration::from_micros(dice.below(longest)));
        }
        for (child, _) in &mut running {
            kill(child);
        }
        for child in &mut others {
            kill(child);
        }

        running
            .into_iter()
            .flat_map(|(_, lines)| lines.join().expect("lines are read"))
            .collect()
    }

    /// Starts a worker, and a thread that collects the batches which the worker acknowledges.
    fn start(&self, arguments: &[&str]) -> (Child, JoinHandle<Acknowledged>) {
        let program = worker();
        let mut command = match self.wrapper.split_first() {
            None => Command::new(program),
            Some((first, rest)) => {
                let mut command = Command::new(first);
                command.args(rest).arg(program);
                command
            }
        };
        let mut child = command
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .expect("the worker starts");

        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let lines = std::thread::spawn(move || {
            let mut seen = Acknowledged::new();
            for line in output.lines().map_while(Result::ok) {
                let mut words = line.split(' ');
                let id = words
                    .next()
                    .and_then(|id| id.parse().ok())
                    .unwrap_or_else(|| panic!("no number: {line}"));
                seen.extend(words.map(|branch| (branch.to_string(), id)));
            }
            seen
        });
        (child, lines)
    }
}

/// A writer that has ended by itself has met an error, which it has written to standard error.
fn kill(child: &mut Child) {
    if let Some(status) = child.try_wait().expect("a child") {
        use std::os::unix::process::ExitStatusExt;
        assert_eq!(
            status.signal(),
            Some(SIGKILL),
            "a process has ended by itself: {status}"
        );
        return;
    }
    child.kill().expect("it can be killed");
    child.wait().expect("a child");
}

/// All that was acknowledged is there, on every branch, and everything is whole. Gives the number
/// of batches.
pub fn check_all(store: &Path, acknowledged: &Acknowledged, what: &str) -> usize {
    let batches_by_branch: Vec<_> = BRANCHES
        .iter()
        .map(|branch| check(store, branch, what))
        .collect();
    assert_eq!(corruption(store), "", "{what}");

    for (branch, id) in acknowledged {
        let at = BRANCHES
            .iter()
            .position(|name| name == branch)
            .expect("a known branch");
        assert!(
            batches_by_branch[at].all.contains(id),
            "{what}: batch {id} was acknowledged on {branch}, and is not there"
        );
    }

    // A transaction on two branches: on both, or on none.
    for (branch, other) in WRITERS {
        let at = |name| {
            BRANCHES
                .iter()
                .position(|branch| *branch == name)
                .expect("a known branch")
        };
        let ours = &batches_by_branch[at(branch)];
        let theirs = &batches_by_branch[at(other)];
        let writer = WRITERS
            .iter()
            .position(|(name, _)| *name == branch)
            .expect("a writer") as i64;
        let twin = |batches: &BTreeSet<i64>| -> BTreeSet<i64> {
            batches
                .iter()
                .copied()
                .filter(|id| id / STRIDE % WRITERS.len() as i64 == writer)
                .collect()
        };
        assert_eq!(
            twin(&ours.twins),
            twin(&theirs.twins),
            "{what}: transactions on {branch} and {other}"
        );
    }

    batches_by_branch
        .iter()
        .map(|batches| batches.all.len())
        .sum()
}

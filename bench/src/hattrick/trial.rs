//! One system under test: its copy of the database, and its clients of both kinds.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::AtomicU64;
use std::thread;
use std::time::Duration;

use maniac_sql_tests::dice::Dice;
use tempfile::TempDir;

use super::analysts::{Analysts, Answer};
use super::answers::{Answers, check_at_their_versions};
use super::data::{Size, WRITERS};
use super::queries::{queries, with_freshness};
use super::systems::System;
use super::writers::Writer;
use crate::Outcome;
use crate::engine::{Engine, scratch};

/// What was done at one of the points, in one round.
pub struct Measured {
    pub transactions: f64,
    pub queries: f64,
    /// In milliseconds, of each query. HATtrick's score is the 95th percentile.
    pub ages: Vec<f64>,
}

pub struct Trial {
    pub system: System,
    analysts: Analysts,
    writers: Vec<Writer>,
    /// The key of the last order.
    orders: AtomicU64,
    /// Of a store, before the first transaction.
    version: Option<u64>,
    /// The last answer to each query that was given while a writer was running.
    under_load: BTreeMap<usize, Answer>,
    /// Last, since the others have files in it.
    directory: TempDir,
}

impl Trial {
    /// `filled` has the database in both forms, and `first` has its answers.
    pub fn begin(system: System, (filled, first): (&Path, &Answers), size: Size) -> Outcome<Trial> {
        let directory = scratch()?;
        if !Command::new("cp")
            .arg("-a")
            .arg(system.store.path(filled, "shop"))
            .arg(directory.path())
            .status()?
            .success()
        {
            return Err("the database could not be copied".into());
        }
        let writer = |number: usize| -> Outcome<Writer> {
            let connection = system.store.open(directory.path(), "shop")?;
            connection.pragma_update(None, "synchronous", "full")?;
            connection.busy_timeout(Duration::from_secs(60))?;
            Ok(Writer {
                connection,
                number: number as i64,
                dice: Dice::seeded(number as u64),
                size,
                commits: Vec::new(),
            })
        };
        let writers = (0..WRITERS).map(writer).collect::<Outcome<Vec<Writer>>>()?;
        let head =
            || writers[0].connection.query_row("SELECT maniac_head()", [], |row| row.get(0).map(i64::cast_unsigned));
        let version = (system.store == Engine::Maniac).then(head).transpose()?;
        let mut analysts = Analysts::start(system.engine.0, directory.path(), system.engine.1)?;
        let queries: Vec<String> = queries().iter().map(|query| format!("query {}", with_freshness(query))).collect();
        system.commands.iter().chain(&queries).try_for_each(|command| analysts.tell(command))?;
        first.check(&system, &mut analysts)?;
        analysts.set_stopped(true)?;
        let (orders, under_load) = (AtomicU64::new(size.orders), BTreeMap::new());
        Ok(Trial { system, analysts, writers, orders, version, under_load, directory })
    }

    /// Measures each point for its time: so many clients that write, and so many that ask.
    pub fn turn(&mut self, warm_up: Duration, points: &[((usize, usize), Duration)]) -> Outcome<Vec<Measured>> {
        // What others have written does not go to the disk beside the first commits.
        rustix::fs::sync();
        self.analysts.set_stopped(false)?;
        // After the rest since its last turn, the first seconds of a writer are slow.
        self.measure((1, 0), warm_up)?;
        self.analysts.ask(&format!("answer {}", self.system.settle))?;
        let measured = points.iter().map(|(clients, time)| self.measure(*clients, *time)).collect::<Outcome<_>>()?;
        self.analysts.set_stopped(true)?;
        Ok(measured)
    }

    fn measure(&mut self, (writing, asking): (usize, usize), time: Duration) -> Outcome<Measured> {
        let Trial { analysts, writers, orders, .. } = self;
        let commits = |writers: &[Writer]| writers.iter().map(|writer| writer.commits.len()).sum::<usize>();
        let before = commits(writers);
        let answers = thread::scope(|scope| -> Outcome<Vec<Answer>> {
            let orders = &*orders;
            let work = move |writer: &mut Writer| writer.work(time, orders).map_err(|error| error.to_string());
            let threads: Vec<_> =
                writers[..writing].iter_mut().map(|writer| scope.spawn(move || work(writer))).collect();
            let answers = if asking > 0 { analysts.work(asking, time)? } else { Vec::new() };
            threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a writer panicked".to_string())?)?;
            Ok(answers)
        })?;
        // A slow query ends long after the writers.
        let asked = answers.iter().map(|answer| answer.after).fold(time, Duration::max);
        let measured = Measured {
            transactions: (commits(writers) - before) as f64 / time.as_secs_f64(),
            queries: answers.len() as f64 / asked.as_secs_f64(),
            ages: answers.iter().map(|answer| age(answer, writers)).collect(),
        };
        if writing > 0 {
            self.under_load.extend(answers.into_iter().map(|answer| (answer.query, answer)));
        }
        Ok(measured)
    }

    /// Checks answers against SQLite's: those given under load where a store has their versions,
    /// and else new ones. Returns how many were of the first kind.
    pub fn end(mut self) -> Outcome<usize> {
        let (system, directory) = (&self.system, self.directory.path());
        self.analysts.set_stopped(false)?;
        if let Some(version) = self.version {
            // A mirror that has stopped would give right answers too, of an old version.
            self.analysts.ask(&format!("answer {}", system.settle))?;
            let shown = self.analysts.ask("answer SELECT txn FROM freshness ORDER BY client")?;
            let committed: Vec<String> = self.writers.iter().map(|writer| writer.commits.len().to_string()).collect();
            if shown != committed {
                return Err(format!("{}: shows {shown:?} transactions, and not {committed:?}", system.name).into());
            }
            if self.under_load.is_empty() {
                return Err(format!("{}: gave no answer under load", system.name).into());
            }
            let answers: Vec<&Answer> = self.under_load.values().collect();
            return check_at_their_versions(system, directory, version, &answers).map(|()| answers.len());
        }
        Answers::of(system.store, directory)?.check(system, &mut self.analysts).map(|()| 0)
    }
}

/// Milliseconds from the first commit that an answer does not show to the query's begin; 0 if it
/// shows all.
fn age(answer: &Answer, writers: &[Writer]) -> f64 {
    let unseen = writers.iter().zip(&answer.seen).filter_map(|(writer, seen)| writer.commits.get(*seen as usize));
    unseen.map(|commit| answer.start.saturating_sub(*commit) as f64 / 1e6).fold(0.0, f64::max)
}

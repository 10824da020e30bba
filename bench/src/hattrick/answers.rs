//! What SQLite answers to the thirteen queries, which every system has to answer too.

use std::path::Path;
use std::thread;

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::analysts::{Analysts, Answer};
use super::queries::{queries, with_freshness};
use super::systems::System;
use crate::Outcome;
use crate::engine::Engine;

/// Each query, and its rows as `analysts.py` prints them.
pub struct Answers(Vec<(String, Vec<String>)>);

impl Answers {
    /// Those of a database without writers. Two connections answer every other query each.
    pub fn of(engine: Engine, directory: &Path) -> Outcome<Answers> {
        let answer = |half: usize| -> Outcome<Vec<_>> {
            let connection = engine.open(directory, "shop")?;
            connection.pragma_update(None, "cache_size", -1_000_000)?;
            let half = queries().into_iter().skip(half).step_by(2);
            half.map(|query| rows(&connection, &query).map(|rows| (query, rows))).collect()
        };
        let answers = side_by_side([0, 1], answer)?.concat();
        assert_eq!(answers.len(), queries().len());
        Ok(Answers(answers))
    }

    /// Fails unless a system gives the same, once it is up to date.
    pub fn check(&self, system: &System, analysts: &mut Analysts) -> Outcome<()> {
        analysts.ask(&format!("answer {}", system.settle))?;
        for (query, wanted) in &self.0 {
            let found = analysts.ask(&format!("answer {query}"))?;
            if found != *wanted {
                return Err(format!("{}: {query}: {found:?}, and not {wanted:?}", system.name).into());
            }
        }
        Ok(())
    }
}

/// Fails unless SQLite gives each answer too, at the version of the store that has just the
/// transactions which it shows. `filled` is the version before the first of them.
pub fn check_at_their_versions(system: &System, directory: &Path, filled: u64, answers: &[&Answer]) -> Outcome<()> {
    let check = |answer: &&Answer| -> Outcome<()> {
        let version = filled + answer.seen.iter().sum::<u64>();
        let connection = Engine::Maniac.open_with(directory, "shop", &format!("&at={version}"))?;
        connection.pragma_update(None, "cache_size", -1_000_000)?;
        let query = with_freshness(&queries()[answer.query]);
        // The join with the writers' numbers need not keep the order.
        let [mut found, mut wanted] = [answer.rows.clone(), rows(&connection, &query)?];
        found.sort();
        wanted.sort();
        match found == wanted {
            true => Ok(()),
            false => {
                Err(format!("{} at version {version}: {query}: {found:?}, and not {wanted:?}", system.name).into())
            }
        }
    };
    side_by_side([0, 1], |half| answers.iter().skip(half).step_by(2).try_for_each(check)).map(drop)
}

fn rows(connection: &Connection, query: &str) -> Outcome<Vec<String>> {
    let mut statement = connection.prepare(query)?;
    let columns = statement.column_count();
    let (mut rows, mut lines) = (statement.query([])?, Vec::new());
    while let Some(row) = rows.next()? {
        let value = |column: usize| -> Outcome<String> {
            Ok(match row.get_ref(column)? {
                ValueRef::Null => "None".into(),
                ValueRef::Integer(number) => number.to_string(),
                other => other.as_str()?.to_string(),
            })
        };
        lines.push((0..columns).map(value).collect::<Outcome<Vec<_>>>()?.join("|"));
    }
    Ok(lines)
}

/// Does two pieces of work that are not measured, each on a thread.
pub fn side_by_side<P: Send, T: Send>(pieces: [P; 2], work: impl Fn(P) -> Outcome<T> + Sync) -> Outcome<Vec<T>> {
    let work = &|piece| work(piece).map_err(|error| error.to_string());
    thread::scope(|scope| {
        let threads = pieces.map(|piece| scope.spawn(move || work(piece)));
        threads.into_iter().map(|thread| Ok(thread.join().map_err(|_| "a thread panicked")??)).collect()
    })
}

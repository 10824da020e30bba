//! Checks a restored store, and distinguishes corruption from what this SQLite cannot check.

use std::collections::BTreeSet;
use std::path::Path;

use maniac_base::{Kind, PageNo};
use maniac_sql::{AsSql, sql};
use maniac_sqlite_format::{Database, FormatError, TreeWalk, chain, quote_literal};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Cause, Connection};
use maniac_store::{Snapshot, Store};
use rusqlite::ffi;

use crate::errors::{VfsError, VfsResult, print_warning};

/// The argument with which the check does not stop early, where it could hide a later problem.
const ALL_PROBLEMS: &str = "2147483647";

/// Runs `PRAGMA integrity_check` on each branch of a store.
pub(crate) fn check_restored(path: &str) -> VfsResult<()> {
    let check = || -> VfsResult<()> {
        let store = Store::open(Path::new(path), maniac_remote::open_options())?;
        for branch in store.refs().all_branches()? {
            let name = format!("branch \"{}\"", branch.name);
            let (_, snapshot) = store.newest_snapshot(branch.id)?;
            for omission in check_snapshot(&snapshot).map_err(|error| error.context(&name))? {
                print_warning(&format!("{name}: {omission}"));
            }
        }
        Ok(())
    };
    check().map_err(|error| match error.kind {
        Kind::Corrupt => error.context(format!(
            "{path} is restored, but does not pass PRAGMA integrity_check"
        )),
        _ => error.context(format!("{path} is restored, but cannot be checked")),
    })
}

/// Returns a message for each table that needs a collation, function or module of the application.
fn check_snapshot(snapshot: &Snapshot) -> VfsResult<Vec<String>> {
    let db = to_snapshot(snapshot)?;
    let mut computed = ComputedIndexes::read(&db);
    if integrity_check(&db, ALL_PROBLEMS, &mut computed)? == Check::Passed {
        return Ok(computed.warnings());
    }

    // SQLite cannot compile a check of the whole database, so check each table on its own.
    let mut roots =
        db.prepare("SELECT rootpage FROM sqlite_schema WHERE tbl_name = ? AND rootpage > 0")?;
    // The check of `sqlite_master` includes the list of free pages.
    let mut tables = db.prepare(
        "SELECT name FROM sqlite_schema WHERE type = 'table' UNION SELECT 'sqlite_master'",
    )?;
    let mut omissions = Vec::new();
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        let table = table?;
        let Check::Impossible(reason) =
            integrity_check(&db, &quote_literal(&table), &mut computed)?
        else {
            continue;
        };
        // This table cannot be checked either. At least read its b-trees and those of its indexes.
        for root in roots.query_map([&table], |row| row.get(0).map(PageNo))? {
            read_tree(snapshot, root?)
                .map_err(|error| VfsError::new(error.kind(), error).context(&table))?;
        }
        omissions.push(format!(
            "table \"{table}\" is readable, but its indexes and constraints cannot be checked: {reason}"
        ));
    }
    omissions.extend(computed.warnings());
    Ok(omissions)
}

/// The indexes with expressions or conditions, whose entries depend on the release of SQLite.
struct ComputedIndexes {
    names: Vec<String>,
    /// Those whose entries differ from the ones that this SQLite computes.
    differing: BTreeSet<String>,
}

impl ComputedIndexes {
    /// Lists the partial indexes, and those with an expression (-2) or a virtual generated column
    /// (2).
    const QUERY: &str = "SELECT i.name FROM sqlite_schema t, pragma_index_list(t.name) i \
        WHERE t.type = 'table' AND t.rootpage > 0 AND (i.partial OR EXISTS (SELECT 1 FROM pragma_index_xinfo(i.name) x \
        WHERE x.cid = -2 OR x.cid IN (SELECT cid FROM pragma_table_xinfo(t.name) WHERE hidden = 2)))";

    fn read(db: &Connection) -> ComputedIndexes {
        let list = || {
            db.prepare(Self::QUERY)?
                .query_map([], |row| row.get(0))?
                .collect()
        };
        let names: rusqlite::Result<Vec<String>> = list();
        ComputedIndexes {
            // If the schema cannot be read, the check itself says why.
            names: names.unwrap_or_default(),
            differing: BTreeSet::new(),
        }
    }

    /// Returns true if a problem of `PRAGMA integrity_check` is only about the entries of such an
    /// index, and notes that index.
    fn explains(&mut self, problem: &str) -> bool {
        let is_about = |name: &&String| {
            problem.ends_with(&format!(" missing from index {name}"))
                || problem == format!("wrong # of entries in index {name}")
                || problem.starts_with(&format!("index {name} stores an imprecise "))
        };
        let Some(name) = self.names.iter().find(is_about) else {
            return false;
        };
        self.differing.insert(name.clone());
        true
    }

    fn warnings(&self) -> Vec<String> {
        let warning = |name| {
            format!(
                "index \"{name}\" has other entries than SQLite {} computes. The application's SQLite probably computes \
                 its expression differently, so run PRAGMA integrity_check with that one",
                rusqlite::version()
            )
        };
        self.differing.iter().map(warning).collect()
    }
}

/// The outcome of a check that has found no problem.
#[derive(PartialEq, Eq)]
enum Check {
    Passed,
    /// SQLite cannot compile the check, for this reason.
    Impossible(String),
}

/// Runs `PRAGMA integrity_check`, and fails with `Corrupt` if it finds a problem. `argument` is the
/// largest number of problems to report, or a table's name.
fn integrity_check(
    db: &Connection,
    argument: impl AsSql,
    computed: &mut ComputedIndexes,
) -> VfsResult<Check> {
    let mut first_problem = || -> rusqlite::Result<Option<String>> {
        let mut check = db.prepare(&sql!("PRAGMA integrity_check({argument})"))?;
        for problem in check.query_map([], |row| row.get::<_, String>(0))? {
            let problem = problem?;
            if problem != "ok" && !computed.explains(&problem) {
                return Ok(Some(problem));
            }
        }
        Ok(None)
    };
    let error = match first_problem() {
        Ok(None) => return Ok(Check::Passed),
        Ok(Some(problem)) => return Err(VfsError::new(Kind::Corrupt, problem)),
        Err(error) => error,
    };
    let primary_code = error.sqlite_error().map(|error| error.extended_code & 0xff);
    let reason = error.to_string();
    // A generic error, unlike corruption or an I/O error, means that the check does not compile.
    if matches!(primary_code, None | Some(ffi::SQLITE_ERROR)) {
        return Ok(Check::Impossible(reason));
    }
    if Cause::of(&reason) == Some(Cause::UnknownSyntax) {
        return Err(VfsError::input(format!(
            "{reason}. Restore a plain file, and check it with the application's SQLite"
        )));
    }
    Err(error.into())
}

/// Reads every cell of a b-tree, with its overflow pages.
fn read_tree(snapshot: &Snapshot, root: PageNo) -> Result<(), FormatError> {
    let Some(database) = Database::open(snapshot)? else {
        return Ok(());
    };
    let mut walk = TreeWalk::new(&database, root)?;
    while let Some(cell) = walk.next()? {
        // Listing the chain reads each of its pages.
        chain(&database, &cell)?;
    }
    Ok(())
}

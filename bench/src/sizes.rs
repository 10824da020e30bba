//! What a store takes on disk: TPC-H by how its pages are compressed, beside the plain file and
//! `zstd -3` of the whole; and branches that have changed pages all over.

use std::path::Path;
use std::process::Command;

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Kind, Session, Tools};
use rusqlite::Connection;

use crate::engine::{Engine, scratch};
use crate::figures::{Table, number};
use crate::{Outcome, scale};

const TABLES: [&str; 8] = ["customer", "lineitem", "nation", "orders", "part", "partsupp", "region", "supplier"];
const BRANCHES: usize = 10;

pub fn run() -> Outcome<String> {
    let directory = scratch()?;
    let factor = 1.0 / scale() as f64;
    let plain = directory.path().join("plain.db");
    let tools = Tools::find();
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    duckdb.open("tpch.duckdb")?;
    let copies: String = TABLES.iter().map(|table| format!("CREATE TABLE plain.{table} AS FROM {table};")).collect();
    duckdb.run(&format!(
        "LOAD '{}'; LOAD '{}'; CALL dbgen(sf = {factor}); ATTACH 'plain.db' AS plain (TYPE sqlite); {copies}",
        tools.duckdb_tool("tpch").display(),
        tools.duckdb_tool("sqlite_scanner").display()
    ))?;
    duckdb.exit()?;
    let whole = std::fs::metadata(&plain)?.len() as f64;
    let packed = Command::new("zstd").args(["-3", "-q", "-c"]).arg(&plain).output()?;
    if !packed.status.success() {
        return Err("zstd can't compress the plain file".into());
    }
    let mut table = Table::new(&["TPC-H", "MB", "against the plain file"]);
    let mut report =
        |name: &str, bytes: f64| table.row(&[name, &number(bytes / 1e6), &format!("{:.3}", bytes / whole)]);
    report("plain file", whole);
    report("`zstd -3` of it", packed.stdout.len() as f64);
    drop(packed);
    let mut branches = Table::new(&["", "one copy, MB", "with the branches, MB", "ratio"]);
    for method in ["none", "lz4", "zstd"] {
        eprintln!("sizes: {method}");
        let store = Engine::Maniac.open_with(directory.path(), method, &format!("&compression={method}"))?;
        store.query_row("SELECT maniac_retain(0), maniac_import(?1)", [plain.to_string_lossy()], |_| Ok(()))?;
        let store_dir = directory.path().join(format!("{method}.maniac"));
        let one = at_rest(&store, &store_dir)?;
        report(&format!("store, {method}: all files"), one);
        for branch in 0..BRANCHES {
            change(&store, &store_dir, branch)?;
        }
        let all = at_rest(&store, &store_dir)?;
        branches.row(&[method, &number(one / 1e6), &number(all / 1e6), &format!("{:.3}", all / one)]);
        drop(store);
        std::fs::remove_dir_all(&store_dir)?;
    }
    Ok(format!(
        "## Sizes\n\nTPC-H at scale factor {factor}, in stores that keep no past.\n\n{}\n{BRANCHES} branches, each with one row \
         changed in 1 % of its pages, chosen at random.\n\n{}\n",
        table.finish(),
        branches.finish()
    ))
}

/// Bytes of all files, with everything in packs.
fn at_rest(store: &Connection, store_dir: &Path) -> Outcome<f64> {
    checkpoint(store)?;
    // The log goes with the next one.
    store.execute_batch("SELECT maniac_tag('rest'); SELECT maniac_untag('rest')")?;
    checkpoint(store)?;
    let mut bytes = 0;
    for folder in ["", "log", "chunks", "catalog"] {
        for file in std::fs::read_dir(store_dir.join(folder))? {
            let metadata = file?.metadata()?;
            bytes += if metadata.is_file() { metadata.len() } else { 0 };
        }
    }
    Ok(bytes as f64)
}

/// Until there is one of the head: the store may be making one by itself.
pub fn checkpoint(store: &Connection) -> Outcome<()> {
    let head: i64 = store.query_row("SELECT latest_version FROM maniac_store", [], |row| row.get(0))?;
    let behind = "SELECT coalesce(checkpoint_version, 0) < ?1 FROM maniac_store";
    while store.query_row(behind, [head], |row| row.get(0))? {
        store.query_row("SELECT maniac_checkpoint()", [], |_| Ok(()))?;
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    Ok(())
}

/// A branch of its own, and a row in each of 1 % of the pages.
fn change(store: &Connection, store_dir: &Path, branch: usize) -> Outcome<()> {
    store.query_row("SELECT maniac_branch_create(?1)", [format!("b{branch}")], |_| Ok(()))?;
    let uri = format!("file:{}?vfs=maniac&branch=b{branch}", store_dir.display());
    let mut connection = Connection::open(uri)?;
    let pages: i64 = connection.query_row("PRAGMA page_count", [], |row| row.get(0))?;
    let rows: i64 = connection.query_row("SELECT max(rowid) FROM lineitem", [], |row| row.get(0))?;
    let mut dice = Dice::seeded(branch as u64);
    let transaction = connection.transaction()?;
    {
        let mut update = transaction.prepare("UPDATE lineitem SET l_quantity = l_quantity + 1 WHERE rowid = ?1")?;
        for _ in 0..pages / 100 {
            update.execute([dice.below(rows as u64) as i64 + 1])?;
        }
    }
    Ok(transaction.commit()?)
}

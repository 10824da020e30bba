//! A process opens and closes many stores, and has then what it had before: memory, open files,
//! threads.
//!
//! `MANIAC_ROUNDS` sets how many there are; `make torture` asks for a thousand.

use maniac_torture::engine::{Engine, scratch};
use rusqlite::Connection;

#[derive(Debug, Clone, Copy)]
struct Used {
    /// Bytes in memory that are this process's own.
    memory: u64,
    files: usize,
    threads: usize,
}

impl Used {
    fn now() -> Used {
        let status =
            std::fs::read_to_string("/proc/self/status").expect("the process has a status");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"))
            .expect("the status has RssAnon");
        let kilobytes: u64 = line
            .trim()
            .trim_end_matches(" kB")
            .parse()
            .expect("a number");
        let entries = |dir: &str| {
            std::fs::read_dir(dir)
                .expect("the process has a directory")
                .count()
        };
        Used {
            memory: kilobytes << 10,
            files: entries("/proc/self/fd"),
            threads: entries("/proc/self/task"),
        }
    }
}

/// Waits until the last few stores have been closed. They stay open for two seconds after their
/// last connection, each with its own number of files.
fn wait_for_idle_stores(directory: &std::path::Path) {
    let directory = directory.canonicalize().unwrap();
    let entries = |path| {
        std::fs::read_dir(path)
            .unwrap()
            .flatten()
            .map(|entry| entry.path())
    };
    let mut pause = maniac_sql_tests::cluster::pauses("idle stores to be closed");
    let has_open_file = || {
        entries("/proc/self/fd").any(|link| {
            link.read_link()
                .is_ok_and(|file| file.starts_with(&directory))
        })
    };
    let has_thread = || {
        entries("/proc/self/task").any(|task| {
            std::fs::read(task.join("comm")).is_ok_and(|name| name.starts_with(b"maniac"))
        })
    };
    while has_open_file() || has_thread() {
        pause();
    }
}

/// Writes to a store, has it tended, reads it by a second connection, and closes it. One in three
/// is encrypted.
fn use_store(directory: &std::path::Path, n: usize) -> rusqlite::Result<()> {
    let key = if n.is_multiple_of(3) {
        "&keyfile=".to_owned() + &directory.join("key").display().to_string()
    } else {
        String::new()
    };
    let uri = Engine::Maniac.uri(directory, &format!("s{n}")) + &key;
    let one = Connection::open(&uri)?;
    one.execute_batch(
        "CREATE TABLE t(v); INSERT INTO t SELECT value FROM json_each('[1, 2, 3]');
         SELECT maniac_branch_create('dev'), maniac_checkpoint(); INSERT INTO t VALUES (4);",
    )?;
    let other = Connection::open(uri + "&branch=dev")?;
    assert_eq!(
        other.query_row("SELECT count(*) FROM t", (), |row| row.get::<_, i64>(0))?,
        3
    );
    if n.is_multiple_of(10) {
        other.execute_batch(
            "SELECT maniac_gc(), maniac_retain(0); SELECT count(*) FROM maniac_fsck",
        )?;
    }
    Ok(())
}

#[test]
fn nothing_is_left_of_stores_that_were_closed() {
    let stores: usize = std::env::var("MANIAC_ROUNDS").map_or(100, |rounds| {
        rounds.parse().expect("MANIAC_ROUNDS is a number")
    });

    let directory = scratch();
    std::fs::write(directory.path().join("key"), "ab".repeat(32)).unwrap();
    maniac_torture::engine::load_extension().unwrap();

    let mut after = Vec::new();
    for n in 0..stores {
        use_store(directory.path(), n).unwrap();
        std::fs::remove_dir_all(directory.path().join(format!("s{n}.maniac"))).unwrap();
        // Whatever a process makes once is there by then.
        if n == stores / 3 || n == stores - 1 {
            wait_for_idle_stores(directory.path());
            after.push(Used::now());
        }
    }

    println!("after a third of {stores} stores, and after all: {after:?}");
    let before = after[0];
    let now = after[1];
    assert_eq!((before.files, before.threads), (now.files, now.threads));
    // The allocator keeps a bit here and there.
    assert!(now.memory < before.memory + (2 << 20), "{after:?}");
}

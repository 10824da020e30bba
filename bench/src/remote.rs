//! Copies of a store in object storage, against an S3 server on this machine: what they cost a
//! writer, how far behind they are, how long it takes to have the store back, and how fast it is
//! read where it is.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use maniac_sql_tests::bucket::write_profile;
use maniac_sql_tests::faulty::Proxy;
use maniac_sql_tests::{Kind, Session, Tools, lakes};
use rusqlite::Connection;

use crate::engine::{Engine, scratch};
use crate::figures::{Table, median, number, percentile};
use crate::litestream::{self, Litestream};
use crate::{Outcome, scale};

/// Nothing here takes longer.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Of the steady writer.
const COMMITS_PER_SECOND: u64 = 1_000;
/// Many short ones: the disk's speed changes within a minute.
const ROUNDS: u64 = 12;

pub fn run() -> Outcome<String> {
    let (server, bucket) = lakes::s3()?;
    let options = options(server);
    let mut latency = [const { Vec::new() }; 4];
    let mut lags = Vec::new();
    for round in 0..rounds() {
        let mut ways = [(0, Engine::Stock), (1, Engine::Stock), (2, Engine::Maniac), (3, Engine::Maniac)];
        if round % 2 == 1 {
            ways.reverse();
        }
        for (way, engine) in ways {
            let directory = scratch()?;
            let connection = engine.open(directory.path(), "shop")?;
            connection.execute_batch("PRAGMA synchronous=FULL; CREATE TABLE t(id INTEGER PRIMARY KEY, x TEXT)")?;
            let mut litestream = None;
            match way {
                1 => litestream = Some(Litestream::begin(directory.path(), "shop.db", server, bucket)?),
                3 => connect(&connection, &format!("s3://{bucket}/steady-{}-{round}", std::process::id()), &options)?,
                _ => (),
            }
            latency[way].push(write(&connection, (way == 3).then_some(&mut lags))?);
            drop(litestream);
        }
    }
    let mut commits =
        Table::new(&["", "copied nowhere", "copied to S3", "ratio, and the least and the greatest of a round"]);
    for (name, way) in [("a store", 2), ("a plain file, by Litestream", 0)] {
        for (part, percent) in [("p50", 50.0), ("p99", 99.0)] {
            let of = |way: usize| latency[way].iter().map(|round| percentile(round, percent)).collect::<Vec<f64>>();
            let (without, with) = (of(way), of(way + 1));
            let ratios: Vec<f64> = with.iter().zip(&without).map(|(with, without)| with / without).collect();
            let [least, greatest] = [0.0, 100.0].map(|percent| percentile(&ratios, percent));
            let ratio = format!("{:.2}x ({least:.2} to {greatest:.2})", median(&ratios));
            commits.row(&[&format!("{name}, {part}"), &number(median(&without)), &number(median(&with)), &ratio]);
        }
    }
    Ok(format!(
        "## Copies in object storage\n\nMicroseconds of a commit of one row, FULL, at {} commits/s, for {} s in each of \
         {} rounds; medians. The server is {}, on the same cores.\n\n{}\nThe bucket was {} ms behind at the median, {} ms at \
         the 99th percentile.\n\n{}\n\n{}",
        number(COMMITS_PER_SECOND as f64),
        seconds(),
        rounds(),
        if std::env::var_os("MANIAC_S3S_FS").is_some() { "s3s-fs" } else { "moto" },
        commits.finish(),
        number(percentile(&lags, 50.0)),
        number(percentile(&lags, 99.0)),
        idle_requests(server, bucket)?,
        restore(server, bucket, &options)?
    ))
}

/// Counts the requests of `maniac follow` and of Litestream while their files are idle.
fn idle_requests(server: &str, bucket: &str) -> Outcome<String> {
    let (directory, seconds) = (scratch()?, (600 / scale()).max(60));
    let (ours, theirs) = (Proxy::before(server, 1)?, Proxy::before(server, 1)?);
    for name in ["ours", "theirs"] {
        Engine::Stock.open(directory.path(), name)?.execute_batch("CREATE TABLE t(x)")?;
    }
    let _litestream = Litestream::begin(directory.path(), "theirs.db", &theirs.address, bucket)?;
    let url = format!("s3://{bucket}/idle-{}", std::process::id());
    let mut follower = Command::new(Tools::find().dist.join("bin/maniac"))
        .args(["follow", "ours.db", "--remote", &url, "--options", &options(&ours.address)])
        .current_dir(directory.path())
        .stderr(Stdio::null())
        .spawn()?;
    // The first period has the first upload, and Litestream's first compaction.
    let [_, [ours, theirs]] = [45, seconds].map(|seconds| {
        sleep(Duration::from_secs(seconds));
        [&ours, &theirs].map(|proxy| proxy.requests().len() as u64 * 3600 / seconds)
    });
    if let Some(status) = follower.try_wait()? {
        return Err(format!("maniac follow has ended: {status}").into());
    }
    follower.kill()?;
    follower.wait()?;
    Ok(format!(
        "Over {seconds} s, an idle follower made {ours} requests an hour for its lease, and Litestream {theirs}."
    ))
}

fn rounds() -> u64 {
    (ROUNDS / scale()).max(2)
}

fn seconds() -> u64 {
    (5 / scale()).max(2)
}

fn connect(connection: &Connection, url: &str, options: &str) -> Outcome<()> {
    connection.query_row("SELECT maniac_remote(?1, ?2)", [url, options], |_| Ok(()))?;
    Ok(())
}

/// Commits at a steady rate, and gives the microseconds that each took. `lags` receives the
/// bucket's lag, in milliseconds.
fn write(connection: &Connection, mut lags: Option<&mut Vec<f64>>) -> Outcome<Vec<f64>> {
    let mut insert = connection.prepare("INSERT INTO t(x) VALUES (?1)")?;
    let text = "x".repeat(200);
    let (start, count) = (Instant::now(), seconds() * COMMITS_PER_SECOND);
    let mut took = Vec::new();
    for n in 0..count {
        let due = Duration::from_micros(n * 1_000_000 / COMMITS_PER_SECOND);
        if let Some(early) = due.checked_sub(start.elapsed()) {
            sleep(early);
        }
        let began = Instant::now();
        insert.execute([&text])?;
        took.push(began.elapsed().as_secs_f64() * 1e6);
        if let Some(lags) = lags.as_mut().filter(|_| n % 100 == 99) {
            lags.push(connection.query_row("SELECT lag_ms FROM maniac_remote", [], |row| row.get(0))?);
        }
    }
    Ok(took)
}

/// A store of so many rows of a kilobyte that is all in a bucket, and a profile for that. It keeps
/// no log, so that a restore fetches all that is there.
fn upload(directory: &Path, rows: u64, server: &str, url: &str, options: &str) -> Outcome<Connection> {
    let connection = Engine::Maniac.open(directory, "large")?;
    connection.execute_batch(&format!(
        "PRAGMA synchronous=NORMAL; CREATE TABLE t(id INTEGER PRIMARY KEY, body BLOB);
         WITH RECURSIVE g(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM g WHERE i < {rows})
         INSERT INTO t SELECT i, randomblob(1000) FROM g;"
    ))?;
    connection.query_row("SELECT maniac_retain(0), maniac_gc()", [], |_| Ok(()))?;
    connect(&connection, url, options)?;
    connection.query_row("SELECT maniac_wait_remote()", [], |_| Ok(()))?;
    write_profile(directory, server)?;
    Ok(connection)
}

/// A store of a gigabyte: restored, and read in the bucket.
fn restore(server: &str, bucket: &str, options: &str) -> Outcome<String> {
    let directory = scratch()?;
    let prefix = format!("large-{}", std::process::id());
    let url = format!("s3://{bucket}/{prefix}");
    let connection = upload(directory.path(), 1_000_000 / scale(), server, &url, options)?;
    let target = directory.path().join("again.maniac");
    let began = Instant::now();
    connection.query_row(
        "SELECT maniac_restore(?1, ?2, NULL, ?3)",
        [url.as_str(), &target.to_string_lossy(), options],
        |_| Ok(()),
    )?;
    let restored = began.elapsed().as_secs_f64();
    let (fetched, bytes) = fetch(server, bucket, directory.path(), &prefix)?;
    let mut table = Table::new(&["", "s", "MB/s"]);
    let mut add = |name: &str, seconds: f64, bytes: f64| {
        table.row(&[name, &number(seconds), &number(bytes / 1e6 / seconds)]);
    };
    add("maniac_restore", restored, bytes);
    add("boto3, the same objects", fetched, bytes);

    connection.execute_batch(&format!("VACUUM INTO 'file:{}/plain.db?vfs=unix'", directory.path().display()))?;
    let (_, plain) = fetch(server, bucket, directory.path(), "plain.db")?;
    add("litestream restore, of the same", litestream::restore(directory.path(), "plain.db", server, bucket)?, plain);
    let scan = |name: &str| -> Outcome<f64> {
        let mut reader = session(directory.path());
        reader.open(&format!("file:{name}?vfs=maniac&mode=ro"))?;
        reader.run("SELECT count(*) FROM sqlite_schema")?;
        let began = Instant::now();
        reader.run("SELECT sum(length(body)) FROM t")?;
        Ok(began.elapsed().as_secs_f64())
    };
    std::fs::remove_file(directory.path().join("plain.db"))?;
    let turns = if scale() == 1 { 5 } else { 1 };
    let (mut downloads, mut cold, cache) = (Vec::new(), Vec::new(), directory.path().join("cache"));
    for _ in 0..turns {
        downloads.push(fetch(server, bucket, directory.path(), "plain.db")?.0);
        if cache.exists() {
            std::fs::remove_dir_all(&cache)?;
        }
        cold.push(scan(&url)?);
    }
    add(&format!("boto3, the database as one plain file (median of {turns})"), median(&downloads), plain);
    add("a scan of the bucket, nothing cached, in turns with that", median(&cold), plain);
    let (mut cached, mut local) = (Vec::new(), Vec::new());
    for _ in 0..7 {
        cached.push(scan(&url)?);
        local.push(scan("again.maniac")?);
    }
    add("the same again, by a new process (median of 7)", percentile(&cached, 50.0), plain);
    add("a scan of the restored store, in turns with that", percentile(&local, 50.0), plain);
    Ok(format!("A store of {} MB, restored from the bucket and read there.\n\n{}", number(bytes / 1e6), table.finish()))
}

fn options(server: &str) -> String {
    format!(
        r#"{{"endpoint": "http://{server}", "region": "us-east-1", "access_key_id": "test", "secret_access_key": "test"}}"#
    )
}

/// A command line with a cache of its own.
fn session(directory: &Path) -> Session {
    let mut session = Session::new(Kind::Sqlite, &Tools::find(), directory);
    session.set_variable("MANIAC_CACHE_DIR", &directory.join("cache").to_string_lossy());
    session.set_timeout(TIMEOUT);
    session
}

/// Fetches the objects whose names begin so with boto3: seconds and bytes. A file of that name is
/// put there before.
fn fetch(server: &str, bucket: &str, directory: &Path, prefix: &str) -> Outcome<(f64, f64)> {
    let script = format!(
        "import boto3, os, time\n\
         s3 = boto3.client('s3', endpoint_url='http://{server}', aws_access_key_id='test', aws_secret_access_key='test', region_name='us-east-1')\n\
         if os.path.isfile('{prefix}'): s3.upload_file('{prefix}', '{bucket}', '{prefix}')\n\
         keys = [o['Key'] for p in s3.get_paginator('list_objects_v2').paginate(Bucket='{bucket}', Prefix='{prefix}') for o in p.get('Contents', [])]\n\
         start = time.time()\n\
         for n, key in enumerate(keys): s3.download_file('{bucket}', key, f'fetched-{{n}}')\n\
         print(time.time() - start, sum(os.path.getsize(f'fetched-{{n}}') for n in range(len(keys))))\n\
         for n in range(len(keys)): os.remove(f'fetched-{{n}}')"
    );
    let root = maniac_sql_tests::workspace_root();
    let output = std::process::Command::new(maniac_sql_tests::tools::python())
        .args(["-c", &script])
        .env("PYTHONPATH", root.join(".venv/hosts/s3"))
        .current_dir(directory)
        .output()?;
    let text = String::from_utf8(output.stdout)?;
    let (seconds, bytes) = text
        .trim()
        .split_once(' ')
        .ok_or_else(|| format!("the server's client failed: {}", String::from_utf8_lossy(&output.stderr)))?;
    Ok((seconds.parse()?, bytes.parse()?))
}

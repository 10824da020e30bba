//! Tests the decisions of clones that share a folder, without SQLite.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, checksum};
use maniac_connection::{BranchWriter, Process};
use maniac_store::{Durability, OpenOptions, Store, Transaction};
use tempfile::TempDir;

use crate::error::Result;
use crate::format::{HEADER, commit_name};
use crate::{Origin, OriginLocation, Tracking, clone};

const PAGE_SIZE: usize = 512;

/// An origin with one commit, the store `a` that has pushed it, and its clone `b`.
struct World {
    process: Arc<Process>,
    folder: TempDir,
}

impl World {
    fn new() -> World {
        let world = World {
            process: Process::new(|_| ()),
            folder: TempDir::new().unwrap(),
        };
        world.run("a write, a adopt, a push, b clone").unwrap();
        world
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn store(&self, name: &str) -> Arc<Store> {
        Store::open(
            &self.path(name),
            OpenOptions {
                create: true,
                ..OpenOptions::default()
            },
        )
        .unwrap()
    }

    /// Runs steps such as "a write, a push", and stops at the first error.
    fn run(&self, steps: &str) -> Result<()> {
        for (name, action) in steps.split(", ").map(|step| step.split_once(' ').unwrap()) {
            let location = || OriginLocation::new(self.path("origin").to_str().unwrap(), "");
            let origin = || {
                Origin::open(
                    &self.process,
                    &self.store(name),
                    location()?,
                    &|| true,
                    &|_, _| (),
                )
            };
            let writer = || {
                BranchWriter::lock(
                    &self.process,
                    &self.store(name),
                    BranchId::MAIN,
                    Duration::ZERO,
                    &|| false,
                )
            };
            match action {
                "write" => write(writer()?, name)?,
                "adopt" => origin()?.adopt()?,
                "push" => {
                    let origin = origin()?;
                    let tracking = origin.fetch()?;
                    let (_, main) = tracking.snapshot.store().newest_snapshot(BranchId::MAIN)?;
                    match tracking.divergence(&main)? {
                        sides if !sides.has_outgoing => {}
                        sides if sides.has_incoming => return Err(origin.pull_first()),
                        _ => origin.push(&tracking, &main, false)?,
                    }
                }
                "fetch" => _ = origin()?.fetch()?,
                "pull" => _ = writer()?.fast_forward(&origin()?.fetch()?.snapshot)?,
                "clone" => {
                    _ = clone(
                        &self.process,
                        location()?,
                        &self.path(name),
                        &|| true,
                        &|_, _| (),
                    )?
                }
                "remove" => std::fs::remove_dir_all(self.path(name)).unwrap(),
                other => panic!("unknown step {other}"),
            }
        }
        Ok(())
    }
}

/// Appends a page that is filled with the store's name.
fn write(writer: BranchWriter, name: &str) -> Result<()> {
    let mut first = b"SQLite format 3\0\x02\x00\x01\x01\x00\x40\x20\x20".to_vec();
    first.resize(PAGE_SIZE, 0);
    // The schema is an empty leaf, whose cells would begin at the end of the page.
    first[100..107].copy_from_slice(&[13, 0, 0, 0, 0, 2, 0]);
    let mut transaction = Transaction::new(writer.head().clone());
    transaction.write(PageNo(1), &first)?;
    transaction.write(
        PageNo(writer.head().page_count().max(1) + 1),
        name.repeat(PAGE_SIZE).as_bytes(),
    )?;
    Ok(writer.commit(transaction, Durability::Off).map(drop)?)
}

#[test]
fn a_clone_knows_what_to_pull_and_to_push() {
    // The state of `b`: the origin's commits and pages, and whether it has to pull and to push.
    for (steps, expected) in [
        ("b push", (1, "a", false, false)),
        ("b write", (1, "a", false, true)),
        ("b write, b write, b push, b push", (2, "abb", false, false)),
        ("a write, a push", (1, "a", false, false)),
        ("a write, a push, b push", (2, "aa", true, false)),
        ("a write, a push, b write, b fetch", (2, "aa", true, true)),
        (
            "a write, a push, a write, a push, a write, a push, b pull",
            (4, "aaaa", false, false),
        ),
        (
            "b write, b push, a pull, a write, a push, b adopt, b fetch",
            (3, "aba", true, false),
        ),
    ] {
        let world = World::new();

        world.run(steps).expect(steps);

        let store = world.store("b");
        let tracking = Tracking::read(&store).unwrap().unwrap();
        let sides = tracking
            .divergence(&store.newest_snapshot(BranchId::MAIN).unwrap().1)
            .unwrap();
        let author = |no| char::from(tracking.snapshot.page(PageNo(no)).unwrap()[0]);
        let pages: String = (2..=tracking.snapshot.page_count()).map(author).collect();

        assert_eq!(
            (
                tracking.commits(),
                &*pages,
                sides.has_incoming,
                sides.has_outgoing
            ),
            expected,
            "{steps}"
        );
    }
}

#[test]
fn histories_are_never_mixed() {
    for (steps, refused, expected) in [
        ("a write, a push, b write", "b push", "pull first"),
        ("c write", "c push", "has no origin"),
        ("c write", "c adopt", "history of another database"),
        ("c write", "c clone", "exists already"),
        ("origin remove", "c clone", "nothing has been pushed"),
        ("origin remove", "b fetch", "lacks commit 1"),
        (
            "origin remove, c write, c adopt, c push",
            "b fetch",
            "lacks commit 1",
        ),
        (
            "origin remove, c write, c adopt, d write, d adopt, c push",
            "d push",
            "history of another database",
        ),
    ] {
        let world = World::new();
        world.run(steps).expect(steps);

        let message = world.run(refused).expect_err(steps).to_string();
        assert!(message.contains(expected), "{steps}: {message}");
    }
}

#[test]
fn an_altered_commit_is_not_fetched() {
    let world = World::new();
    world.run("a write, a push").unwrap();
    let path = world.path("origin").join(commit_name(2));
    let original = std::fs::read(&path).unwrap();
    for (offset, repairs_checksum, expected) in [
        (HEADER, false, "does not match its checksum"),
        (0, true, "does not start with a header"),
        (4, true, "format"),
        (8, true, "history of another database"),
        (24, true, "history of another database"),
        (32, true, "is encrypted with key"),
        (40, true, "page size is invalid"),
        (44, true, "does not fit"),
        (48, true, "it is missing"),
        (HEADER, true, "cannot be decompressed"),
    ] {
        let mut object = original.clone();
        object[offset] ^= 2;
        if repairs_checksum {
            let (content, sum) = object.split_last_chunk_mut().unwrap();
            *sum = checksum(content).to_le_bytes();
        }
        std::fs::write(&path, object).unwrap();
        let message = world.run("b fetch").expect_err(expected).to_string();
        assert!(message.contains(expected), "{offset}: {message}");
        assert_eq!(
            Tracking::read(&world.store("b"))
                .unwrap()
                .unwrap()
                .commits(),
            1
        );
    }

    // The original object is accepted.
    std::fs::write(&path, original).unwrap();
    world.run("b pull").unwrap();
}

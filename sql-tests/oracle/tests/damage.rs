//! Corrupted databases: every outcome but an error or a result is a defect, and so is one that
//! reads pages without end.

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};

use maniac_base::{PageError, PageNo, PageSource};
use maniac_diff::{Readable, Tracker, Trees, UnreadableTable, diff};
use maniac_oracle::case::Case;
use maniac_oracle::rng::Rng;
use maniac_sqlite_format::{Database, Rows, Schema, Selection};

/// Reads of pages that one corrupted database may take: a dozen times what any of these took
/// (8,011).
const MAX_READS: u64 = 100_000;

/// Pages with some bytes changed.
struct Corrupted {
    pages: Vec<Vec<u8>>,
    reads: AtomicU64,
}

impl Corrupted {
    fn of(source: &dyn PageSource) -> Corrupted {
        let pages =
            (1..=source.page_count()).map(|no| source.page(PageNo(no)).unwrap().into_owned());
        Corrupted {
            pages: pages.collect(),
            reads: AtomicU64::new(0),
        }
    }

    /// Overwrites up to four places in random pages.
    fn hurt(&mut self, rng: &mut Rng) {
        for _ in 0..1 + rng.below(4) {
            let no = rng.below(self.pages.len());
            let page = &mut self.pages[no];
            // Headers and cell offsets decide the most; payloads matter too.
            let end = if rng.chance(60) {
                120.min(page.len())
            } else {
                page.len()
            };
            let at = rng.below(end);
            match rng.below(5) {
                0 => page[at] = rng.bits() as u8,
                1 => page[at] ^= 1 << rng.below(8),
                2 => page[at] = 0xff,
                3 => {
                    for byte in page[at..].iter_mut().take(4) {
                        *byte = 0;
                    }
                }
                _ => {
                    let value = (rng.below(self.pages.len() + 2) as u32).to_be_bytes();
                    let page = &mut self.pages[no];
                    let at = at.min(page.len() - 4);
                    page[at..at + 4].copy_from_slice(&value);
                }
            }
        }
    }
}

impl PageSource for Corrupted {
    fn page_size(&self) -> usize {
        self.pages[0].len()
    }

    fn page_count(&self) -> u32 {
        self.pages.len() as u32
    }

    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        let reads = self.reads.fetch_add(1, Ordering::Relaxed);
        assert!(
            reads < MAX_READS,
            "page {} is read after {reads} reads",
            no.0
        );
        let page = self.pages.get((no.0 as usize).wrapping_sub(1));
        page.map(|page| Cow::Borrowed(&page[..]))
            .ok_or_else(|| PageError::out_of_range(no, self.page_count()))
    }
}

/// Reads all rows that can be read, and returns how many of their values are not NULL.
fn read_everything(source: &dyn PageSource) -> usize {
    let Ok(Some(db)) = Database::open(source) else {
        return 0;
    };
    let Ok(schema) = Schema::read(source) else {
        return 0;
    };
    let mut values_read = 0;
    for table in &schema.tables {
        let Ok(mut rows) = Rows::new(&db, table, Selection::Stored) else {
            continue;
        };
        while let Ok(Some(row)) = rows.next() {
            values_read += row.values().filter(|value| !value.is_null()).count();
        }
    }
    values_read
}

fn sound(source: &dyn PageSource, trees: Trees, left_out: &[UnreadableTable]) -> Option<Readable> {
    Readable::read(source, Selection::Changeset, trees, left_out).ok()
}

/// Whatever is corrupted, the sound tables of both sides can be compared.
fn diff_sound_tables(corrupted: &dyn PageSource, whole: &dyn PageSource, pages: &[PageNo]) {
    let Some(before) = sound(corrupted, Trees::All, &[]) else {
        return;
    };
    let mut faults = before.unreadable().to_vec();
    for table in &before.schema().tables {
        faults.extend(
            before
                .check_table(corrupted, table)
                .expect("pages in memory"),
        );
    }

    let (Some(before), Some(after)) = (
        sound(corrupted, Trees::Tables, &faults),
        sound(whole, Trees::Tables, &[]),
    ) else {
        return;
    };

    assert!(after.unreadable().is_empty());
    if let Err(error) = before.changes_to(corrupted, (whole, &after), pages) {
        // That is no table's.
        assert!(
            error.to_string().contains("pointer map"),
            "{error}, faults {faults:?}"
        );
    }
    for table in &after.schema().tables {
        after
            .rows_since(whole, (corrupted, &before), table)
            .expect("what is left is sound");
    }
}

#[test]
fn corruption_causes_no_panic_or_hang() {
    let number = |name, default: u64| {
        std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
    };
    let first = number("MANIAC_SEED", 0);
    let cases = number("MANIAC_CASES", 300);

    for pragma in [
        "",
        "PRAGMA auto_vacuum = FULL;",
        "PRAGMA encoding = 'UTF-16le';",
    ] {
        let mut case = Case::new(&format!(
            "PRAGMA page_size = 512; {pragma} CREATE TABLE t(id INTEGER PRIMARY KEY, a TEXT DEFAULT 'x', b REAL); \
             CREATE TABLE w(a, b, c, PRIMARY KEY(b DESC, a)) WITHOUT ROWID; CREATE TABLE n(a, b); CREATE INDEX i ON n(b); \
             WITH RECURSIVE s(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM s WHERE x < 120) \
             INSERT INTO t SELECT x, printf('%.*c', x * 17 % 1500, 'a'), x FROM s; \
             INSERT INTO w SELECT id, a, b FROM t; INSERT INTO n SELECT a, b FROM t WHERE id % 3 = 0; \
             DELETE FROM t WHERE id % 5 = 0;"
        ));
        let before = case.pages.clone();
        let tracker = Tracker::new(&before).unwrap();
        case.run(
            "UPDATE t SET a = a || 'z' WHERE id % 7 = 0; DELETE FROM w WHERE c % 4 = 0; ALTER TABLE n ADD COLUMN c; \
             INSERT INTO n SELECT a, b, 1 FROM t; UPDATE n SET a = substr(a, 1, length(a) - 1) || 'q' WHERE b > 50",
        );

        // Without corruption, the reader of sound tables finds the same changes as the tracker.
        let dirty = case.dirty.clone();
        let all: Vec<PageNo> = (1..=case.pages.page_count()).map(PageNo).collect();
        let reported = [Trees::All, Trees::Tables].map(|trees| {
            let [before_sound, after] =
                [&before, &case.pages].map(|pages| sound(pages, trees, &[]).unwrap());
            before_sound
                .changes_to(&before, (&case.pages, &after), &dirty)
                .unwrap()
        });
        let captured = tracker.capture(&before, &case.pages, &dirty).unwrap();
        assert!(
            reported
                .iter()
                .all(|reported| *reported == (captured.schema.clone(), captured.changeset.clone()))
        );

        // With corruption, every reader may fail, but must return.
        let mut errors = 0;
        let mut results = 0;
        let mut max_reads = 0;
        for seed in first..first + cases {
            let mut rng = Rng::new(seed);
            let mut corrupted = Corrupted::of(&case.pages);
            corrupted.hurt(&mut rng);
            read_everything(&corrupted);
            let dirty = if rng.chance(50) { &dirty } else { &all };
            match tracker.capture(&before, &corrupted, dirty) {
                Ok(_) => results += 1,
                Err(_) => errors += 1,
            }
            let _ = diff(&corrupted, &case.pages, &mut |_| Ok(()));
            if seed % 8 == 0 {
                diff_sound_tables(&corrupted, &case.pages, &all);
            }
            if let Ok(tracker) = Tracker::new(&corrupted) {
                let _ = tracker.capture(&corrupted, &case.pages, &all);
            }
            max_reads = max_reads.max(corrupted.reads.into_inner());
        }

        println!("{errors} errors, {results} results, at most {max_reads} reads");
        assert!(errors > cases / 40);
        assert!(results > cases / 40);
    }
}

//! The first capture of a writer reads no page of the tables that it does not change.

use std::borrow::Cow;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use maniac_base::{PageError, PageNo, PageSource};
use maniac_diff::{CommitTracker, PageHints, resolve_references};
use maniac_oracle::case::Case;
use maniac_oracle::pages::FilePages;

/// Pages that count how often they are read.
struct Counting<'a> {
    pages: &'a FilePages,
    reads: &'a AtomicUsize,
}

impl PageSource for Counting<'_> {
    fn page_size(&self) -> usize {
        self.pages.page_size()
    }

    fn page_count(&self) -> u32 {
        self.pages.page_count()
    }

    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        self.reads.fetch_add(1, Relaxed);
        self.pages.page(no)
    }
}

/// Returns the page reads of the capture of `sql`, beside a table of `other_rows` pages.
fn reads(sql: &str, other_rows: u32, has_hints: bool) -> usize {
    let series = |count: u32| {
        format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})")
    };
    let mut case = Case::new(&format!(
        "PRAGMA page_size = 512; CREATE TABLE other(a);
         CREATE TABLE posts(id INTEGER PRIMARY KEY, title UNIQUE, body, views);
         {} INSERT INTO posts SELECT i, i, zeroblob(2000), 10 FROM n",
        series(200)
    ));
    let mut hints = PageHints::default();
    if has_hints {
        for no in (1..=case.pages.page_count()).map(PageNo) {
            hints.record_read(no, &case.pages.page(no).unwrap());
        }
    }
    let filled = case.run(&format!(
        "{} INSERT INTO other SELECT zeroblob(400) FROM n",
        series(other_rows)
    ));
    case.advance(filled);

    let before = case.pages.clone();
    let count = AtomicUsize::new(0);
    let expected = case.run(sql).changeset;
    let old = Counting {
        pages: &before,
        reads: &count,
    };
    let new = Counting {
        pages: &case.pages,
        reads: &count,
    };
    let (captured, references) = CommitTracker::new(&old)
        .unwrap()
        .capture(&old, &new, &case.dirty, &mut hints)
        .unwrap();

    let resolved = references
        .map(|rows| resolve_references(&before, &case.pages, &rows.into_bytes()).unwrap());
    assert_eq!(resolved.unwrap_or(captured.changeset), expected, "{sql}");
    count.into_inner()
}

#[test]
fn the_cost_is_independent_of_other_tables() {
    for sql in [
        "UPDATE posts SET views = 11 WHERE id = 150",
        "UPDATE posts SET title = 1000 WHERE id = 150",
        "INSERT INTO posts VALUES (201, 201, zeroblob(400), 0)",
        "DELETE FROM posts WHERE id = 150",
    ] {
        assert_eq!(reads(sql, 5000, true), reads(sql, 1, true), "{sql}");
        assert!(
            reads(sql, 5000, false) > reads(sql, 1, false),
            "{sql} needs no hints"
        );
    }
}

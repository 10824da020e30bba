//! Branches and tags of versions before a bucket's newest checkpoint.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::{Expect, Session, SetOnDrop};

const WAIT: &str = "SELECT maniac_wait_remote()";
const SHOWN: &str = "SELECT group_concat(x) FROM t";

/// Returns a bucket and its writer. The store has a row for each of its versions 2 to 4, and the
/// bucket has a checkpoint after those.
fn with_a_checkpoint() -> (Bucket, Session) {
    let mut bucket = Bucket::new("past");
    bucket.url = format!("file://{}/bucket", bucket.home().display());
    let mut writer = bucket.open("shop.maniac", "");
    writer.text("CREATE TABLE t(x); INSERT INTO t VALUES (2); INSERT INTO t VALUES (3); INSERT INTO t VALUES (4)");
    writer.text(&format!(
        "{}; CREATE TABLE large AS SELECT zeroblob(67000000); DROP TABLE large",
        bucket.connect()
    ));
    writer.text(&format!(
        "SELECT maniac_checkpoint(); INSERT INTO t VALUES (7); {WAIT}"
    ));
    assert!(checkpoints(&bucket) > 0);
    (bucket, writer)
}

fn checkpoints(bucket: &Bucket) -> usize {
    std::fs::read_dir(bucket.home().join("bucket/catalog"))
        .unwrap()
        .count()
}

/// Asserts that a store has the branch `old` and the tag `first`, with their rows.
fn check(bucket: &Bucket, store: &str) {
    assert_eq!(
        bucket.open(store, "&mode=ro&branch=old").text(SHOWN),
        "2,3",
        "{store}"
    );
    assert_eq!(
        bucket.open(store, "&mode=ro&at=first").text(SHOWN),
        "2",
        "{store}"
    );
}

#[test]
fn refs_to_old_versions_are_restored_and_outlast_the_retention() {
    let (bucket, mut writer) = with_a_checkpoint();
    let mut reader = bucket.open(&bucket.url, "&mode=ro");

    writer.text("SELECT maniac_branch_create('old', 'main', 3), maniac_tag('first', 2)");
    writer.text(&format!(
        "INSERT INTO t VALUES (10); INSERT INTO t VALUES (11); {WAIT}"
    ));

    bucket
        .restore("newest.maniac", "")
        .text("SELECT maniac_checkpoint()");
    check(&bucket, "newest.maniac");

    // Before the checkpoint that has them, most likely.
    writer.text(&format!(
        "SELECT maniac_restore('{}', 'then.maniac', 9)",
        bucket.url
    ));
    check(&bucket, "then.maniac");

    writer.text(&format!(
        "SELECT maniac_retain(0); {WAIT}; SELECT maniac_gc(); INSERT INTO t VALUES (13); {WAIT}"
    ));
    bucket.restore("last.maniac", "");
    check(&bucket, "last.maniac");
    reader.comes_to("SELECT count(*) FROM t WHERE x = 13");
    check(&bucket, &bucket.url);
}

#[test]
fn a_checkpointed_version_needs_no_new_checkpoint() {
    let (bucket, mut writer) = with_a_checkpoint();
    let before = checkpoints(&bucket);

    writer.text(&format!(
        "SELECT maniac_branch_create('new'), maniac_tag('now'); {WAIT}"
    ));

    assert_eq!(checkpoints(&bucket), before);
}

#[test]
fn uploads_keep_up_with_successive_refs() {
    let (bucket, mut writer) = with_a_checkpoint();
    let stop = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let mut tagger = bucket.open("shop.maniac", "");
        let stop = &stop;
        scope.spawn(move || {
            while !stop.load(Relaxed) {
                tagger.text("SELECT maniac_tag('first', 2); SELECT maniac_untag('first')");
            }
        });
        let _stop = SetOnDrop(stop);
        for n in 0..5 {
            writer.text(&format!("INSERT INTO t VALUES ({n}); {WAIT}"));
        }
    });

    assert_eq!(
        bucket.restore("again.maniac", "").text(SHOWN),
        "2,3,4,7,0,1,2,3,4"
    );
}

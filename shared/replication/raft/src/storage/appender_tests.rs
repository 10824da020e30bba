//! Tests when entries written ahead of Raft are submitted to it.

use maniac_base::{Term, Version};
use maniac_log::{Durability, EntryKind, ReplicaState};
use maniac_store::{OpenOptions, Store};

use super::appender::{LeaderAppender, Leadership};
use crate::membership;

#[test]
fn a_fully_synced_entry_waits_for_the_batch_in_flight() {
    for (durability, waits) in [(Durability::Full, true), (Durability::Normal, false)] {
        let directory = tempfile::tempdir().unwrap();
        let options = OpenOptions { create: true, ..OpenOptions::default() };
        let store = Store::open(&directory.path().join("s.maniac"), options).unwrap();
        store.log().replica().save_state(&ReplicaState::default()).unwrap();
        let appender = LeaderAppender::new(store, Term(1));
        appender.open(Term(1), Leadership { id: 1, voters: vec![[1, 2, 3].into()], receipts: [].into() });
        let write = || assert!(appender.write(&membership::entry(EntryKind::Blank, &[]), durability, Box::new(drop)));

        write();
        assert!(appender.is_urgent(), "a lone writer never waits");
        assert_eq!(appender.take_unsubmitted(), 1);
        write();
        write();
        assert_eq!(appender.is_urgent(), !waits, "{durability:?}");
        appender.committed(Version(1));
        assert!(appender.is_urgent(), "{durability:?}");
        assert_eq!(appender.take_unsubmitted(), 2);
    }
}

//! When Raft is asked for the entries that a leader has written ahead of it.

use maniac_base::{Term, Version};
use maniac_log::{Durability, EntryKind, ReplicaState};
use maniac_store::{OpenOptions, Store};

use crate::intake::{Intake, Lead};
use crate::members;

#[test]
fn an_entry_for_the_disk_waits_for_the_round_in_front_of_it() {
    for (durability, waits) in [(Durability::Full, true), (Durability::Normal, false)] {
        let directory = tempfile::tempdir().unwrap();
        let options = OpenOptions { create: true, ..OpenOptions::default() };
        let store = Store::open(&directory.path().join("s.maniac"), options).unwrap();
        store.log().save_replica_state(&ReplicaState::default()).unwrap();
        let intake = Intake::new(store, Term(1));
        intake.open(Term(1), Lead { id: 1, voters: vec![[1, 2, 3].into()], receipts: [].into() });
        let write = || assert!(intake.write(&members::entry(EntryKind::Blank, &[]), durability, Box::new(drop)));

        write();
        assert!(intake.is_urgent(), "a lone writer never waits");
        assert_eq!(intake.ask(), 1);
        write();
        write();
        assert_eq!(intake.is_urgent(), !waits, "{durability:?}");
        intake.committed(Version(1));
        assert!(intake.is_urgent(), "{durability:?}");
        assert_eq!(intake.ask(), 2);
    }
}

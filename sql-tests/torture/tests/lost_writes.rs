//! The machine stops while writers are at work: of what no fsync has covered, some is lost. Every
//! transaction that was acknowledged with `synchronous=FULL` is there, on all its branches; no
//! transaction is there in part; and the store opens, and takes new ones. Every other store is
//! encrypted.
//!
//! `MANIAC_ROUNDS` sets the number of rounds.

use std::path::Path;
use std::time::Duration;

use maniac_sql_tests::dice::Dice;
use maniac_torture::crash::{Acknowledged, Round, check_all};
use maniac_torture::engine::scratch;
use maniac_torture::faults::Faults;
use maniac_torture::ledger::{encrypt, prepare};
use maniac_torture::machine_stop::stop;

const ROUNDS_PER_STORE: u64 = 6;
/// With FULL, a kill can find every write synced. Further rounds then run until one has lost a
/// write.
const MAX_EXTRA_ROUNDS: u64 = 100;

fn rounds() -> u64 {
    std::env::var("MANIAC_ROUNDS").map_or(8, |rounds| {
        rounds.parse().expect("MANIAC_ROUNDS is a number")
    })
}

/// Rounds with one level of durability; gives what was acknowledged and what was lost.
fn stop_again_and_again(synchronous: &str, seed: u64) -> (usize, usize) {
    let mut dice = Dice::new("lost_writes", seed);
    let mut rounds_done = 0;
    let mut acknowledged_in_all = 0;
    let mut lost = 0;
    while rounds_done < rounds()
        || ((acknowledged_in_all == 0 || lost == 0) && rounds_done < rounds() + MAX_EXTRA_ROUNDS)
    {
        let directory = scratch();
        let store = directory.path().join("bank.maniac");
        if rounds_done / ROUNDS_PER_STORE % 2 == 1 {
            encrypt(&store).unwrap();
        }
        prepare(&store).unwrap();

        let mut acknowledged = Acknowledged::new();
        let mut has_lost_head = false;
        for _ in 0..rounds()
            .saturating_sub(rounds_done)
            .clamp(1, ROUNDS_PER_STORE)
        {
            let faults =
                Faults::new(directory.path(), "bank.maniac").taking_notes(directory.path());
            let round = Round {
                store: &store,
                number: rounds_done as i64,
                wrapper: &faults.wrapper(),
                synchronous,
                large: 12,
                longest: Duration::from_millis(300),
                rekeys: 0,
            };

            let acknowledged_now = round.run(&mut dice);
            acknowledged_in_all += acknowledged_now.len();
            lost += stop(&store, faults.notes(), &mut dice).lost;
            // On a busy machine a round may end before anything was written.
            if faults.notes().exists() {
                std::fs::remove_file(faults.notes()).unwrap();
            }

            has_lost_head |= !store.join("HEAD").exists();
            if synchronous == "FULL" {
                acknowledged.extend(acknowledged_now);
            }
            check_all(
                &store,
                &acknowledged,
                &format!("round {rounds_done}, {synchronous}"),
            );
            nothing_is_left_over(&store, has_lost_head);
            rounds_done += 1;
        }
    }

    println!(
        "{rounds_done} rounds with {synchronous}: {acknowledged_in_all} transactions acknowledged, {lost} pieces lost"
    );
    (acknowledged_in_all, lost)
}

/// What a large transaction had begun to write into a segment of its own is gone. A store that
/// has lost `HEAD` cannot be told from an interrupted copy, and so keeps its torn tail.
fn nothing_is_left_over(store: &Path, has_lost_head: bool) {
    for file in std::fs::read_dir(store.join("log")).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        let is_kept = has_lost_head && name.ends_with(".tail");
        assert!(name.ends_with(".wals") || is_kept, "{name} was left over");
    }
}

#[test]
fn full_commits_survive_a_power_loss() {
    let (acknowledged, lost) = stop_again_and_again("FULL", 11);

    assert!(
        acknowledged > 0 && lost > 0,
        "a machine that loses nothing proves nothing"
    );
}

#[test]
fn normal_and_off_lose_only_whole_commits() {
    for (synchronous, seed) in [("NORMAL", 12), ("OFF", 13)] {
        let (_, lost) = stop_again_and_again(synchronous, seed);

        assert!(lost > 0, "a machine that loses nothing proves nothing");
    }
}

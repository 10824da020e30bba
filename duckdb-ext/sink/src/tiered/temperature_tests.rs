use std::collections::BTreeSet;

use super::*;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const BITS: u32 = 17;

/// Returns a tracker for one table, of which `capacity` slices may be hot.
fn tracker(capacity: u64) -> AccessTracker {
    let mut tracker = AccessTracker::new(TemperaturePolicy {
        half_life_ms: HOUR,
        weights: [6.0, 4.0, 1.0],
        rows: capacity << BITS,
    });
    let slices = Slicing {
        tiering_key: TieringKey::Rowid,
        bits: BITS,
        rows: 1 << 17,
        bytes: f64::from(1 << 21),
    };
    tracker.set_tables([("t".into(), slices)].into_iter());
    tracker
}

fn read(tracker: &mut AccessTracker, slice: i64, now_ms: i64) {
    tracker.count_rows(&"t".into(), [slice << BITS].into_iter(), false, now_ms);
}

fn is_hot_after_evaluation(tracker: &mut AccessTracker, slice: i64, now_ms: i64) -> bool {
    tracker.evaluate(|_, _| true, now_ms);
    tracker.hot(&"t".into()).contains(slice << BITS)
}

#[test]
fn a_slice_is_promoted_at_the_second_evaluation_and_demoted_late() {
    let mut tracker = tracker(1);

    // A single read does not promote the slice.
    read(&mut tracker, 7, 0);
    assert!(!is_hot_after_evaluation(&mut tracker, 7, 1), "read once");
    assert!(!is_hot_after_evaluation(&mut tracker, 7, 2), "read once");

    // Repeated reads promote it at the second evaluation.
    for second in 1..10 {
        read(&mut tracker, 7, second * 1000);
    }
    assert!(!is_hot_after_evaluation(&mut tracker, 7, MINUTE));
    assert!(is_hot_after_evaluation(&mut tracker, 7, 2 * MINUTE));

    // It stays hot for a while after it has cooled below the threshold for promotion.
    assert!(
        is_hot_after_evaluation(&mut tracker, 7, 2 * HOUR),
        "it would not come now, but it stays"
    );
    assert!(tracker.stats(2 * HOUR)[0].temperature < PROMOTE_ABOVE);
    assert!(!is_hot_after_evaluation(&mut tracker, 7, 4 * HOUR));
}

#[test]
fn alternately_read_slices_do_not_flap() {
    let mut tracker = tracker(1);
    let mut were_hot = BTreeSet::new();

    for minute in 0..600 {
        read(&mut tracker, minute % 2, minute * MINUTE);
        for slice in 0..2 {
            if is_hot_after_evaluation(&mut tracker, slice, minute * MINUTE + 1) {
                were_hot.insert(slice);
            }
        }
    }

    assert_eq!(were_hot.len(), 1);
}

/// Maps a random number in 0..1, the newest slice and the hour to the slice that a query reads.
type Trace = fn(f64, i64, i64) -> i64;

/// Simulates a week of ten queries a minute on 400 slices, with one new slice an hour. Of 48 hot
/// slices, `by_temperature` are chosen by temperature and the rest by age. Returns the hit rate and
/// the number of slices fetched from the lake.
fn simulate(trace: Trace, by_temperature: i64) -> (f64, usize) {
    let mut tracker = tracker(by_temperature as u64);
    let mut hot = Ranges::default();
    let mut hits = 0;
    let mut fetched = 0;
    let mut random = 1_u64;
    let minutes = 7 * 24 * 60;
    for minute in 0..minutes {
        let newest = 400 + minute / 60;
        let last_old = newest - (48 - by_temperature);
        for query in 0..10 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let dice = (random >> 11) as f64 / (1_u64 << 53) as f64;
            let slice = trace(dice, newest, minute / 60).clamp(0, newest);
            hits += i64::from(slice > last_old || hot.contains(slice << BITS));
            read(&mut tracker, slice, minute * MINUTE + query * 6000);
        }

        tracker.evaluate(
            |_, (first, _)| first >> BITS <= last_old,
            (minute + 1) * MINUTE,
        );
        let before = std::mem::replace(&mut hot, tracker.hot(&"t".into()));
        fetched += (0..=last_old)
            .filter(|slice| hot.contains(slice << BITS) && !before.contains(slice << BITS))
            .count();
    }
    (hits as f64 / (minutes * 10) as f64, fetched)
}

/// `--nocapture` shows the figures of the simulation.
#[test]
fn against_plain_age() {
    let traces: [(&str, Trace, f64); 4] = [
        (
            "the newer, the more often",
            |dice, newest, _| newest + (dice.ln() * 12.0) as i64,
            -0.1,
        ),
        (
            "half of them in 16 old slices",
            |dice, newest, _| {
                if dice < 0.5 {
                    (dice * 32.0) as i64 * 9
                } else {
                    newest
                }
            },
            0.4,
        ),
        (
            "20 other old slices each day",
            |dice, _, hour| hour / 24 * 50 + (dice * 20.0) as i64,
            0.9,
        ),
        (
            "all alike",
            |dice, newest, _| (dice * newest as f64) as i64,
            -0.05,
        ),
    ];
    for (name, trace, min_gain) in traces {
        let (by_age, _) = simulate(trace, 0);
        let (by_both, fetched) = simulate(trace, 24);
        println!("| {name} | {by_age:.2} | {by_both:.2} | {fetched} |");
        assert!(
            by_both - by_age >= min_gain,
            "{name}: {by_both} against {by_age}"
        );
    }
}

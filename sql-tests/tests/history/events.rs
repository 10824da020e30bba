//! Change events. The cases are in `events.py`, `typed_events.py` and `event_engines.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn events_have_the_documented_form() {
    run_cases(
        "history/events.py",
        &["envelope", "options", "large_tables"],
    );
}

#[test]
fn smoke_events_have_what_debezium_consumers_need() {
    run_cases(
        "history/typed_events.py",
        &[
            "declared_types",
            "mismatches",
            "other_tables_are_undisturbed",
            "stored_position",
        ],
    );
}

#[test]
fn milliseconds_are_times_and_snapshots_replace_without_truncating() {
    run_cases("history/typed_events.py", &["milliseconds", "replacements"]);
}

#[test]
fn random_histories_are_rebuilt_from_topics_alone() {
    run_cases("history/typed_events.py", &["random_topics"]);
}

#[test]
fn kafka_is_retried_from_the_first_request() {
    run_cases("history/typed_events.py", &["kafka_retries_first_request"]);
}

#[test]
#[ignore = "needs tools/setup.sh consumers; make torture runs this"]
fn real_consumers_rebuild_a_history() {
    run_cases("history/event_engines.py", &["flink", "connect", "pathway"]);
}

#[test]
fn a_lost_position_is_refused_or_replaced() {
    run_cases(
        "history/events.py",
        &[
            "torn_file",
            "rotated_file",
            "pruned_history",
            "restored_store",
            "unreadable_table",
        ],
    );
}

#[test]
fn a_publisher_waits_for_space_in_a_namespace() {
    run_cases("follow/capture_health.py", &["a_publisher_waits_for_space"]);
}

#[test]
fn every_kind_of_store_is_published() {
    run_cases(
        "history/events.py",
        &["encrypted_store", "followed_file", "bucket"],
    );
}

#[test]
fn nats_has_each_event_once() {
    run_cases(
        "history/events.py",
        &["nats_outage", "nats_limits", "nats_rivals"],
    );
}

#[test]
fn random_histories_are_rebuilt() {
    run_cases("history/events.py", &["random_positions", "random_file"]);
}

#[test]
fn kafka_resumes_after_kills() {
    run_cases("history/events.py", &["kafka_resumes", "random_kafka"]);
}

#[test]
#[ignore = "librdkafka's mock does not fence producers; make torture runs this with another cluster"]
fn kafka_fences_an_earlier_publisher() {
    run_cases("history/events.py", &["kafka_rivals"]);
}

#[test]
fn random_histories_are_rebuilt_from_nats() {
    run_cases("history/events.py", &["random_nats"]);
}

//! Decides what is wrong with a mirror or a store, and what the user can do about it.

use maniac_base::CODES;
use maniac_disk::threads;
use maniac_status::{
    CaptureState, MirrorRow, PublisherRow, RemoteRow, ReportedState, VerificationRow,
};

use crate::observation::{Observation, StoreStatus};

/// An upload counts as stalled when its lag exceeds its interval by this much.
const MAX_OVERDUE_MS: i64 = 600_000;

/// Something that has stopped, or keeps failing.
pub struct Problem {
    /// The mirror's name, the store's directory or the process id.
    pub subject: String,
    /// One of `mirror`, `publisher`, `store`, `capture`, `backup`, `history`, `cluster` and
    /// `process`.
    pub component: &'static str,
    /// What has happened. It never contains a row value.
    pub summary: String,
    /// The mirror's or the publisher's own message, which may quote row values.
    pub detail: Option<String>,
    /// What the user can do.
    pub advice: String,
}

/// Returns the problems of all mirrors and stores. The process is healthy if there are none.
pub(crate) fn problems(observation: &Observation) -> Vec<Problem> {
    let panic = unreported_panic(&observation.stores);

    let mut problems = Vec::new();
    problems.extend(observation.mirrors.iter().flat_map(mirror_problems));
    problems.extend(observation.publishers.iter().filter_map(publisher_problem));
    problems.extend(
        observation
            .verifications
            .iter()
            .filter_map(verification_problem),
    );
    problems.extend(observation.stores.iter().flat_map(store_problems));
    problems.extend(panic);
    problems
}

/// Returns the first panic of a background thread, unless one of the stores reports it. The process
/// may have no store that would.
fn unreported_panic(stores: &[StoreStatus]) -> Option<Problem> {
    let panic = threads::first_panic()?;
    if stores
        .iter()
        .filter_map(|status| status.store.as_ref())
        .any(|store| store.thread_error.as_deref() == Some(panic))
    {
        return None;
    }
    Some(Problem {
        subject: std::process::id().to_string(),
        component: "process",
        summary: panic.to_owned(),
        detail: None,
        advice: advice_for("internal"),
    })
}

fn verification_problem(row: &VerificationRow) -> Option<Problem> {
    let error = row.last_error.as_ref()?;
    Some(Problem {
        subject: "verify".to_owned(),
        component: "backup",
        summary: "the last verification has failed: see the service's log".to_owned(),
        detail: Some(error.to_owned()),
        advice: "Correct the cause, and run `maniac verify`. The service retries.".to_owned(),
    })
}

/// Returns the problems in a row of `maniac_status`. A paused mirror has none, because its user
/// has asked for that.
pub fn mirror_problems(status: &MirrorRow) -> Vec<Problem> {
    let problem = |summary: String, detail: &Option<String>, advice: String| Problem {
        subject: status.name().to_owned(),
        component: "mirror",
        summary,
        detail: detail.clone(),
        advice,
    };
    // `maniac serve` reports this state in place of a process that gives it no status.
    if status.state == ReportedState::Down {
        let summary = "the mirror's DuckDB is starting, has failed, or does not answer".to_owned();
        return vec![problem(
            summary,
            &status.last_error,
            "See the log of `maniac serve`, which restarts it.".to_owned(),
        )];
    }

    let mut problems = Vec::new();
    if matches!(status.state, ReportedState::Error | ReportedState::Detached) {
        let kind = status.error_kind.as_deref().unwrap_or("internal");
        let summary = format!(
            "the mirror has failed with an error of the kind '{kind}': see maniac_status()"
        );
        problems.push(problem(
            summary,
            &status.last_error,
            mirror_advice(status, kind),
        ));
    }

    let parts = [
        (
            &status.stopped_tables,
            "tables",
            "Correct their rows in SQLite, or their mappings: in the file that declares them, or else with maniac_map.",
        ),
        (
            &status.stopped_views,
            "materialized views",
            "Correct them in the file that declares them, or else with maniac_view or maniac_view_drop.",
        ),
    ];
    for (reasons, noun, advice) in parts {
        if reasons.is_some() {
            let summary =
                format!("some of the mirror's {noun} are no longer updated: see maniac_status()");
            problems.push(problem(summary, reasons, advice.to_owned()));
        }
    }
    problems
}

/// Returns the advice for a mirror that has failed with an error of this kind.
fn mirror_advice(status: &MirrorRow, kind: &str) -> String {
    let remedy = match kind {
        _ if status.starvation.is_some() => {
            "Another writer of the lake keeps committing first: give the mirror a catalog of its \
             own, with METADATA_SCHEMA."
                .to_owned()
        }
        "input" => "Correct the row, mapping, file or setting that the message names.".to_owned(),
        "stale" => "Another process has taken over the mirror: detach it here.".to_owned(),
        kind => advice_for(kind),
    };
    let next = if status.retry_at.is_none() {
        "Then call maniac_resume."
    } else {
        "The mirror keeps retrying."
    };
    format!("{remedy} {next}")
}

fn publisher_problem(row: &PublisherRow) -> Option<Problem> {
    let kind = row.error_kind.as_deref()?;
    Some(Problem {
        subject: row.publisher.clone(),
        component: "publisher",
        summary: format!(
            "no events are sent, because of an error of the kind '{kind}': see the service's log"
        ),
        detail: row.last_error.clone(),
        advice: advice_for(kind),
    })
}

/// Returns the problems of a store, of the capture of its plain file, of its backup and of its
/// cluster.
pub fn store_problems(status: &StoreStatus) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |component, summary: &str, advice: &str| {
        problems.push(Problem {
            subject: status.location.clone(),
            component,
            summary: summary.to_owned(),
            detail: None,
            advice: advice.to_owned(),
        });
    };
    check_store(status, &mut add);
    check_bucket(status, &mut add);
    check_capture(status, &mut add);
    check_cluster(status, &mut add);
    problems
}

/// Records a problem of a store, given its component, its summary and its advice.
type AddProblem<'a> = &'a mut dyn FnMut(&'static str, &str, &str);

fn check_store(status: &StoreStatus, add: AddProblem<'_>) {
    if let Some(failure) = &status.failure {
        add("store", &failure.message, &advice_for(&failure.kind));
    }
    let Some(store) = &status.store else {
        return;
    };
    if let Some(error) = &store.checkpoint_error {
        add(
            "store",
            error,
            "Checkpoints fail, so the log grows. Check the disk, then call maniac_checkpoint.",
        );
    }
    if let Some(error) = &store.thread_error {
        add("store", error, &advice_for("internal"));
    }
}

fn check_bucket(status: &StoreStatus, add: AddProblem<'_>) {
    let remote = status.remote.as_ref();
    if let Some(remote) = remote
        && remote.diverged_histories > 0
    {
        let count = remote.diverged_histories;
        let url = &remote.url;
        let histories = if count == 1 {
            "a diverged history".to_owned()
        } else {
            format!("{count} diverged histories")
        };
        add(
            "history",
            &format!(
                "the bucket has {histories} with commits that the database lacks: see `maniac histories {url}`"
            ),
            &format!(
                "Restore and rescue the rows that you need. Then run `maniac histories {url} --acknowledge`."
            ),
        );
    }

    if let Some(remote) = remote
        && let Some(owners) = &remote.unfinished_owners
    {
        let url = &remote.url;
        add(
            "history",
            &format!(
                "an earlier owner did not finish, so its last commits may be missing: {owners}"
            ),
            &format!(
                "If it had another disk, rescue the rows from its file. If this disk has lost power, even uploaded \
                 commits may be missing, which `maniac restore --at` recovers. Then run `maniac histories {url} \
                 --acknowledge`."
            ),
        );
    }

    // Only one cause is reported: the failed connection, the failed upload, or else the delay.
    if let Some(failure) = &status.backup_failure {
        add("backup", &failure.message, &advice_for(&failure.kind));
    } else if let Some(error) = remote.and_then(|remote| remote.last_error.as_ref()) {
        add(
            "backup",
            error,
            "Check the bucket, its credentials and the network, then call maniac_wait_remote.",
        );
    } else if remote.is_some_and(is_stalled) {
        let advice = "Resume or restart the process that uploads, and check its bandwidth.";
        add(
            "backup",
            "a commit is ten minutes overdue in the bucket, although no upload has failed",
            advice,
        );
    }
}

fn check_capture(status: &StoreStatus, add: AddProblem<'_>) {
    let Some(capture) = &status.capture else {
        return;
    };
    let file = &capture.file;
    let last_error = capture.last_error.as_deref().unwrap_or_default();
    match capture.state {
        CaptureState::Error => add(
            "capture",
            last_error,
            "Correct the cause. The capture retries.",
        ),
        CaptureState::Paused => add(
            "capture",
            last_error,
            "Free disk space. The capture resumes.",
        ),
        CaptureState::Stopped => add(
            "capture",
            &format!("no process is following {file}"),
            "Run `maniac follow` on the file.",
        ),
        CaptureState::Waiting => {
            let summary = format!(
                "a large commit of {file} waits for the process that holds the checkpoint lock"
            );
            add(
                "capture",
                &summary,
                "Let the backup, check or checkpoint finish. If it is suspended, resume or end it.",
            );
        }
        CaptureState::Unresponsive => {
            let summary = format!("the process that follows {file} is suspended or blocked");
            add(
                "capture",
                &summary,
                "Resume or restart that process, and check its disk.",
            );
        }
        // Comparing and following are normal, and a corruption is reported below.
        CaptureState::Comparing | CaptureState::Corrupt | CaptureState::Following => {}
    }
    if let Some(corruption) = &capture.corruption {
        add(
            "capture",
            corruption,
            "Restore or repair the file, and then remove the tag of its last sound version.",
        );
    }
}

fn check_cluster(status: &StoreStatus, add: AddProblem<'_>) {
    // `None` would mean that the store is not a node.
    if status.has_leader() == Some(false) {
        let summary = if status.local_node().is_some() {
            "this node is not in contact with a leader that has a quorum"
        } else {
            "this node does not run, or is not a member of its cluster: a new one needs a quorum to admit it"
        };
        let summary =
            Vec::from_iter([summary].into_iter().chain(status.unreachable_nodes())).join("; ");
        add(
            "cluster",
            &summary,
            "Start a majority of the nodes, and check their network and maniac_cluster.",
        );
    }
    if let Some(problem) = status.local_node().and_then(|node| node.problem.as_ref()) {
        add(
            "cluster",
            problem,
            "Send requests to the other nodes meanwhile.",
        );
    }
}

/// An upload that is suspended midway reports no error, so only its lag shows that it has stopped.
/// The interval is unknown until the first upload has ended, which may take hours.
fn is_stalled(remote: &RemoteRow) -> bool {
    let Some(interval @ 0..) = remote.upload_interval_ms else {
        return false;
    };
    remote.lag_ms.saturating_sub(interval) > MAX_OVERDUE_MS
}

/// Returns the advice of `docs/reference/errors.md` as a sentence.
fn advice_for(kind: &str) -> String {
    let advice = CODES
        .iter()
        .find(|codes| codes.name == kind)
        .map_or("see docs/reference/errors.md", |codes| codes.what_to_do);
    format!("{}{}.", advice[..1].to_uppercase(), &advice[1..])
}

#[cfg(test)]
mod tests {
    use maniac_status::StoreRow;
    use serde_json::{Value, json};

    use super::*;
    use crate::observation::{Failure, Query, StoreReader};

    /// A store that has this one row for its bucket, and no rows for any other query.
    struct Bucket(Value);

    impl StoreReader for Bucket {
        fn location(&self) -> String {
            "shop.maniac".into()
        }

        fn rows(&self, query: &Query<'_>) -> Result<Vec<Value>, Failure> {
            match query {
                Query::Remote => Ok(vec![self.0.clone()]),
                _ => Ok(Vec::new()),
            }
        }
    }

    #[test]
    fn a_panic_in_the_background_is_one_problem_with_or_without_a_store() {
        let components = |stores| -> Vec<_> {
            problems(&Observation {
                stores,
                ..Observation::default()
            })
            .iter()
            .map(|problem| problem.component)
            .collect()
        };
        assert!(components(vec![]).is_empty());

        // Without a store, the panic is a problem of the process.
        let faulty = threads::spawn("faulty", || panic!("injected")).unwrap();
        assert!(faulty.join().is_err());
        assert_eq!(components(vec![]), ["process"]);

        // If a store reports the same panic, it is not listed a second time.
        let mut status = StoreStatus::read(&Bucket(json!(RemoteRow::default())));
        status.store = Some(StoreRow {
            thread_error: threads::first_panic().map(String::from),
            ..StoreRow::default()
        });
        assert_eq!(components(vec![status]), ["store"]);
    }

    #[test]
    fn a_row_with_other_columns_is_a_problem() {
        let status = StoreStatus::read(&Bucket(json!({"delay_ms": 5})));

        let problems = store_problems(&status);

        assert_eq!(problems.len(), 1);
        assert!(problems[0].summary.contains("unknown field `delay_ms`"));
    }

    #[test]
    fn an_overdue_backup_is_a_problem_without_an_error() {
        let hour = 3_600_000;
        for (lag, interval, expected) in [
            (601_000, Some(1000), 0),
            (601_001, Some(1000), 1),
            (hour, Some(hour), 0),
            (hour, None, 0),
        ] {
            let remote = RemoteRow {
                lag_ms: lag,
                upload_interval_ms: interval,
                ..RemoteRow::default()
            };
            let status = StoreStatus::read(&Bucket(json!(remote)));
            assert_eq!(
                store_problems(&status).len(),
                expected,
                "{lag} ms of {interval:?}"
            );
        }
    }
}

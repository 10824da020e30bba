//! Checks a mirror's lake between batches, and resumes from the lake's state after a
//! [loss](maniac_sink::Discontinuity).

use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_sink::Discontinuity;

use crate::attach::run::recover;
use crate::mirror::Mirror;
use crate::pipeline::Pipeline;
use crate::state::MirrorState;

/// The least time between two checks without a cause. An idle worker wakes a little less often.
const PERIOD: Duration = Duration::from_secs(4);
/// Files are also checked without a cause, because other clients can lose answers too. The first
/// check is early: the previous owner may still have been waiting for one during the attach.
const FIRST_FILE_CHECK: Duration = Duration::from_secs(60);
const FILE_PERIOD: Duration = Duration::from_secs(10 * 60);

#[derive(Default)]
pub(crate) struct LakeWatch {
    /// The time of the last successful check, unless something has failed since.
    checked: Option<Instant>,
    files_due: Option<Instant>,
    /// The state before a repair that has not succeeded yet.
    former: Option<MirrorState>,
    /// After a repair, Iceberg is published as soon as the lake has this version again.
    publish_at: Option<Version>,
}

impl LakeWatch {
    /// Makes the next check due at once.
    pub(crate) fn expire(&mut self) {
        self.checked = None;
    }

    pub(crate) fn is_due(&self) -> bool {
        self.publish_at.is_some()
            || self
                .checked
                .is_none_or(|checked| checked.elapsed() >= PERIOD)
    }

    /// Checks the lake. Returns the reason for a repair, if one is needed.
    pub(crate) fn check(&mut self, pipeline: &mut Pipeline) -> Result<Option<Discontinuity>> {
        // The check counts as due until it has succeeded.
        self.expire();
        let connection = pipeline.applier.connection();
        let now = Instant::now();

        // A pooled connection may have broken long ago, so one failure proves nothing: try twice.
        let mut verified = connection.verify();
        if verified.is_err() {
            verified = connection.verify();
        }
        if verified.is_ok() {
            let files_due = self.files_due.get_or_insert(now + FIRST_FILE_CHECK);
            if *files_due <= now {
                *files_due = now + FILE_PERIOD;
                verified = connection
                    .with_continuity(|continuity| continuity.check_files(&connection.session))
                    .unwrap_or(Ok(()));
            }
        }

        // A discontinuity calls for a repair even if the check has failed.
        let discontinuity = connection.with_continuity(|continuity| continuity.discontinuity());
        if let Some(reason) = discontinuity.flatten() {
            return Ok(Some(reason));
        }
        verified?;
        self.checked = Some(now);

        if let Some(version) = self.publish_at
            && version <= pipeline.applier.version()
        {
            self.publish_at = None;
            // The status shows a failure, and the next maintenance retries.
            drop(pipeline.publish_to_iceberg());
        }
        Ok(None)
    }

    /// Resumes from the lake's state. Like an attach, it pauses other mirrors at times, so the
    /// caller must hold the lake's lock but not the sessions' work guard.
    pub(crate) fn repair(
        &mut self,
        pipeline: &mut Pipeline,
        mirror: &Mirror,
        reason: Discontinuity,
    ) -> Result<()> {
        tracing::warn!(?reason, "resuming from the state of the lake");
        // The lake may lack versions that the report shows, so no waiting caller may rely on them.
        // `Unproven` is no known loss, and is not reported as an error.
        mirror.update(|report| {
            report.complete = Version(0);
            if self.former.is_none() && reason != Discontinuity::Unproven {
                report.record_error(&reason.error(&mirror.target));
            }
        });
        // A failed attempt discards the applier's state, so keep the first copy for all attempts.
        let former = self
            .former
            .get_or_insert_with(|| pipeline.applier.state().clone());
        if let Err(error) = recover(pipeline, mirror, former, reason) {
            // Make all commits fail until a repair has succeeded.
            pipeline
                .applier
                .connection()
                .with_continuity(|continuity| continuity.interrupt(reason));
            pipeline.applier.mark_in_doubt();
            return Err(error);
        }
        self.publish_at = self.former.take().map(|former| former.version);
        Ok(())
    }
}

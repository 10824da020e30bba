//! Finds and repairs, after an attach, the rows that clients have changed
//! (docs/design/mirrors.md#writes-by-clients).
//!
//! ```text
//!   lake     the tables that a client's snapshot has written ──┐
//!   native   small tables ─────────────────────────────────────┼─> compare ── repair
//!            large tables, views ── BackgroundComparison ──────┘
//! ```

mod background;
pub(crate) mod compare;
mod lake_writes;
pub(crate) mod verify;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use maniac_model::error::Result;
use maniac_model::schema::COMPARISONS_TABLE;
use maniac_model::sql::Name;
use maniac_sink::{Connection, state};

use self::background::{BackgroundComparison, ComparisonPermit};
use self::compare::Subject;
use crate::applier::Applier;
use crate::execute::stats::LoadedTable;

/// The number of values in native tables that the attach itself compares.
const ATTACH_VALUES: u64 = 200_000;
/// The fixed cost of comparing a table, in values.
const TABLE_VALUES: u64 = 10_000;
/// The bounds of the interval at which the worker looks for a comparison's end or a free permit.
const MIN_POLL: Duration = Duration::from_millis(10);
const MAX_POLL: Duration = Duration::from_secs(30);

/// An attach waits for a comparison once this many earlier ones have ended without it.
const MAX_POSTPONEMENTS: u32 = 3;

/// The kinds of repair, by the name of the table or view in the mirror.
type Repairs = HashMap<Name, &'static str>;

/// The comparisons that an attach has left to the background.
#[derive(Default)]
pub(crate) struct Audit {
    /// The last one is next, or is being probed.
    pending: Vec<Subject>,
    /// For each pending subject, the number of earlier attaches that have ended without comparing
    /// it. The mirror stores this, with the subjects' descriptions as keys.
    postponements: BTreeMap<String, u32>,
    background: Option<BackgroundComparison>,
    /// The present wait for a comparison's end or a free permit.
    wait: Option<Wait>,
    /// The repairs that no verification has reported yet.
    pub repairs: Repairs,
}

struct Wait {
    started: Instant,
    next_poll: Instant,
}

impl Audit {
    /// Audits a resumed mirror whose tables have these `sizes`, as far as that is cheap.
    pub(crate) fn begin(applier: &mut Applier, sizes: &[LoadedTable]) -> Result<Audit> {
        if std::env::var_os("MANIAC_COMPARE_AT_ATTACH").is_some_and(|value| value == "off") {
            return Ok(Audit::default());
        }
        let Connection {
            session,
            target,
            branch,
            ..
        } = applier.connection();
        let is_in_bucket = branch.kind() == maniac_base::SourceKind::Bucket;
        let written = match target.as_lake() {
            Some(lake) => Some(lake_writes::suspect_tables(session, lake)?),
            None => None,
        };
        let is_suspect = |name: &Name| match &written {
            Some(written) => written.contains(name),
            // A client cannot write to a view, such as an overlay or the union of two tiers.
            None => {
                target.columns(session, name).is_some()
                    && !applier.sink().storage(name).is_composite
            }
        };

        // Estimate the cost of each comparison in values. The cheapest come first, and views last.
        let sizes: HashMap<&str, u64> = sizes
            .iter()
            .map(|size| (&*size.table, size.copied.rows))
            .collect();
        let mut costs = Vec::new();
        for table in applier
            .state()
            .tables
            .iter()
            .filter(|table| is_suspect(&table.name))
        {
            // A mapping may filter rows, but the comparison reads all source rows, so count those.
            let rows = match table.projection {
                Some(_) => applier
                    .source()
                    .estimate_rows(applier.version(), &table.source)
                    .ok(),
                None => sizes.get(&*table.name).copied(),
            };
            // A table of unknown size counts as too large for the attach.
            let values = rows.unwrap_or(ATTACH_VALUES) * table.columns.len() as u64;
            costs.push((TABLE_VALUES + values, Subject::Table(table.source.clone())));
        }
        costs.sort_by_key(|(cost, _)| *cost);
        // Skip the views of a hot tier, because their queries would read the whole lake.
        let is_hot_tier = target.is_hot_tier();
        for view in applier.materialized_views() {
            if !is_hot_tier && is_suspect(&view.name) {
                costs.push((u64::MAX, Subject::View(view.name)));
            }
        }

        let mut audit = Audit::default();
        let mut total = 0_u64;
        for (cost, subject) in costs {
            total = total.saturating_add(cost);
            // A lake's snapshots show that the table may be wrong, so it is compared at any cost.
            if written.is_some() || total <= ATTACH_VALUES {
                check(applier, &subject, &mut audit.repairs)?;
                continue;
            }
            // Skip the large tables of a bucket, or every attach would download the whole database.
            if is_in_bucket && matches!(subject, Subject::Table(_)) {
                continue;
            }
            audit.pending.push(subject);
        }
        // `step` takes the subjects from the end, so put the cheapest one there.
        audit.pending.reverse();
        audit.count_postponements(applier)?;
        Ok(audit)
    }

    /// Continues the counts that the previous attach has stored, and moves the subjects that have
    /// waited longest to the end of the list.
    fn count_postponements(&mut self, applier: &mut Applier) -> Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let Connection {
            session, target, ..
        } = applier.connection();
        let stored: BTreeMap<String, u32> =
            state::read_document(session, target, COMPARISONS_TABLE)?.unwrap_or_default();
        for subject in &self.pending {
            let key = subject.to_string();
            let count = stored.get(&key).map_or(0, |count| count.saturating_add(1));
            self.postponements.insert(key, count);
        }
        self.pending
            .sort_by_cached_key(|subject| self.postponements[&subject.to_string()]);
        self.store_postponements(applier)
    }

    fn store_postponements(&self, applier: &mut Applier) -> Result<()> {
        applier.transaction(|cx| {
            state::write_document(cx.sink.connection(), COMPARISONS_TABLE, &self.postponements)
        })
    }

    /// Returns true if too many processes in a row have ended before a pending comparison did.
    pub(crate) fn has_overdue_comparison(&self) -> bool {
        self.postponements
            .values()
            .any(|count| *count >= MAX_POSTPONEMENTS)
    }

    /// Returns the time until [`Audit::step`] is due, or `None` if the audit has ended.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        if self.pending.is_empty() {
            return None;
        }
        match &self.wait {
            Some(wait) => Some(wait.next_poll.saturating_duration_since(Instant::now())),
            None => Some(Duration::ZERO),
        }
    }

    /// Starts or ends one background comparison, between two batches. Returns true after a repair.
    pub(crate) fn step(&mut self, applier: &mut Applier) -> Result<bool> {
        let Some(subject) = self.pending.last() else {
            return Ok(false);
        };

        // This stays `None` until the subject's comparison has ended or has turned out to be
        // impossible.
        let mut is_suspect = None;
        if let Some(background) = self
            .background
            .take_if(|background| background.is_finished())
        {
            is_suspect = Some(background.has_failed());
        }
        // A running comparison holds the permit, so this starts none while one is running.
        if is_suspect.is_none()
            && let Some(permit) = ComparisonPermit::take(&applier.connection().session)
        {
            self.wait = None;
            match BackgroundComparison::start(permit, applier, subject) {
                Ok(Some(background)) => self.background = Some(background),
                // The subject is gone, or cannot be compared.
                Ok(None) => is_suspect = Some(false),
                // The comparison could not start, so the subject is compared on the mirror's own
                // connection below.
                Err(_) => is_suspect = Some(true),
            }
        }
        let Some(is_suspect) = is_suspect else {
            // The longer the wait has lasted, the less often the worker polls.
            let started = self
                .wait
                .as_ref()
                .map_or_else(Instant::now, |wait| wait.started);
            let next_poll = Instant::now() + (started.elapsed() / 4).clamp(MIN_POLL, MAX_POLL);
            self.wait = Some(Wait { started, next_poll });
            return Ok(false);
        };

        // A background comparison also fails for other reasons than a difference, so compare again
        // before a repair.
        let is_repaired = is_suspect && check(applier, subject, &mut self.repairs)?;
        self.postponements.remove(&subject.to_string());
        self.pending.pop();
        self.wait = None;
        // If this fails, the next attach only compares the subject earlier than it must.
        if let Err(error) = self.store_postponements(applier) {
            tracing::warn!(kind = ?error.kind(), "cannot record a comparison");
        }
        if self.pending.is_empty() {
            tracing::info!("the mirror has been compared with its source");
        }
        Ok(is_repaired)
    }

    /// Cancels the running comparison, so that other mirrors can have its permit. It starts again
    /// later.
    pub(crate) fn suspend(&mut self) {
        self.background = None;
        self.wait = None;
    }
}

/// Repairs the subject and returns true if it differs. A comparison that fails does not stop the
/// mirror, whose batches may not need the unreadable rows.
fn check(applier: &mut Applier, subject: &Subject, repairs: &mut Repairs) -> Result<bool> {
    match subject.compare(applier) {
        Ok(Some(comparison)) if !comparison.is_equal => {
            tracing::error!(
                table = comparison.name.as_str(),
                "repairing rows that differ from the source; a client may have written them"
            );
            repairs.insert(comparison.name, subject.repair(applier)?);
            Ok(true)
        }
        Ok(_) => Ok(false),
        // An interrupt is a caller's request, and says nothing about the rows.
        Err(error) if error.is_interrupt() => Err(error),
        Err(error) => {
            tracing::error!(
                ?subject,
                reason = error.without_values(),
                "cannot compare the mirror with its source"
            );
            Ok(false)
        }
    }
}

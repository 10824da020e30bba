//! Settings, requests and reports for lake maintenance, which `ducklake/maintenance.rs` runs.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use maniac_model::sql::Name;

/// The maintenance settings stored with a mirror.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MaintenanceSettings {
    /// The interval between scheduled runs. Zero disables the schedule.
    pub every: Duration,
    /// How long the mirror's snapshots are kept.
    pub keep: Duration,
    /// The age up to which no snapshot is thinned.
    pub thin_after: Duration,
}

impl Default for MaintenanceSettings {
    fn default() -> MaintenanceSettings {
        MaintenanceSettings {
            every: Duration::from_secs(60),
            keep: Duration::from_secs(7 * 24 * 60 * 60),
            thin_after: Duration::from_hours(2),
        }
    }
}

/// The settings passed to `maniac_attach`. Omitted settings keep their stored values.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MaintenanceChange {
    /// Overrides [`MaintenanceSettings::every`].
    pub every: Option<Duration>,
    /// Overrides [`MaintenanceSettings::keep`].
    pub keep: Option<Duration>,
    /// Overrides [`MaintenanceSettings::thin_after`].
    pub thin_after: Option<Duration>,
}

impl MaintenanceChange {
    /// Returns `stored` with the overrides applied.
    pub fn of(self, stored: MaintenanceSettings) -> MaintenanceSettings {
        MaintenanceSettings {
            every: self.every.unwrap_or(stored.every),
            keep: self.keep.unwrap_or(stored.keep),
            thin_after: self.thin_after.unwrap_or(stored.thin_after),
        }
    }
}

/// A maintenance step. Its name in SQL is the variant's name in lowercase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaintenanceStep {
    /// Rewrites files that have many deleted rows.
    Rewrite,
    /// Merges small files.
    Merge,
    /// Moves old files of a tiered mirror to cold storage.
    Move,
    /// Expires the mirror's snapshots after their retention period, and thins the others.
    Expire,
    /// Deletes unreferenced files after a grace period.
    Clean,
}

impl MaintenanceStep {
    /// All steps, in execution order.
    pub const ALL: [MaintenanceStep; 5] = [
        MaintenanceStep::Rewrite,
        MaintenanceStep::Merge,
        MaintenanceStep::Move,
        MaintenanceStep::Expire,
        MaintenanceStep::Clean,
    ];
}

impl fmt::Display for MaintenanceStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl FromStr for MaintenanceStep {
    type Err = ();

    fn from_str(text: &str) -> std::result::Result<MaintenanceStep, ()> {
        MaintenanceStep::ALL
            .into_iter()
            .find(|step| step.to_string() == text)
            .ok_or(())
    }
}

/// A request for maintenance, from the scheduler or a user.
#[derive(Clone, Debug)]
pub struct MaintenanceRequest {
    /// The steps to run, in order.
    pub steps: Vec<MaintenanceStep>,
    /// If true, the steps only report what they would do.
    pub dry_run: bool,
    /// Overrides the retention period for `expire` and the grace period for `clean`.
    pub older_than: Option<Duration>,
}

/// The work that a step did, or would do in a dry run.
#[derive(Clone, Debug, PartialEq)]
pub struct StepReport {
    /// The step that did the work.
    pub step: MaintenanceStep,
    /// The name of the table, or of the lake for `expire` and `clean`.
    pub name: Name,
    /// The amount of work, in `unit`.
    pub count: u64,
    /// Either `files` or `snapshots`.
    pub unit: &'static str,
}

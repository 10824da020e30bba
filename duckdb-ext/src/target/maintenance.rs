//! What the maintenance of a mirror in a lake is asked to do, when and how far. `lake/maintenance` does it.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// When and how far it is done; stored with the mirror.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MaintenanceSettings {
    /// How often; zero for only when called.
    pub every: Duration,
    /// How long the mirror's snapshots are kept.
    pub keep: Duration,
}

impl Default for MaintenanceSettings {
    fn default() -> MaintenanceSettings {
        MaintenanceSettings { every: Duration::from_secs(60), keep: Duration::from_secs(7 * 24 * 60 * 60) }
    }
}

/// What `maniac_attach` says of it; what it does not say stays as it was stored.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MaintenanceChange {
    pub every: Option<Duration>,
    pub keep: Option<Duration>,
}

impl MaintenanceChange {
    pub fn is_none(self) -> bool {
        self == MaintenanceChange::default()
    }

    pub fn of(self, stored: MaintenanceSettings) -> MaintenanceSettings {
        MaintenanceSettings { every: self.every.unwrap_or(stored.every), keep: self.keep.unwrap_or(stored.keep) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaintenanceStep {
    Flush,
    Rewrite,
    Merge,
    Move,
    Expire,
    Clean,
}

impl MaintenanceStep {
    pub const ALL: [MaintenanceStep; 6] = [
        MaintenanceStep::Flush,
        MaintenanceStep::Rewrite,
        MaintenanceStep::Merge,
        MaintenanceStep::Move,
        MaintenanceStep::Expire,
        MaintenanceStep::Clean,
    ];

    /// Whether it puts rows into other files, during which nobody may take the mirror over.
    pub fn compacts(self) -> bool {
        matches!(self, MaintenanceStep::Flush | MaintenanceStep::Rewrite | MaintenanceStep::Merge)
    }
}

impl fmt::Display for MaintenanceStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl FromStr for MaintenanceStep {
    type Err = ();

    fn from_str(text: &str) -> std::result::Result<MaintenanceStep, ()> {
        MaintenanceStep::ALL.into_iter().find(|step| step.to_string() == text).ok_or(())
    }
}

/// What the schedule asks for, or somebody.
#[derive(Clone, Debug)]
pub struct Order {
    pub steps: Vec<MaintenanceStep>,
    pub dry_run: bool,
    /// For `expire` and `clean`, in place of what is stored and of the grace.
    pub older_than: Option<Duration>,
}

/// What a step did, or would do: so many rows, files or snapshots of a table or of the lake.
#[derive(Clone, Debug, PartialEq)]
pub struct Done {
    pub step: MaintenanceStep,
    pub name: String,
    pub count: u64,
    pub unit: &'static str,
}

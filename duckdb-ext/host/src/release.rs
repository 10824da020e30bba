//! Identifies the release of DuckDB that has loaded the extension.

use std::sync::OnceLock;

static HOST: OnceLock<Option<Release>> = OnceLock::new();

/// The major, minor and patch numbers of a release of DuckDB. Each release has its own DuckLake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(pub u32, pub u32, pub u32);

impl Release {
    /// The first release with triggers, nested schemas, and lakes of format 1.1.
    pub const DUCKDB_2: Release = Release(2, 0, 0);

    /// Returns the release of the host, or `None` for a development build that has only a hash.
    pub fn of_host() -> Option<Release> {
        HOST.get().copied().flatten()
    }

    /// Returns true unless the host is known to be older than this release.
    pub fn is_reached(self) -> bool {
        Release::of_host().is_none_or(|host| host >= self)
    }

    /// Parses a text such as `v1.5.5` or `v1.5.6-dev12`.
    pub(crate) fn parse(version: &str) -> Option<Release> {
        let mut numbers = version.trim_start_matches('v').split(['.', '-']);
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        let patch = numbers.next()?.parse().ok()?;
        Some(Release(major, minor, patch))
    }

    /// Records the version that the host reports. A process has only one DuckDB.
    pub(crate) fn record_host(version: &str) {
        HOST.get_or_init(|| Release::parse(version));
    }
}

//! Parses `MANIAC_LOG`, and decides which events are written.

use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};

/// The prefix of the names of all of Maniac's crates.
pub(crate) const OWN_TARGETS: &str = "maniac";

/// Selects among Maniac's own events. Events of other crates are never enabled, because they can
/// contain request headers, signed URLs and message payloads.
pub(crate) struct Filter {
    targets: Targets,
    max_level: LevelFilter,
}

impl Filter {
    /// Parses a comma-separated list of `level` and `target=level`. Returns `None` if the list
    /// enables nothing.
    pub(crate) fn parse(directives: &str) -> Result<Option<Filter>, String> {
        // Parse by hand: `Targets::from_str` would silently accept a misspelled level as the name
        // of a target.
        let mut targets = Targets::new();
        for directive in directives
            .split(',')
            .map(str::trim)
            .filter(|directive| !directive.is_empty())
        {
            // A level without a target applies to all of Maniac's crates.
            let (target, level) = directive
                .split_once('=')
                .unwrap_or((OWN_TARGETS, directive));
            let target = target.trim();
            let level = level.trim();
            if !target.starts_with(OWN_TARGETS) {
                return Err(format!(
                    "a target in MANIAC_LOG must begin with '{OWN_TARGETS}'; got '{target}'"
                ));
            }
            // `LevelFilter` would parse an empty text as `error`.
            match level.parse::<LevelFilter>() {
                Ok(filter) if !level.is_empty() => targets = targets.with_target(target, filter),
                _ => {
                    return Err(format!(
                        "a level in MANIAC_LOG must be off, error, warn, info, debug or trace; got '{level}'"
                    ));
                }
            }
        }
        let max_level = targets
            .iter()
            .map(|(_, level)| level)
            .max()
            .filter(|level| *level != LevelFilter::OFF);
        Ok(max_level.map(|max_level| Filter { targets, max_level }))
    }

    pub(crate) fn enables(&self, target: &str, level: Level) -> bool {
        self.targets.would_enable(target, &level)
    }

    pub(crate) fn max_level(&self) -> LevelFilter {
        self.max_level
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_target_decides() {
        let filter = Filter::parse("WARN, maniac_raft=debug,maniac_raft::transport=off,")
            .unwrap()
            .unwrap();
        assert!(filter.enables("maniac_store::open", Level::WARN));
        assert!(!filter.enables("maniac_store::open", Level::INFO));
        assert!(filter.enables("maniac_raft::node", Level::DEBUG));
        assert!(!filter.enables("maniac_raft::transport::peer", Level::ERROR));
        assert_eq!(filter.max_level(), LevelFilter::DEBUG);
    }

    #[test]
    fn other_crates_cannot_be_enabled() {
        let filter = Filter::parse("trace").unwrap().unwrap();
        for target in [
            "openraft::core",
            "object_store::client",
            "h2::codec",
            "hyper",
            "",
        ] {
            assert!(!filter.enables(target, Level::ERROR), "{target}");
            assert!(
                Filter::parse(&format!("{target}=trace")).is_err(),
                "{target}"
            );
        }
    }

    #[test]
    fn off_needs_no_filter_and_mistakes_are_errors() {
        for directives in ["off", " ", "maniac_store=off"] {
            assert!(Filter::parse(directives).unwrap().is_none(), "{directives}");
        }
        for (directives, reason) in [
            ("verbose", "a level in MANIAC_LOG must be"),
            ("maniac_store", "got 'maniac_store'"),
            ("maniac_store=", "got ''"),
            ("info,maniac=loud", "got 'loud'"),
            ("h2=trace", "a target in MANIAC_LOG must begin"),
        ] {
            assert!(
                Filter::parse(directives).is_err_and(|error| error.contains(reason)),
                "{directives}"
            );
        }
    }
}

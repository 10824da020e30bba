//! Brings both sides of a merge and their base to one schema version.
//!
//! ```text
//!          edits      upgrade      edits
//!        ┌───────○ ═══════════ ●─────────── ours
//!   base ○┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄ ◌ the upgraded base
//!        └───────○ ═══════════ ●─────────── theirs
//! ```
//!
//! The log has no statements, so the upgrade cannot be run on the base. Its result is derived from
//! the two upgraded states (●) and the edits before them. See
//! docs/design/merges.md#schema-versions.
//!
//! An *edit* is any change of a row that is not part of an upgrade. The *upgraded base* is the base
//! as the upgrade would have left it, and a *head* is a side's current state.

mod attribution;
mod base;
mod comparison;
mod edits;
mod lookups;
mod row;
mod seeds;
mod timeline;

use std::collections::BTreeSet;

use maniac_base::Version;
use maniac_store::Snapshot;

use self::edits::UpgradedSide;
use self::timeline::{BranchKind, Phase, Timeline};
use crate::conflict::{Conflict, Policy};
use crate::error::{MergeError, Result};
use crate::identity::ids::NewIds;
use crate::identity::relocation::relocated;
use crate::planner::{Rename, changes, count_rows};
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::schema_version::SchemaVersion;
use crate::three_way::{Pair, Side, ThreeWay};

/// The choices of the merge.
#[derive(Clone, Copy)]
pub(crate) struct UpgradeOptions<'o> {
    pub policy: Policy,
    pub rules: &'o Rules,
    pub renames: &'o [Rename],
    pub is_pull: bool,
    pub keeper: Side,
}

/// What the schema versions of two sides mean for their merge.
#[derive(Default)]
pub(crate) struct UpgradeOutcome {
    /// The base to merge from, if both sides have made the same upgrade.
    pub base: Option<Snapshot>,
    /// The version of the base from which that one was derived.
    pub upgraded_from: Option<Version>,
    /// The ids that lookup rows get on the side that does not keep its ids.
    pub lookup_ids: NewIds,
    /// The conflicts that the merge has in addition. Either policy resolves them.
    pub conflicts: Vec<Conflict>,
}

impl UpgradeOutcome {
    /// Aligns a clone with its origin, or fails with `UpgradeFirst`.
    pub(crate) fn of_pull(
        snapshots @ ThreeWay { base, ours, theirs }: ThreeWay<&Snapshot>,
        options: UpgradeOptions<'_>,
    ) -> Result<UpgradeOutcome> {
        let old = SchemaVersion::read(base)?;
        let here = SchemaVersion::read(ours)?;
        let there = SchemaVersion::read(theirs)?;
        // Without a difference, either no side has upgraded, or both have made the same upgrade.
        let Some(difference) = here.difference(&there, "in the origin") else {
            return if here == old {
                Ok(UpgradeOutcome::default())
            } else {
                UpgradeOutcome::upgraded(snapshots, options)
            };
        };
        // Find the side that is behind, which must be upgraded first.
        let remedy = if here == old || here.stamp.is_older_than(&there.stamp) {
            // A clone without changes of its own can simply take the origin's upgrade.
            if here == old && !has_changes(base, ours, &here)? {
                return Ok(UpgradeOutcome::default());
            }
            "Run the application's migrations on this clone"
        } else if there == old || there.stamp.is_older_than(&here.stamp) {
            "Run the application's migrations on the clone that pushed last, or on a new clone, and push from there"
        } else {
            "Bring this clone and the one that pushed last to the same schema version, and push from there (if they \
             change their schemas independently, give the option 'merge schemas' instead)"
        };
        Err(MergeError::UpgradeFirst { difference, remedy })
    }

    /// Aligns two branches. Their schemas may differ, but a migration must not miss rows unnoticed.
    pub(crate) fn of_branches(
        snapshots @ ThreeWay { base, ours, theirs }: ThreeWay<&Snapshot>,
        options: UpgradeOptions<'_>,
    ) -> Result<UpgradeOutcome> {
        let old = SchemaVersion::read(base)?;
        let here = SchemaVersion::read(ours)?;
        let there = SchemaVersion::read(theirs)?;
        // Both branches have recorded the same upgrade.
        if here.stamp != old.stamp && here == there {
            return UpgradeOutcome::upgraded(snapshots, options);
        }
        let Some(difference) = here.stamp.difference(&there.stamp, "on the other branch") else {
            return Ok(UpgradeOutcome::default());
        };

        // The branches record different migrations. Find out whether a merge could lose anything.
        let mut reasons = Vec::new();
        if here.stamp.migrations != there.stamp.migrations
            && [&here, &there]
                .iter()
                .all(|side| side.stamp.migrations != old.stamp.migrations)
        {
            reasons.push("both branches have applied migrations, and a policy keeps only one branch's list of them");
        }
        for (migrated, version, other, other_version) in
            [(ours, &here, theirs, &there), (theirs, &there, ours, &here)]
        {
            if version.stamp != old.stamp
                && has_changes(base, other, other_version)?
                && (has_migrated_rows(base, migrated, version)?
                    || may_have_found_no_rows([base, other], [&old, version])?)
            {
                reasons.push("a migration has not seen the rows written on the other branch, and a policy leaves them as they are");
                break;
            }
        }

        let mut conflicts = Vec::new();
        if !reasons.is_empty() {
            let reason = format!(
                "{difference}; {} (upgrade first: run the same migrations on both branches)",
                reasons.join("; ")
            );
            conflicts.push(Conflict::of_object(
                "database",
                "main",
                &reason,
                options.policy,
            ));
        }
        Ok(UpgradeOutcome {
            conflicts,
            ..UpgradeOutcome::default()
        })
    }

    /// Derives the base for two sides that have made the same upgrade.
    fn upgraded(
        ThreeWay { base, ours, theirs }: ThreeWay<&Snapshot>,
        options: UpgradeOptions<'_>,
    ) -> Result<UpgradeOutcome> {
        let UpgradeOptions {
            policy,
            rules,
            renames,
            is_pull,
            keeper,
        } = options;
        let their_kind = if is_pull {
            BranchKind::Tracking
        } else {
            BranchKind::Ordinary
        };
        let side =
            |head, kind| UpgradedSide::read(&Timeline::read(base, head, kind)?, head, renames);
        let mut sides = Pair {
            ours: side(ours, BranchKind::Ordinary)?,
            theirs: side(theirs, their_kind)?,
        };

        // Each upgrade may have numbered the rows of a new table differently, so give them common
        // ids.
        let (lookup_ids, mut conflicts) =
            lookups::align([&sides[keeper], &sides[keeper.other()]], rules, policy)?;
        if !is_pull {
            // Report the rows that the migration may have inserted on both branches under different
            // ids.
            conflicts.extend(seeds::duplicates(&sides, policy)?);
        }
        let mover = &mut sides[keeper.other()];
        mover.snapshot = relocated(&mover.snapshot, &lookup_ids, rules)?;
        mover.head = relocated(&mover.head, &lookup_ids, rules)?;

        // Advise keeping the values that others rely on: in a pull those of the origin, which other
        // clones have already, and in a merge those of its target.
        let lossless_choice = if is_pull {
            Policy::Theirs
        } else {
            Policy::Ours
        };
        let (draft, of_rows) = base::upgraded_base(base, sides, rules, policy, lossless_choice)?;
        conflicts.extend(of_rows);
        Ok(UpgradeOutcome {
            base: Some(draft),
            upgraded_from: Some(base.version()),
            lookup_ids,
            conflicts,
        })
    }
}

/// Returns true if two snapshots differ in the application's synced rows.
fn has_changes(from: &Snapshot, to: &Snapshot, version: &SchemaVersion) -> Result<bool> {
    let (rows, _) = changes(from, to)?;
    Ok(rows
        .tables()
        .iter()
        .any(|table| version.is_data(&table.folded())))
}

/// Returns true if an upgrade between `base` and `head` may have changed such rows.
fn has_migrated_rows(base: &Snapshot, head: &Snapshot, version: &SchemaVersion) -> Result<bool> {
    let Timeline(periods) = Timeline::read(base, head, BranchKind::Ordinary)?;
    for period in periods {
        if period.phase != Phase::Edits && has_changes(&period.from, &period.to, version)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if a recorded migration may be one of rows, although it has changed none on its
/// branch. It has then either left the schema as it is, or altered a table that was empty, and in
/// which the `other` branch has rows.
fn may_have_found_no_rows(
    [base, other]: [&Snapshot; 2],
    [old, new]: [&SchemaVersion; 2],
) -> Result<bool> {
    if old.stamp.migrations == new.stamp.migrations {
        return Ok(false);
    }
    // `is_data` selects the application's tables whose rows are synced.
    let definitions = |version: &SchemaVersion| {
        let rows = version
            .schema
            .rows
            .iter()
            .filter(|row| version.is_data(&row.table_name));
        BTreeSet::from_iter(rows.filter_map(|row| row.sql.clone()))
    };
    if definitions(old) == definitions(new) {
        return Ok(true);
    }

    let other_schema = schema_of(other)?;
    for table in old
        .schema
        .tables
        .iter()
        .filter(|table| table.is_tracked() && old.is_data(&table.name))
    {
        let is_altered = new
            .schema
            .table(&table.name)
            .is_some_and(|later| later.sql != table.sql);
        if is_altered
            && let Some(filled) = other_schema.table(&table.name)
            && count_rows(base, table, 1)? == 0
            && count_rows(other, filled, 1)? > 0
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the unpushed states of `main` before and after each upgrade, the latter with true. The
/// origin gets them as separate commits, so that other clones can distinguish edits from upgrades.
pub(crate) fn milestones(tracking: &Snapshot, main: &Snapshot) -> Result<Vec<(Snapshot, bool)>> {
    let base = main.merge_bases(tracking)?.newest;
    if SchemaVersion::read(&base)? == SchemaVersion::read(main)? {
        return Ok(Vec::new());
    }
    let Timeline(periods) = Timeline::read(&base, main, BranchKind::Ordinary)?;
    let rules = Rules::read(main)?;
    for state in periods.iter().map(|period| &period.to) {
        // An earlier state must not publish the rows of a table that is local now. If one would,
        // return none, so that only the head is pushed.
        let schema = schema_of(state)?;
        let earlier = Rules::read(state)?;
        for table in schema
            .tables
            .iter()
            .filter(|table| rules.is_local(&table.name) && !earlier.is_local(&table.name))
        {
            // The rows of a table that is not tracked, such as a virtual one, are in no changeset.
            if !table.is_tracked() || count_rows(state, table, 1)? > 0 {
                return Ok(Vec::new());
            }
        }
        // A rule 'local' that does not fit its schema, as after a rename, would not protect the
        // rows.
        if earlier
            .mismatches(&schema)
            .any(|((table, ..), _)| earlier.is_local(table))
        {
            return Ok(Vec::new());
        }
    }
    Ok(periods
        .into_iter()
        .map(|period| (period.to, period.phase == Phase::Upgrade))
        .collect())
}

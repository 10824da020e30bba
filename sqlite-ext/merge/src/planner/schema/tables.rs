//! Decides the outcome of a merge for each table.
//!
//! | one side | other side | the table |
//! |---|---|---|
//! | as it was | anything | as on the other side |
//! | dropped | dropped | is gone |
//! | changed, still the same table | changed, still the same table | definitions and rows merged |
//! | recreated | recreated with the same text | the rows of both |
//! | any other change | any other change | a conflict |

use std::collections::HashSet;

use maniac_sql::Name;
use maniac_sqlite_format::{Encoding, Schema, Table, TableKind, same_statement};

use super::columns::{self, MergedTable};
use super::written_columns::WrittenColumns;
use crate::bookkeeping::is_bookkeeping;
use crate::conflict::{Conflict, Policy, RESOLVED_CONFLICTS_TABLE};
use crate::planner::matching::lineages::{Lineage, SideTable};
use crate::spool::Spool;
use crate::three_way::Side;

/// The source of a merged table's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowsFrom {
    /// Only our rows.
    Ours,
    /// Our rows, with their changes applied.
    Both,
    /// Only their changes, because they created the table.
    Changes,
    /// Only their rows.
    Theirs,
    /// Their rows, with our changes applied.
    TheirsAndOurs,
}

impl RowsFrom {
    /// Returns true if all of their rows must be read.
    pub(crate) fn is_whole(self) -> bool {
        matches!(self, RowsFrom::Theirs | RowsFrom::TheirsAndOurs)
    }

    /// Returns true if the table gets the changes of a side.
    pub(crate) fn includes(self, side: Side) -> bool {
        match self {
            RowsFrom::Both | RowsFrom::TheirsAndOurs => true,
            RowsFrom::Ours => side == Side::Ours,
            RowsFrom::Changes | RowsFrom::Theirs => side == Side::Theirs,
        }
    }
}

/// The outcome of the merge for one table.
#[derive(Clone, Debug)]
pub(crate) struct Decision {
    /// True if our table is dropped, possibly to be replaced by theirs.
    pub drop: bool,
    /// True if the table is created from `merged`. Unless `drop` is set, the table is *rebuilt*:
    /// our rows are copied to it.
    pub make: bool,
    /// The merged definition, or `None` if the table does not exist after the merge.
    pub merged: Option<MergedTable>,
    pub rows: RowsFrom,
    /// True if the table had a conflict, which the merge policy decided.
    pub resolved: bool,
}

impl Decision {
    /// Returns true if values of `ours` are discarded, or its rows cannot be copied to the new
    /// table.
    pub(crate) fn overwrites(&self, ours: &Table) -> bool {
        if self.drop {
            return true;
        }
        if !self.make {
            return false;
        }
        let Some(MergedTable {
            table, from_ours, ..
        }) = &self.merged
        else {
            return false;
        };
        let adds_required_column = table.changeset_columns().any(|(n, column)| {
            from_ours[n].is_none() && column.not_null && column.default_sql.is_none()
        });
        let drops_column = ours
            .changeset_columns()
            .any(|(n, _)| !from_ours.contains(&Some(n)));
        adds_required_column || drops_column
    }

    /// Keeps our table as it is.
    pub(crate) fn ours(lineage: &Lineage) -> Decision {
        let merged = lineage.ours.as_ref().map(|ours| MergedTable {
            table: ours.table.clone(),
            from_ours: identity(&ours.table),
            from_theirs: vec![None; ours.table.columns.len()],
        });
        Decision {
            drop: false,
            make: false,
            merged,
            rows: RowsFrom::Ours,
            resolved: false,
        }
    }

    /// Replaces our table with theirs, or drops it if they have none.
    pub(crate) fn theirs(lineage: &Lineage, rows: RowsFrom) -> Decision {
        let merged = lineage.theirs.as_ref().map(|theirs| MergedTable {
            table: theirs.table.clone(),
            from_ours: vec![None; theirs.table.columns.len()],
            from_theirs: identity(&theirs.table),
        });
        Decision {
            drop: lineage.ours.is_some(),
            make: merged.is_some(),
            merged,
            rows,
            resolved: false,
        }
    }

    /// Refills the table with their rows, and replays our changes on it.
    fn theirs_and_ours(lineage: &Lineage, merged: MergedTable) -> Decision {
        Decision {
            merged: Some(merged),
            ..Decision::theirs(lineage, RowsFrom::TheirsAndOurs)
        }
    }

    /// Applies their changes to our rows. With `make`, the table is rebuilt first.
    fn both(merged: MergedTable, make: bool) -> Decision {
        Decision {
            drop: false,
            make,
            merged: Some(merged),
            rows: RowsFrom::Both,
            resolved: false,
        }
    }
}

pub(crate) fn is_virtual(table: &Table) -> bool {
    matches!(table.kind, TableKind::Virtual { .. })
}

/// Returns the mapping of a table's columns to themselves.
pub(crate) fn identity(table: &Table) -> Vec<Option<usize>> {
    (0..table.columns.len()).map(Some).collect()
}

/// The names of tables with changed rows.
pub(crate) struct Edited {
    pub here: HashSet<Name>,
    pub there: HashSet<Name>,
    pub columns_here: WrittenColumns,
    pub columns_there: WrittenColumns,
    pub is_undo: bool,
    /// True in a merge of branches that have applied the same migrations.
    pub has_equal_migrations: bool,
}

/// Returns the tables with changed rows, including virtual tables whose shadow tables changed.
pub(crate) fn edited(changes: &Spool, schema: &Schema) -> HashSet<Name> {
    let mut edited = changes.tables();
    for table in &schema.tables {
        if let TableKind::Shadow { of } = &table.kind
            && edited.contains(&table.name)
        {
            edited.insert(of.clone());
        }
    }
    edited
}

/// Returns true if a side has changed the table's rows or its definition.
fn changed(lineage: &Lineage, side: Option<&SideTable>, edited: &HashSet<Name>) -> bool {
    match (&lineage.base, side) {
        (None, side) => side.is_some(),
        (Some(base), Some(SideTable { table, columns })) if columns.is_some() => {
            edited.contains(&table.name)
                || !table.name.is_spelled(&base.name)
                || table.sql != base.sql
        }
        // The side has dropped or replaced the table.
        (Some(_), _) => true,
    }
}

/// Returns a decision for each lineage. `is_theirs_first` selects the tables that must
/// be refilled with their rows instead of ours.
/// `has_their_order` puts their new columns before ours, as a pull does.
pub(crate) fn decide(
    lineages: &[Lineage],
    edited: &Edited,
    policy: Policy,
    has_their_order: bool,
    is_theirs_first: &dyn Fn(&MergedTable) -> bool,
    encoding: Encoding,
    conflicts: &mut Vec<Conflict>,
) -> Vec<Decision> {
    let mut decisions: Vec<Decision> = Vec::new();
    let virtual_tables = lineages.iter().filter(|lineage| lineage.is_virtual());
    // The *owner* of a shadow table is its virtual table.
    let owners: HashSet<Name> = virtual_tables
        .flat_map(Lineage::tables)
        .map(|table| table.name.clone())
        .collect();
    for lineage in lineages {
        match decide_table(lineage, edited, policy, has_their_order, encoding) {
            Ok(decision) => decisions.push(decision),
            Err(reason) => {
                // A shadow table needs no report if the conflict of its virtual table covers it.
                let has_owner = lineage.owner().is_some_and(|owner| owners.contains(owner));
                if !has_owner || same_rows(lineage) {
                    conflicts.push(Conflict {
                        omits_change_of: policy.loser().filter(|side| is_redefined(lineage, *side)),
                        ..conflict(lineage, reason, policy)
                    });
                }
                decisions.push(resolve(lineage, policy));
            }
        }
    }

    // Some tables that would be rebuilt with our rows must start from theirs instead.
    for (lineage, decision) in lineages.iter().zip(&mut decisions) {
        let copies_our_rows = decision.make && !decision.drop && decision.rows == RowsFrom::Both;
        if copies_our_rows
            && let Some(merged) = &decision.merged
            && is_theirs_first(merged)
        {
            *decision = Decision {
                resolved: decision.resolved,
                ..Decision::theirs_and_ours(lineage, merged.clone())
            };
        }
    }

    shadows(lineages, &mut decisions);
    decisions
}

/// Decides the outcome for one table. The error describes a conflict.
fn decide_table(
    lineage: &Lineage,
    edited: &Edited,
    policy: Policy,
    has_their_order: bool,
    encoding: Encoding,
) -> Result<Decision, String> {
    if !changed(lineage, lineage.theirs(), &edited.there) {
        return Ok(Decision::ours(lineage));
    }
    if !changed(lineage, lineage.ours(), &edited.here) {
        return Ok(taken_over(lineage));
    }

    // A reset may have dropped a log of Maniac's own, to which the other side has added. The side
    // that still has the log wins.
    if is_own_log(lineage) {
        if lineage.theirs.is_none() {
            return Ok(Decision::ours(lineage));
        }
        if lineage.ours.is_none() {
            return Ok(Decision::theirs(lineage, RowsFrom::Theirs));
        }
    }

    // A migration tool's table is taken whole from one side. `upgrade` reports a conflict if the
    // two lists of migrations differ.
    if !edited.is_undo && lineage.tables().all(|table| is_bookkeeping(table)) {
        return Ok(match policy {
            Policy::Ours => Decision::ours(lineage),
            Policy::Abort if edited.has_equal_migrations => Decision::ours(lineage),
            Policy::Abort | Policy::Theirs => Decision::theirs(lineage, RowsFrom::Theirs),
        });
    }

    let decision = both(lineage, encoding, has_their_order)?;
    check_dropped_columns(lineage, edited)?;
    Ok(decision)
}

/// Returns true for the tables in which Maniac records changed ids and resolved conflicts.
fn is_own_log(lineage: &Lineage) -> bool {
    ["maniac_changed_ids", RESOLVED_CONFLICTS_TABLE].contains(&lineage.name())
}

/// Returns true if a side has created, dropped or altered the table, and the other one has not done
/// the same.
fn is_redefined(lineage: &Lineage, side: Side) -> bool {
    let definition = |side| lineage.side(side).map(|present| &*present.table);
    let is_equal = |one: Option<&Table>, other: Option<&Table>| match (one, other) {
        (Some(one), Some(other)) => same_statement(&one.sql, &other.sql),
        (one, other) => one.is_none() && other.is_none(),
    };
    !is_equal(definition(side), lineage.base.as_deref())
        && !is_equal(definition(side), definition(side.other()))
}

/// Fails if one side wrote to a column that the other side dropped.
fn check_dropped_columns(lineage: &Lineage, edited: &Edited) -> Result<(), String> {
    let (Some(ours), Some(theirs)) = (&lineage.ours, &lineage.theirs) else {
        return Ok(());
    };
    // With equal definitions, the columns are merged by their names, so none is lost.
    if same_statement(&ours.table.sql, &theirs.table.sql) {
        return Ok(());
    }
    let sides = [
        (
            edited.columns_here.dropped_by(ours, theirs),
            theirs,
            "written on this branch, dropped on the other",
        ),
        (
            edited.columns_there.dropped_by(theirs, ours),
            ours,
            "dropped on this branch, written on the other",
        ),
    ];
    let mut reasons = Vec::new();
    for (names, dropper, what) in sides {
        let Some(names) = names else {
            continue;
        };
        // A column without an ancestor may be the dropped one under another name.
        let has_added = dropper.columns.iter().flatten().any(Option::is_none);
        let hint = if has_added {
            " (if it was renamed, give that in the third argument of maniac_merge, or with --rename)"
        } else {
            ""
        };
        reasons.push(format!("column {names} {what}{hint}"));
    }
    if reasons.is_empty() {
        Ok(())
    } else {
        Err(reasons.join("; "))
    }
}

/// Returns the merged names of the tables that get a definition other than the preferred side's.
pub(crate) fn redefined_by_loser(
    lineages: &[Lineage],
    decisions: &[Decision],
    policy: Policy,
) -> Vec<Name> {
    let mut names = Vec::new();
    for (lineage, decision) in lineages.iter().zip(decisions) {
        let winner = match policy {
            Policy::Abort => None,
            Policy::Ours => lineage.ours(),
            Policy::Theirs => lineage.theirs(),
        };
        if let Some(winner) = winner
            && let Some(merged) = &decision.merged
            && !same_statement(&merged.table.sql, &winner.table.sql)
        {
            names.push(merged.table.name.clone());
        }
    }
    names
}

/// Decides the outcome for a table that only their side changed.
fn taken_over(lineage: &Lineage) -> Decision {
    match (&lineage.ours, &lineage.theirs) {
        (Some(ours), Some(theirs)) if same_rows(lineage) => {
            // A rename changes the SQL text of a shadow table, but not its definition, so ours
            // is kept.
            if ours.table.sql == theirs.table.sql || lineage.is_shadow() {
                // With `false`, our table is not rebuilt.
                return Decision::both(kept_shape(ours, theirs), false);
            }
            let copied = lineage
                .base
                .as_ref()
                .is_some_and(|base| columns::only_names_and_columns(base, theirs));
            if copied {
                // With `true`, our table is rebuilt with their definition.
                return Decision::both(their_shape(ours, theirs), true);
            }
            // Our rows may violate their definition until their changes are applied, so take their
            // rows whole.
            Decision::theirs(lineage, RowsFrom::Theirs)
        }
        // They have created, replaced or dropped the table, so their changes have all its rows.
        _ => Decision::theirs(lineage, RowsFrom::Changes),
    }
}

/// Returns true if both sides still have the ancestor's table with its key. A virtual table must
/// also have the same definition on both sides.
fn same_rows(lineage: &Lineage) -> bool {
    let (Some(ours), Some(theirs)) = (&lineage.ours, &lineage.theirs) else {
        return false;
    };
    if lineage.is_virtual() && !same_statement(&ours.table.sql, &theirs.table.sql) {
        return false;
    }
    lineage.base.is_some() && ours.columns.is_some() && theirs.columns.is_some()
}

/// Decides the outcome for a table that both sides changed. The error describes the conflict.
fn both(lineage: &Lineage, encoding: Encoding, has_their_order: bool) -> Result<Decision, String> {
    let (ours, theirs) = match (&lineage.ours, &lineage.theirs) {
        (None, None) => return Ok(Decision::ours(lineage)),
        (Some(ours), Some(theirs)) => (ours, theirs),
        (None, Some(_)) if lineage.base.is_some() => {
            return Err("dropped on this branch, changed on the other".into());
        }
        (Some(_), None) if lineage.base.is_some() => {
            return Err("changed on this branch, dropped on the other".into());
        }
        _ => return Ok(taken_over(lineage)),
    };
    // The flag of `Decision::both` says whether our table is rebuilt before it gets their changes.
    let alike = same_statement(&ours.table.sql, &theirs.table.sql);
    // `same_rows` is true if both sides still have the ancestor's table with its key.
    if !same_rows(lineage) {
        // Both sides have created the same table, so it gets the rows of both.
        if alike && ours.columns.is_none() && theirs.columns.is_none() {
            return Ok(Decision::both(side_by_side(ours), false));
        }
        let reason = if lineage.base.is_none() {
            "created differently on both branches"
        } else if lineage.is_virtual() {
            "changed on both branches, and its definition on one"
        } else {
            "changed on both branches, and its key on one"
        };
        return Err(reason.into());
    }
    let Some(base) = &lineage.base else {
        return Ok(Decision::ours(lineage));
    };
    if alike {
        return Ok(Decision::both(side_by_side(ours), false));
    }

    // If only one side has changed the definition, take that side's.
    let here = &ours.table.sql;
    let there = &theirs.table.sql;
    if *there == base.sql
        || (same_statement(there, &base.sql) && *here != base.sql)
        || lineage.is_shadow()
    {
        return Ok(Decision::both(kept_shape(ours, theirs), false));
    }
    if same_statement(here, &base.sql) {
        return Ok(Decision::both(their_shape(ours, theirs), true));
    }
    if lineage.is_virtual() {
        return Err("changed differently on both branches".into());
    }

    // Both have, so merge the two definitions.
    let mut merged = columns::merge(base, ours, theirs, encoding)?;
    // Merge again with the sides exchanged, so that their new columns come first.
    if has_their_order {
        let MergedTable {
            table,
            from_ours,
            from_theirs,
        } = columns::merge(base, theirs, ours, encoding)?;
        merged = MergedTable {
            table,
            from_ours: from_theirs,
            from_theirs: from_ours,
        };
    }
    // Our table already has the merged definition, so it needs no rebuild.
    if same_statement(&merged.table.sql, here) {
        return Ok(Decision::both(
            MergedTable {
                table: ours.table.clone(),
                ..merged
            },
            false,
        ));
    }
    Ok(Decision::both(merged, true))
}

/// Returns the identity mapping, for sides that have the same columns in the same order.
fn side_by_side(ours: &SideTable) -> MergedTable {
    let same = identity(&ours.table);
    MergedTable {
        table: ours.table.clone(),
        from_ours: same.clone(),
        from_theirs: same,
    }
}

/// Returns our definition as the merged one.
fn kept_shape(ours: &SideTable, theirs: &SideTable) -> MergedTable {
    MergedTable {
        table: ours.table.clone(),
        from_ours: identity(&ours.table),
        from_theirs: across(ours, theirs),
    }
}

/// Returns their definition as the merged one.
fn their_shape(ours: &SideTable, theirs: &SideTable) -> MergedTable {
    MergedTable {
        table: theirs.table.clone(),
        from_ours: across(theirs, ours),
        from_theirs: identity(&theirs.table),
    }
}

/// Maps each column of `one` to the column of `other` that has the same ancestor.
fn across(one: &SideTable, other: &SideTable) -> Vec<Option<usize>> {
    let (Some(one), Some(other)) = (&one.columns, &other.columns) else {
        return vec![None; one.table.columns.len()];
    };
    one.iter()
        .map(|base| {
            base.and_then(|base| {
                other
                    .iter()
                    .position(|base_column| *base_column == Some(base))
            })
        })
        .collect()
}

/// Returns a conflict about a table, with its three definitions.
pub(crate) fn conflict(lineage: &Lineage, reason: String, policy: Policy) -> Conflict {
    let sql =
        |present: &Option<SideTable>| present.as_ref().map(|present| present.table.sql.clone());
    Conflict {
        old: lineage.base.as_ref().map(|table| table.sql.clone()),
        current: sql(&lineage.ours),
        new: sql(&lineage.theirs),
        ..Conflict::of_object("table", lineage.name(), &reason, policy)
    }
}

/// Resolves a table's conflict in favour of the preferred side. If both sides still have the
/// ancestor's table, only the definition is chosen and the rows are merged. Otherwise the preferred
/// table is taken with its rows.
fn resolve(lineage: &Lineage, policy: Policy) -> Decision {
    let decision = match (policy, &lineage.ours, &lineage.theirs) {
        (Policy::Theirs, Some(ours), Some(theirs)) if same_rows(lineage) => {
            let merged = their_shape(ours, theirs);
            // Only their rows have the values of a column that we dropped, so start from those.
            let lost = |(n, base): (usize, &Option<usize>)| {
                base.is_some() && merged.from_ours[n].is_none()
            };
            if theirs.columns.iter().flatten().enumerate().any(lost) {
                Decision::theirs_and_ours(lineage, merged)
            } else {
                Decision::both(merged, true)
            }
        }
        (Policy::Theirs, ..) => Decision::theirs(lineage, RowsFrom::Theirs),
        (_, Some(ours), Some(theirs)) if same_rows(lineage) => {
            Decision::both(kept_shape(ours, theirs), false)
        }
        _ => Decision::ours(lineage),
    };
    Decision {
        resolved: true,
        ..decision
    }
}

/// Makes shadow tables follow their virtual table if it is created, dropped or in conflict.
fn shadows(lineages: &[Lineage], decisions: &mut [Decision]) {
    let mut owners: Vec<(&Lineage, Decision)> = Vec::new();
    for (lineage, decision) in lineages.iter().zip(&*decisions) {
        if lineage.is_virtual() && (decision.drop || decision.make || decision.resolved) {
            owners.push((lineage, decision.clone()));
        }
    }
    for (lineage, decision) in lineages.iter().zip(decisions) {
        let Some((_, owner)) = owners.iter().find(|(owner, _)| lineage.is_shadow_of(owner)) else {
            continue;
        };
        // A virtual table that is dropped or created takes their shadow tables. Otherwise our side
        // has won its conflict, and keeps ours.
        *decision = if owner.drop || owner.make {
            let drop = owner.drop && lineage.ours.is_some();
            Decision {
                drop,
                resolved: owner.resolved,
                ..Decision::theirs(lineage, owner.rows)
            }
        } else {
            Decision {
                resolved: true,
                ..Decision::ours(lineage)
            }
        };
    }
}

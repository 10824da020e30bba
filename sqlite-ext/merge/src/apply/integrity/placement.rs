//! Resolves UNIQUE and CHECK constraints. A rejected row that the winning side has falls back to
//! that side's values. Any other row leaves with its children, unless the rule 'identified by'
//! unites it with the row that has its unique key.

use std::collections::BTreeMap;

use maniac_changeset::{Op, Target};
use maniac_sqlite_host::encoded;
use rusqlite::Result;

use super::model::{Reference, UniqueKey};
use super::resolver::{Replacement, Resolver};
use super::row::{Row, RowKey, Values};
use super::suspects::Orphan;
use crate::apply::engine::Rejected;
use crate::conflict::{Conflict, Kind};
use crate::rules::Rule;
use crate::spool::each;
use crate::three_way::Side;

/// Changes of references that are made together, because their parents may have exchanged keys.
pub(crate) type Edits<'m> = BTreeMap<RowKey<'m>, Replacement<'m>>;

impl<'m> Resolver<'m> {
    /// Applies as much of the rejected changes as the constraints allow.
    pub(crate) fn place_rejected(&mut self, rejected: &Rejected) -> crate::error::Result<()> {
        for (spool, keeps_rowid) in [(&rejected.changes, true), (&rejected.appended, false)] {
            // Load all changes, because the spool may keep them in a file.
            let bytes = spool.select(&mut |_, _| true)?;
            let mut changes = Vec::new();
            each(&bytes, |header, change| changes.push((header, change)))?;
            for (header, change) in changes {
                // The model has only ordinary tables, and a change of any other cannot be resolved
                // here.
                let Some((relation, new)) = self
                    .model
                    .relation(Target::of(&header).table)
                    .zip(change.new)
                else {
                    self.conflicts.push(Conflict::of_virtual_table(
                        header.name,
                        "a constraint rejects its merged rows",
                    ));
                    continue;
                };
                let mut row = Row::new(relation).overlaid(change.keyed());
                // An update has only the changed columns, so take its whole row out of the table.
                if change.op == Op::Update
                    && let Some(now) = self.merged.get(&row)?
                {
                    self.delete(&now)?;
                    row = now.overlaid(new);
                }
                // A changeset lacks the generated columns, so take them from their side's row.
                if let Some(theirs) = self.version(Side::Theirs, &row)? {
                    let generated =
                        Vec::from_iter((0..row.values.len()).filter(|&n| relation.is_generated(n)));
                    row = row.with(&generated, theirs.pick(&generated));
                }
                let to = Row {
                    rowid: if keeps_rowid { row.rowid } else { None },
                    ..row.clone()
                };
                self.unplaced.push_back(Replacement { from: row, to });
            }
        }
        Ok(self.place_all()?)
    }

    /// Inserts all rows that wait outside their tables, and resolves their violations.
    fn place_all(&mut self) -> Result<()> {
        while let Some(Replacement { from, to }) = self.unplaced.pop_front() {
            // The inner error is the message of the constraint that has rejected the row.
            let stored = match self.insert(&to)? {
                Ok(stored) => Some(stored),
                Err(violation) => self.place(&from, &to, &violation)?,
            };
            if let Some(to) = stored {
                self.replaced.push(Replacement { from, to });
            }
        }
        Ok(())
    }

    /// Resolves a violation by the row `rejected`, and returns the row that stands for it
    /// afterwards.
    fn place(
        &mut self,
        from: &Row<'m>,
        rejected: &Row<'m>,
        violation: &str,
    ) -> Result<Option<Row<'m>>> {
        // The winner's row with the old key is no fallback for a row that has got another key, or
        // has been discarded, unless the two are equal.
        let is_same_row =
            from.primary_key() == rejected.primary_key() && !self.discarded.contains(&from.key());
        let version = self.version(self.winner, from)?;
        let Some(preferred) =
            version.filter(|version| is_same_row || version.differences(rejected).is_empty())
        else {
            return self.unite(from, rejected, violation);
        };
        // Without a primary key, that version was found by rowid. If it is in the table already,
        // the rowid has led to an unrelated row, so there is nothing to fall back to.
        if preferred.primary_key().is_none()
            && self
                .merged
                .duplicates(&preferred)?
                .iter()
                .any(|row| row.differences(&preferred).is_empty())
        {
            return self.unite(from, rejected, violation);
        }

        // Store the winning side's version, and then apply each group of columns that is allowed.
        let Some(mut stored) = self.impose(&Row {
            rowid: rejected.rowid,
            ..preferred
        })?
        else {
            return Ok(None);
        };
        for group in rejected
            .relation
            .independent_groups(stored.differences(rejected))
        {
            stored = self
                .update(&stored, &stored.with(&group, rejected.pick(&group)))?
                .unwrap_or(stored);
        }

        let withdrawn = Vec::from_iter(
            stored
                .differences(rejected)
                .into_iter()
                .map(|n| rejected.relation.column(n)),
        );
        if !withdrawn.is_empty() {
            let reason = format!(
                "{violation}; the change of {} is withdrawn",
                withdrawn.join(", ")
            );
            self.report(
                Kind::Constraint,
                self.winner.other(),
                Some(rejected),
                Some(&stored),
                reason,
            )?;
        }
        Ok(Some(stored))
    }

    /// Discards a row in favour of an identical one, or else together with its children.
    fn unite(
        &mut self,
        from: &Row<'m>,
        rejected: &Row<'m>,
        violation: &str,
    ) -> Result<Option<Row<'m>>> {
        // The 0 skips none of the identifying keys, so the primary key counts too.
        let survivor = self.merged.identical(rejected, 0)?;
        // Their version of a row without a key is unknown after VACUUM, but ours is valid too, so
        // fall back to ours.
        if survivor.is_none()
            && rejected.primary_key().is_none()
            && from.differences(rejected).is_empty()
            && let Some(ours) = self.side(Side::Ours).get(rejected)?
            && let Ok(kept) = self.insert(&ours)?
        {
            let reason = format!("{violation}; the change is withdrawn");
            self.report(
                Kind::Constraint,
                Side::Theirs,
                Some(rejected),
                Some(&kept),
                reason,
            )?;
            return Ok(Some(kept));
        }

        let reason = match &survivor {
            Some(row) => format!(
                "{violation}; row {} is united with row {}",
                from.key_json(),
                row.key_json()
            ),
            None => format!("{violation}; the row is withdrawn"),
        };
        self.report(
            Kind::Constraint,
            self.winner.other(),
            Some(from),
            survivor.as_ref(),
            reason,
        )?;
        self.discard(from);
        if survivor.is_none() {
            self.advise_identity(rejected)?;
            // A child that refers to the unique key itself would pass to the other row, so it is
            // detached.
            for key in self.model.keys_to(from.relation) {
                let owners = self
                    .merged
                    .find(from.relation, &key.to, &from.pick(&key.to))?;
                if !owners.is_empty() {
                    for row in self.children_of_lost(key, from)? {
                        self.detach(&Orphan { key, row }, "has lost its key to another row")?;
                    }
                }
            }
        }
        Ok(survivor)
    }

    /// Advises the rule 'identified by' in the last conflict, if `rejected` only repeats another
    /// row.
    fn advise_identity(&mut self, rejected: &Row<'m>) -> Result<()> {
        for other in self.merged.duplicates(rejected)? {
            match likely_identity(rejected, &other) {
                Some(rule) => {
                    if let Some(conflict) = self.conflicts.last_mut() {
                        conflict.rules = vec![format!("{}={rule}", conflict.table)];
                    }
                }
                None => {
                    self.with_distinct_rows
                        .insert(&rejected.relation.table.name);
                }
            }
        }
        Ok(())
    }

    /// Notes that a row must not be restored. Skips a row without a primary key, because its rowid
    /// would not identify it any longer.
    pub(crate) fn discard(&mut self, row: &Row<'m>) {
        if row.primary_key().is_some() {
            self.discarded.insert(row.key());
        }
    }

    /// Inserts a row of the winning side. The rows that have its unique keys are placed again.
    pub(crate) fn impose(&mut self, row: &Row<'m>) -> Result<Option<Row<'m>>> {
        // `visit` makes the merge fail if the resolution keeps returning to this row.
        if !self.visit(row) {
            return Ok(None);
        }
        // A redirected row may have taken the primary key in the meantime, so unite the two.
        if let Some(other) = self.merged.get(row)?
            && other.primary_key().is_some()
        {
            self.delete(&other)?;
            let reason = "two rows have come to have one primary key, and are united".into();
            self.report(
                Kind::Constraint,
                self.winner.other(),
                Some(&other),
                Some(row),
                reason,
            )?;
            self.replaced.push(Replacement {
                from: other,
                to: row.clone(),
            });
        }
        while let Some(duplicate) = self.merged.duplicates(row)?.pop() {
            self.delete(&duplicate)?;
            self.unplaced.push_back(Replacement {
                from: duplicate.clone(),
                to: duplicate,
            });
        }
        match self.insert(row)? {
            Ok(stored) => Ok(Some(stored)),
            Err(violation) => {
                self.refuse(row, &violation);
                Ok(None)
            }
        }
    }

    /// Updates a row, or takes it out of its table if a constraint rejects that.
    pub(crate) fn replace(&mut self, Replacement { from, to }: Replacement<'m>) -> Result<()> {
        match self.update(&from, &to)? {
            Ok(to) => self.replaced.push(Replacement { from, to }),
            Err(_) => {
                self.delete(&from)?;
                self.unplaced.push_back(Replacement { from, to });
            }
        }
        Ok(())
    }

    /// Places all rows, and lets the children of replaced rows follow them, to any depth.
    pub(crate) fn propagate(&mut self) -> Result<()> {
        while !self.unplaced.is_empty() || !self.replaced.is_empty() {
            self.place_all()?;
            let mut edits = Edits::new();
            for Replacement { from, to } in std::mem::take(&mut self.replaced) {
                for key in self.model.keys_to(from.relation) {
                    if from.pick(&key.to) == to.pick(&key.to) {
                        continue;
                    }
                    let Some(values) = to.complete(&key.to) else {
                        continue;
                    };
                    for child in self.children_of_lost(key, &from)? {
                        if self.redirect(&mut edits, key, &child, values.clone()) {
                            self.report_new_parent(key, &child, &from, &to)?;
                        }
                    }
                }
            }
            for edit in edits.into_values() {
                self.replace(edit)?;
            }
        }
        Ok(())
    }

    /// Lists a child that passes from the parent `lost` to the row that it is united with, unless
    /// the two differ only in their primary keys.
    pub(crate) fn report_new_parent(
        &mut self,
        key: &Reference,
        child: &Row<'m>,
        lost: &Row<'m>,
        survivor: &Row<'m>,
    ) -> Result<()> {
        if is_repetition(lost, survivor) {
            return Ok(());
        }
        let moved = child.with(&key.from, survivor.pick(&key.to));
        let reason = format!(
            "the row gets another parent, row {} of \"{}\"",
            survivor.key_json(),
            key.parent
        );
        self.report(
            Kind::ForeignKey,
            self.winner.other(),
            Some(child),
            Some(&moved),
            reason,
        )
    }

    /// Returns the children of a row that has lost its key, without those of the key's new owner.
    pub(crate) fn children_of_lost(
        &self,
        key: &Reference,
        parent: &Row<'m>,
    ) -> Result<Vec<Row<'m>>> {
        let values = parent.pick(&key.to);
        let mut children = Vec::new();
        let is_vacant = self
            .merged
            .find(parent.relation, &key.to, &values)?
            .is_empty();
        for child in self.merged.children(self.model, key, &values)? {
            if is_vacant || !self.has_reference(self.winner, key, &child)? {
                children.push(child);
            }
        }
        Ok(children)
    }

    /// Adds the change of a reference to `edits`. Returns false if that could go on forever.
    pub(crate) fn redirect(
        &mut self,
        edits: &mut Edits<'m>,
        key: &Reference,
        child: &Row<'m>,
        values: Values,
    ) -> bool {
        let is_new = !self.pinned.contains(&child.key())
            && self
                .redirected
                .insert((key.id, child.key(), encoded(&values)));
        if is_new {
            let edit = edits.entry(child.key()).or_insert_with(|| Replacement {
                from: child.clone(),
                to: child.clone(),
            });
            edit.to = edit.to.with(&key.from, values);
        }
        is_new
    }
}

/// Returns true if two rows differ at most in their primary keys.
fn is_repetition(one: &Row<'_>, other: &Row<'_>) -> bool {
    let differences = one.differences(other);
    differences
        .iter()
        .all(|n| one.relation.table.key_position(*n) > 0)
}

/// Returns advice for two rows that have one unique name.
///
/// They must be equal apart from their primary keys, because an application can give one order
/// number, or one path in a tree, to different rows.
fn likely_identity(one: &Row<'_>, other: &Row<'_>) -> Option<Rule> {
    let table = &one.relation.table;
    let is_shared_name = |key: &&UniqueKey| {
        let has_text = key
            .columns
            .iter()
            .any(|n| one.values[*n].as_str().is_some());
        !key.identifies && has_text && one.pick(&key.columns) == other.pick(&key.columns)
    };
    let key = one.relation.unique_keys.iter().find(is_shared_name)?;
    if !is_repetition(one, other) {
        return None;
    }
    let names = key.columns.iter().map(|n| &table.columns[*n].name);
    Some(Rule::identified_by(names))
}

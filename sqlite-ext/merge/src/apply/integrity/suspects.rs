//! Finds the rows that changes have left without a parent row, by looking up the changed values.

use std::collections::BTreeMap;

use maniac_changeset::{Change, Op, Target};
use maniac_sqlite_host::encoded;
use rusqlite::Result;

use super::model::{Model, Reference, Relation};
use super::row::{Row, Values};
use super::state::Rows;
use crate::spool::Spool;

/// A foreign key with more values to check is checked in one pass, which bounds the memory.
const MAX_VALUES: usize = 20_000;

/// A row that refers to no row by one of its foreign keys.
#[derive(Clone)]
pub(crate) struct Orphan<'m> {
    pub key: &'m Reference,
    pub row: Row<'m>,
}

/// The end of a foreign key at which a value was changed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Child,
    Parent,
}

/// The values that children have taken and that parents have given up.
#[derive(Default)]
struct ChangedValues {
    values: BTreeMap<(End, Vec<u8>), Values>,
    /// True if all rows of the child table must be checked, instead of only `values`.
    needs_scan: bool,
}

/// The changed key values that may have caused an [`Orphan`], by the id of their foreign key.
#[derive(Default)]
pub(crate) struct Suspects(BTreeMap<usize, ChangedValues>);

impl Suspects {
    /// Notes values to look up, unless the whole foreign key will be checked in one pass.
    fn add(&mut self, key: &Reference, end: End, values: Option<Values>) {
        let changed = self.0.entry(key.id).or_default();
        changed.needs_scan |= changed.values.len() >= MAX_VALUES;
        if !changed.needs_scan
            && let Some(values) = values
        {
            changed.values.insert((end, encoded(&values)), values);
        }
    }

    /// Notes that all rows of a table may have changed.
    pub(crate) fn add_table(&mut self, model: &Model, relation: &Relation) {
        for (key, ..) in ends(model, relation) {
            self.0.entry(key.id).or_default().needs_scan = true;
        }
    }

    /// Notes a known orphan, so that it is checked again.
    pub(crate) fn add_orphan(&mut self, Orphan { key, row }: &Orphan<'_>) {
        self.add(key, End::Child, row.complete(&key.from));
    }

    /// Notes an insert, an update or a deletion.
    pub(crate) fn add_write(
        &mut self,
        model: &Model,
        old: Option<&Row<'_>>,
        new: Option<&Row<'_>>,
    ) {
        let Some(row) = old.or(new) else { return };
        for (key, end, columns) in ends(model, row.relation) {
            let [old, new] = [old, new].map(|row| row.and_then(|row| row.complete(columns)));
            if old != new {
                // Only a value that a child has taken, or that a parent has given up, can cause an
                // orphan.
                self.add(key, end, if end == End::Child { new } else { old });
            }
        }
    }

    /// Notes the changes that have been applied to `merged`.
    pub(crate) fn add_changes(
        &mut self,
        model: &Model,
        merged: &Rows<'_>,
        changes: &Spool,
    ) -> crate::error::Result<()> {
        if model.references.is_empty() {
            return Ok(());
        }
        changes.try_for_each(&mut |header, change| {
            // The model has only ordinary tables, and no others have foreign keys.
            let Some(relation) = model.relation(Target::of(&header).table) else {
                return Ok(());
            };
            Ok(self.add_change(model, merged, relation, &change)?)
        })
    }

    /// Notes one applied change of the table `relation`.
    fn add_change(
        &mut self,
        model: &Model,
        merged: &Rows<'_>,
        relation: &Relation,
        change: &Change<'_>,
    ) -> Result<()> {
        // A changeset lacks generated columns, so a key that includes one needs a scan.
        let mut keys = Vec::from_iter(ends(model, relation));
        keys.retain(|(key, _, columns)| {
            let changed = self.0.entry(key.id).or_default();
            changed.needs_scan |= columns.iter().any(|&n| relation.is_generated(n));
            !changed.needs_scan
        });
        if keys.is_empty() {
            return Ok(());
        }
        let row = Row::new(relation).overlaid(change.keyed());
        match (change.op, change.new) {
            (Op::Update, Some(new)) => {
                let written = row.clone().overlaid(new).differences(&row);
                // An update lacks the unchanged columns of a composite key, so read the whole row.
                if keys
                    .iter()
                    .any(|(.., columns)| columns.iter().any(|n| written.contains(n)))
                    && let Some(now) = merged.get(&row)?
                {
                    // The old row is the current one with the update's old values.
                    self.add_write(
                        model,
                        Some(&now.clone().overlaid(change.keyed())),
                        Some(&now),
                    );
                }
            }
            (_, Some(_)) => self.add_write(model, None, Some(&row)),
            (_, None) => self.add_write(model, Some(&row), None),
        }
        Ok(())
    }

    /// Checks and forgets the values. The result may include rows that were orphans before.
    pub(crate) fn take_orphans<'m>(
        &mut self,
        model: &'m Model,
        merged: &Rows<'_>,
    ) -> Result<Vec<Orphan<'m>>> {
        let mut orphans = Vec::new();
        for (id, changed) in std::mem::take(&mut self.0) {
            let mut needs_scan = changed.needs_scan;
            let key = &model.references[id];
            let mut rows = BTreeMap::new();
            let [child, parent] = model.ends(key);
            for ((end, _), values) in &changed.values {
                if needs_scan {
                    break;
                }
                let has_parent = !merged.find(parent, &key.to, values)?.is_empty();
                if has_parent {
                    continue;
                }
                let children = match end {
                    End::Child => merged.find(child, &key.from, values)?,
                    End::Parent => merged.children(model, key, values)?,
                };
                // Without an index, each lookup scans the table, so let one pass serve all values.
                needs_scan = merged.has_scanned.get();
                rows.extend(children.into_iter().map(|row| (row.key(), row)));
            }

            let candidates = if needs_scan {
                merged.orphans(model, key)?
            } else {
                rows.into_values().collect()
            };
            for row in candidates {
                if merged.is_orphan(model, key, &row)? {
                    orphans.push(Orphan { key, row });
                }
            }
        }
        Ok(orphans)
    }
}

/// Returns the foreign keys from and to a table, with their columns in that table.
fn ends<'m>(
    model: &'m Model,
    relation: &'m Relation,
) -> impl Iterator<Item = (&'m Reference, End, &'m [usize])> {
    let as_child = model
        .keys_from(relation)
        .map(|key| (key, End::Child, &key.from[..]));
    as_child.chain(
        model
            .keys_to(relation)
            .map(|key| (key, End::Parent, &key.to[..])),
    )
}

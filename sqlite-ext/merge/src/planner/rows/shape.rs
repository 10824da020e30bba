//! Converts the rows of both sides to the column layout of a merged table.
//!
//! A parameter `sources` or `side` is [`Shape::ours`] or [`Shape::theirs`].

use std::sync::Arc;

use maniac_changeset::{Change, Field, NULL_KEY_PREFIX, Op, Record, TableHeader, push_value};
use maniac_sql::Name;
use maniac_sqlite_format::{Generated, KeyForm, Table};

use crate::planner::key::normalized_key;
use crate::planner::matching::lineages::Lineage;
use crate::planner::schema::columns::MergedTable;
use crate::rules::Rules;
use crate::spool::Spool;

/// The changeset layout of a merged table, with the source field of each column on both sides.
#[derive(Clone)]
pub(crate) struct Shape {
    table: Arc<Table>,
    /// True for the rows that have NULL in their key, and are identified by their rowids instead.
    null_key: bool,
    /// The table's name in a changeset header.
    pub name: String,
    /// Each field's position in the key, counted from 1, or 0 if it is not part of the key.
    pub key: Vec<u8>,
    /// The values of missing columns in an old row, as a record.
    old_defaults: Vec<u8>,
    /// The same for a new row, in which the rule 'default' applies.
    new_defaults: Vec<u8>,
    /// True if `ours` and `theirs` have been exchanged. See [`Shape::swapped`].
    pub is_swapped: bool,
    /// For each merged field, its index in a record of our side, and in one of theirs.
    pub ours: Vec<Option<usize>>,
    pub theirs: Vec<Option<usize>>,
    /// True if rows are identified only by their rowids.
    pub by_rowid: bool,
    /// False for the entries of an R-Tree, whose coordinates depend on each other.
    pub merges_by_column: bool,
}

impl Shape {
    pub(crate) fn new(
        merged: &MergedTable,
        lineage: &Lineage,
        null_key: bool,
        rules: &Rules,
    ) -> Shape {
        let table = &merged.table;
        let by_rowid = null_key || table.key_form() == KeyForm::Rowid;
        let mut key: Vec<u8> = Vec::new();
        let mut old_defaults = Vec::new();
        let mut new_defaults = Vec::new();
        if by_rowid {
            // The rowid is the first field, and the whole key.
            key.push(1);
            old_defaults.push(NULL_VALUE);
            new_defaults.push(NULL_VALUE);
        }
        for (i, column) in table.changeset_columns() {
            key.push(if by_rowid { 0 } else { table.key_position(i) });
            push_value(&mut old_defaults, &column.default_value());
            let by_rule = rules.default_of(&table.name, &column.name);
            push_value(
                &mut new_defaults,
                &by_rule.unwrap_or_else(|| column.default_value()),
            );
        }

        // `from` has the side's index of each merged column. Records omit generated columns and may
        // begin with the rowid, so convert those indexes to fields.
        let sources = |side: Option<&Table>, from: &[Option<usize>]| {
            let index_of = |column: usize| {
                let at = side?.changeset_columns().position(|(i, _)| i == column)?;
                Some(at + usize::from(by_rowid))
            };
            let mut sources = Vec::new();
            if by_rowid {
                sources.push(Some(0));
            }
            sources.extend(
                table
                    .changeset_columns()
                    .map(|(i, _)| from[i].and_then(index_of)),
            );
            sources
        };
        let name = if null_key {
            format!("{NULL_KEY_PREFIX}{}", table.name)
        } else {
            table.name.to_string()
        };
        Shape {
            table: table.clone(),
            null_key,
            name,
            key,
            old_defaults,
            new_defaults,
            is_swapped: false,
            ours: sources(
                lineage.ours.as_ref().map(|ours| &*ours.table),
                &merged.from_ours,
            ),
            theirs: sources(
                lineage.theirs.as_ref().map(|theirs| &*theirs.table),
                &merged.from_theirs,
            ),
            by_rowid,
            merges_by_column: by_rowid || !lineage.is_virtual(),
        }
    }

    /// Returns the layout for a merge in the other direction.
    pub(crate) fn swapped(&self) -> Shape {
        Shape {
            ours: self.theirs.clone(),
            theirs: self.ours.clone(),
            is_swapped: true,
            ..self.clone()
        }
    }

    pub(crate) fn header(&self) -> TableHeader<'_> {
        TableHeader {
            name: &self.name,
            key: &self.key,
        }
    }

    /// Converts a side's record. Columns that the side lacks are undefined.
    pub(crate) fn fields<'c>(
        &self,
        sources: &[Option<usize>],
        record: Record<'c>,
    ) -> Vec<Field<'c>> {
        let fields: Vec<Field<'c>> = record.fields().collect();
        sources
            .iter()
            .map(|from| {
                from.and_then(|at| fields.get(at).copied())
                    .unwrap_or(Field::UNDEFINED)
            })
            .collect()
    }

    /// Converts a side's record. Columns that the side lacks get their defaults.
    /// `op` says whether the record is an inserted row, to which the rule 'default' applies.
    pub(crate) fn whole<'c>(
        &'c self,
        sources: &[Option<usize>],
        record: Record<'c>,
        op: Op,
    ) -> Vec<Field<'c>> {
        let mut fields = self.fields(sources, record);
        let defaults = if op == Op::Insert {
            &self.new_defaults
        } else {
            &self.old_defaults
        };
        let Ok(defaults) = Record::parse(defaults, self.key.len()) else {
            return fields;
        };
        for (field, default) in fields.iter_mut().zip(defaults.fields()) {
            if !field.is_defined() {
                *field = default;
            }
        }
        fields
    }

    /// Returns the normalized key that a side's change has in the merged table.
    pub(crate) fn key_of(&self, sources: &[Option<usize>], change: &Change<'_>) -> Vec<u8> {
        // A rowid has no collation, so the table's key must not be consulted for it.
        let table = (!self.null_key).then_some(&*self.table);
        normalized_key(&self.header(), &self.fields(sources, change.keyed()), table)
    }

    /// Returns the names of the columns that a side has updated in one row, with all generated
    /// ones. Returns `None` if the side has inserted or deleted the row.
    pub(crate) fn updated(
        &self,
        side: &[Option<usize>],
        changes: &[(TableHeader<'_>, Change<'_>)],
    ) -> Option<Vec<Name>> {
        let NetChange {
            old: Some(_),
            new: Some(new),
        } = self.net_change(side, changes)?
        else {
            return None;
        };
        // A record has no fields for generated columns.
        let mut fields = new[usize::from(self.by_rowid)..].iter();
        let mut updated = Vec::new();
        for column in &self.table.columns {
            if column.generated != Generated::No || fields.next().is_some_and(Field::is_defined) {
                updated.push(column.name.clone());
            }
        }
        Some(updated)
    }

    /// Returns a side's row before and after its changes, or `None` if they concern several rows.
    /// Unchanged columns are undefined in `new`, and may be undefined in `old`.
    pub(crate) fn net_change<'c>(
        &'c self,
        side: &[Option<usize>],
        changes: &[(TableHeader<'c>, Change<'c>)],
    ) -> Option<NetChange<'c>> {
        let (_, first) = changes.first()?;
        let (old, new) = match changes {
            [_] => (first.old, first.new),
            // A key that is replaced by an equal one, such as 'a' by 'A' under NOCASE, appears as a
            // deletion and an insert.
            [_, (_, second)] if first.op == Op::Delete && second.op == Op::Insert => {
                (first.old, second.new)
            }
            [_, (_, second)] if first.op == Op::Insert && second.op == Op::Delete => {
                (second.old, first.new)
            }
            _ => return None,
        };
        let row = |record: Record<'c>| {
            if changes.len() == 1 && first.op == Op::Update {
                self.fields(side, record)
            } else {
                self.whole(side, record, first.op)
            }
        };
        let old = old.map(row);
        let mut new = new.map(row);
        if let (Some(old), Some(new)) = (&old, &mut new) {
            for (old, new) in old.iter().zip(new) {
                if old == new {
                    *new = Field::UNDEFINED;
                }
            }
        }
        Some(NetChange { old, new })
    }
}

/// A row before and after one side's changes, in the merged layout. `None` means that it is absent.
pub(crate) struct NetChange<'c> {
    pub old: Option<Vec<Field<'c>>>,
    pub new: Option<Vec<Field<'c>>>,
}

/// The changeset encoding of NULL, which is only a type byte.
const NULL_VALUE: u8 = 5;

/// Writes changes in the layout of a merged table.
pub(crate) struct ChangeWriter(pub Spool);

impl ChangeWriter {
    /// Writes an INSERT or a DELETE.
    pub(crate) fn whole(&mut self, shape: &Shape, op: Op, fields: &[Field<'_>]) {
        let bytes = bytes(fields);
        let row = Some(Record::parse(&bytes, shape.key.len()).expect("a field for each column"));
        let (old, new) = if op == Op::Insert {
            (None, row)
        } else {
            (row, None)
        };
        self.0.push(
            &shape.header(),
            &Change {
                op,
                indirect: false,
                old,
                new,
            },
        );
    }

    /// Writes an UPDATE of the columns that are defined in both rows and differ, if any.
    pub(crate) fn update(&mut self, shape: &Shape, old: &[Field<'_>], new: &[Field<'_>]) {
        let (old, new) = update(&shape.header(), old, new);
        let (Ok(old), Ok(new)) = (
            Record::parse(&old, shape.key.len()),
            Record::parse(&new, shape.key.len()),
        ) else {
            return;
        };
        if new.fields().any(|field| field.is_defined()) {
            self.0.push(
                &shape.header(),
                &Change {
                    op: Op::Update,
                    indirect: false,
                    old: Some(old),
                    new: Some(new),
                },
            );
        }
    }

    /// Writes the change from `old` to `new`: an UPDATE, or a DELETE and an INSERT if the key's
    /// bytes differ. Returns the operation and the old record of the first change.
    pub(crate) fn write_difference(
        &mut self,
        shape: &Shape,
        old: &[Field<'_>],
        new: &[Field<'_>],
    ) -> (Op, Vec<u8>) {
        let header = shape.header();
        if (0..old.len()).any(|n| header.is_key(n) && old[n] != new[n]) {
            self.whole(shape, Op::Delete, old);
            self.whole(shape, Op::Insert, new);
            return (Op::Delete, bytes(old));
        }
        self.update(shape, old, new);
        let (old_record, _) = update(&header, old, new);
        (Op::Update, old_record)
    }
}

/// Encodes fields as a record.
pub(crate) fn bytes(fields: &[Field<'_>]) -> Vec<u8> {
    fields
        .iter()
        .flat_map(|field| field.bytes())
        .copied()
        .collect()
}

/// Returns the old and the new record of an UPDATE.
/// Only the old one has the key, and neither has the unchanged fields.
fn update(header: &TableHeader<'_>, old: &[Field<'_>], new: &[Field<'_>]) -> (Vec<u8>, Vec<u8>) {
    let buffer =
        |row: &[Field<'_>]| Vec::with_capacity(row.iter().map(|field| field.bytes().len()).sum());
    let mut old_record = buffer(old);
    let mut new_record = buffer(new);
    for (n, (old, new)) in old.iter().zip(new).enumerate() {
        let (old, new) = if header.is_key(n) {
            (*old, Field::UNDEFINED)
        } else if old.is_defined() && new.is_defined() && old != new {
            (*old, *new)
        } else {
            (Field::UNDEFINED, Field::UNDEFINED)
        };
        old_record.extend_from_slice(old.bytes());
        new_record.extend_from_slice(new.bytes());
    }
    (old_record, new_record)
}

/// Writes a side's change in the merged layout.
pub(crate) fn take(
    shape: &Shape,
    side: &[Option<usize>],
    change: &Change<'_>,
    out: &mut ChangeWriter,
) {
    // If the side's fields are those of the merged table, the change needs no conversion.
    let is_same_layout = (0..change.keyed().fields().count())
        .map(Some)
        .eq(side.iter().copied());
    match (change.old, change.new) {
        _ if is_same_layout => out.0.push(&shape.header(), change),
        (Some(old), Some(new)) => {
            out.update(shape, &shape.fields(side, old), &shape.fields(side, new))
        }
        (None, Some(new)) => out.whole(shape, Op::Insert, &shape.whole(side, new, Op::Insert)),
        (Some(old), None) => out.whole(shape, Op::Delete, &shape.whole(side, old, Op::Delete)),
        (None, None) => {}
    }
}

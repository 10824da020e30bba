//! The three-way merge of a table definition: its name, columns, constraints and options.
//!
//! Our columns keep their order, since statements may rely on it. Columns that the other branch
//! added are appended, as by ALTER TABLE ADD COLUMN.

use std::borrow::Cow;
use std::sync::Arc;

use maniac_sql::Name;
use maniac_sqlite_format::{
    ColumnText, Encoding, Table, TableText, merged_statement, quote_identifier, same_statement,
};

use crate::planner::matching::lineages::SideTable;

/// A merged table definition, with the index of each of its columns on both sides.
#[derive(Clone, Debug)]
pub(crate) struct MergedTable {
    pub table: Arc<Table>,
    pub from_ours: Vec<Option<usize>>,
    pub from_theirs: Vec<Option<usize>>,
}

/// Merges two definitions of a table. The error describes the conflict.
pub(crate) fn merge(
    base: &Table,
    ours: &SideTable,
    theirs: &SideTable,
    encoding: Encoding,
) -> Result<MergedTable, String> {
    let before = read(base)?;
    let here = read(&ours.table)?;
    let there = read(&theirs.table)?;
    // A side has no base columns if it has replaced the table, as a change of the key does.
    let (Some(our_columns), Some(their_columns)) = (&ours.columns, &theirs.columns) else {
        return Err("changed on both branches, and its key on one".into());
    };
    let columns = Columns {
        base,
        base_text: &before,
        ours: SideColumns {
            table: &ours.table,
            text: &here,
            base_columns: our_columns,
        },
        theirs: SideColumns {
            table: &theirs.table,
            text: &there,
            base_columns: their_columns,
        },
        merged: Vec::new(),
    };
    let columns = columns.merge()?;
    let name = name(base, &ours.table, &theirs.table)?;
    let constraints = constraints(&before.constraints, &here.constraints, &there.constraints)?;
    let options = chosen(before.options, here.options, there.options)
        .ok_or("its options changed on both branches")?;

    let texts = columns
        .iter()
        .map(|column| column.text.as_str())
        .chain(constraints.iter().map(|text| &**text));
    let sql = format!(
        "CREATE TABLE {}({}) {options}",
        quote_identifier(&name),
        texts.collect::<Vec<_>>().join(", ")
    );
    let table = Table::from_sql(&name, sql.trim_end(), encoding)?;
    Ok(MergedTable {
        table: Arc::new(table),
        from_ours: columns.iter().map(|column| column.ours).collect(),
        from_theirs: columns.iter().map(|column| column.theirs).collect(),
    })
}

/// Splits a definition into its parts. If that fails, the definitions cannot be merged, and the
/// error describes that conflict.
fn read(table: &Table) -> Result<TableText<'_>, String> {
    let text = TableText::read(&table.sql).filter(|text| text.columns.len() == table.columns.len());
    text.ok_or_else(|| "changed differently on both branches".to_owned())
}

/// Returns true if the ancestor's rows can be copied into `other` without new checks or
/// conversions: only names have changed, columns were added or dropped, or table constraints were
/// dropped.
pub(crate) fn only_names_and_columns(base: &Table, other: &SideTable) -> bool {
    let (Some(before), Some(after)) = (
        TableText::read(&base.sql),
        TableText::read(&other.table.sql),
    ) else {
        return false;
    };
    let Some(columns) = &other.columns else {
        return false;
    };
    if before.columns.len() != base.columns.len() || after.columns.len() != columns.len() {
        return false;
    }
    let same_column = |at: usize| match columns[at] {
        Some(base_column) => same_statement(
            before.columns[base_column].definition,
            after.columns[at].definition,
        ),
        // Copying the rows would re-evaluate a default such as CURRENT_TIMESTAMP, so a new column
        // needs a constant default, or NULL.
        None => {
            let column = &other.table.columns[at];
            column.default.is_some() || (!column.not_null && column.default_sql.is_none())
        }
    };
    let alike = |one: &[&str], other: &[&str]| {
        one.iter()
            .all(|one| other.iter().any(|other| same_statement(one, other)))
    };
    (0..columns.len()).all(same_column)
        && same_statement(before.options, after.options)
        && alike(&after.constraints, &before.constraints)
}

/// Merges three versions of an SQL fragment. Returns `None` if the changes conflict.
fn chosen<'t>(base: &str, ours: &'t str, theirs: &'t str) -> Option<Cow<'t, str>> {
    if same_statement(ours, theirs) || same_statement(theirs, base) {
        return Some(ours.into());
    }
    if same_statement(ours, base) {
        return Some(theirs.into());
    }
    // This succeeds if each side has only replaced other tokens, as renames do.
    merged_statement(base, ours, theirs).map(Cow::Owned)
}

/// Merges the three names of a table.
fn name(base: &Table, ours: &Table, theirs: &Table) -> Result<Name, String> {
    // A change of case is a rename too, so compare the spellings.
    let base = base.name.as_str();
    let ours = ours.name.as_str();
    let theirs = theirs.name.as_str();
    if ours == theirs || base == theirs {
        Ok(ours.into())
    } else if base == ours {
        Ok(theirs.into())
    } else {
        Err(format!(
            "renamed to \"{ours}\" on this branch, to \"{theirs}\" on the other"
        ))
    }
}

/// Returns the constraints of both sides, except those that either has dropped. A constraint that
/// both have changed is merged token by token.
fn constraints<'t>(
    base: &[&str],
    ours: &[&'t str],
    theirs: &[&'t str],
) -> Result<Vec<Cow<'t, str>>, String> {
    // If all three lists are equally long, first try to merge them position by position.
    if base.len() == ours.len() && base.len() == theirs.len() {
        let versions = base.iter().zip(ours).zip(theirs);
        let merged = versions.map(|((base, ours), theirs)| chosen(base, ours, theirs));
        if let Some(merged) = merged.collect() {
            return Ok(merged);
        }
    }

    let has = |list: &[&str], sought: &str| list.iter().any(|one| same_statement(one, sought));
    let added = |side: &[&'t str], other: &[&str]| -> Vec<&'t str> {
        side.iter()
            .copied()
            .filter(|one| !has(base, one) && !has(other, one))
            .collect()
    };
    let here = added(ours, theirs);
    let there = added(theirs, ours);
    // If a constraint is gone on both sides, and each has a new one of its own, both have probably
    // changed it in different ways.
    let gone_twice = base.iter().any(|one| !has(ours, one) && !has(theirs, one));
    if gone_twice && !here.is_empty() && !there.is_empty() {
        return Err("a constraint changed differently on both branches".into());
    }
    let kept = ours
        .iter()
        .copied()
        .filter(|one| has(theirs, one) || !has(base, one));
    Ok(kept.chain(there).map(Cow::Borrowed).collect())
}

/// A column of the merged table, with its index on each side.
struct Column {
    name: Name,
    text: String,
    ours: Option<usize>,
    theirs: Option<usize>,
}

/// The columns of one side's table.
#[derive(Clone, Copy)]
struct SideColumns<'t> {
    table: &'t Table,
    text: &'t TableText<'t>,
    /// The ancestor's index of each column.
    base_columns: &'t [Option<usize>],
}

/// The merge of a table's columns.
struct Columns<'t> {
    base: &'t Table,
    base_text: &'t TableText<'t>,
    ours: SideColumns<'t>,
    theirs: SideColumns<'t>,
    merged: Vec<Column>,
}

impl Columns<'_> {
    fn merge(mut self) -> Result<Vec<Column>, String> {
        for (at, base_column) in self.ours.base_columns.iter().enumerate() {
            match *base_column {
                Some(base_column) => self.merge_inherited(base_column, at)?,
                None => self.merge_added(at)?,
            }
        }

        // What remains of their columns is what we have dropped, and what only they have added.
        for (at, base_column) in self.theirs.base_columns.iter().enumerate() {
            match *base_column {
                Some(base_column) if self.ours.base_columns.contains(&Some(base_column)) => {}
                Some(base_column) => self.check_unchanged(
                    base_column,
                    self.theirs,
                    at,
                    "dropped on this branch, changed on the other",
                )?,
                // We have added this column too, and `merge_added` has paired the two.
                None if self.merged.iter().any(|column| column.theirs == Some(at)) => {}
                None => self.push(self.theirs, at, None, Some(at)),
            }
        }

        let mut names: Vec<String> = self
            .merged
            .iter()
            .map(|column| column.name.folded())
            .collect();
        names.sort_unstable();
        match names.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(format!("two columns would be called \"{}\"", pair[0])),
            None => Ok(self.merged),
        }
    }

    /// Appends a column as one side has it.
    /// `at` is its index on that side, and `ours` and `theirs` are its sources in the merge.
    fn push(
        &mut self,
        side: SideColumns<'_>,
        at: usize,
        ours: Option<usize>,
        theirs: Option<usize>,
    ) {
        let ColumnText { name, definition } = &side.text.columns[at];
        let text = format!("{name} {definition}").trim_end().to_owned();
        self.merged.push(Column {
            name: side.table.columns[at].name.clone(),
            text,
            ours,
            theirs,
        });
    }

    /// Fails with `reason` unless a side's column is unchanged from the ancestor.
    fn check_unchanged(
        &self,
        base_column: usize,
        side: SideColumns<'_>,
        at: usize,
        reason: &str,
    ) -> Result<(), String> {
        let name = &self.base.columns[base_column].name;
        let is_unchanged = side.table.columns[at].name.is_spelled(name)
            && same_statement(
                self.base_text.columns[base_column].definition,
                side.text.columns[at].definition,
            );
        if is_unchanged {
            Ok(())
        } else {
            Err(format!("column \"{name}\" {reason}"))
        }
    }

    /// Merges a column of the ancestor that our side still has.
    fn merge_inherited(&mut self, base_column: usize, here: usize) -> Result<(), String> {
        let Some(there) = self
            .theirs
            .base_columns
            .iter()
            .position(|column| *column == Some(base_column))
        else {
            return self.check_unchanged(
                base_column,
                self.ours,
                here,
                "changed on this branch, dropped on the other",
            );
        };
        let base = &self.base_text.columns[base_column];
        let ours = &self.ours.text.columns[here];
        let theirs = &self.theirs.text.columns[there];

        // `written` is the name as the statement spells it.
        let old_name = &self.base.columns[base_column].name;
        let our_name = &self.ours.table.columns[here].name;
        let their_name = &self.theirs.table.columns[there].name;
        let (name, written) = if our_name.is_spelled(their_name) || old_name.is_spelled(their_name)
        {
            (our_name, ours.name)
        } else if old_name.is_spelled(our_name) {
            (their_name, theirs.name)
        } else {
            return Err(format!(
                "column \"{old_name}\" renamed to \"{our_name}\" on this branch, to \"{their_name}\" on the other"
            ));
        };

        let definition = chosen(base.definition, ours.definition, theirs.definition)
            .ok_or_else(|| format!("column \"{old_name}\" changed differently on both branches"))?;
        let text = format!("{written} {definition}").trim_end().to_owned();
        self.merged.push(Column {
            name: name.clone(),
            text,
            ours: Some(here),
            theirs: Some(there),
        });
        Ok(())
    }

    /// Merges a column that we have added, with their new column of that name if there is one.
    fn merge_added(&mut self, here: usize) -> Result<(), String> {
        let name = &self.ours.table.columns[here].name;
        let is_twin = |&at: &usize| {
            self.theirs.base_columns[at].is_none() && self.theirs.table.columns[at].name == *name
        };
        let there = (0..self.theirs.base_columns.len()).find(is_twin);
        if let Some(there) = there
            && !same_statement(
                self.ours.text.columns[here].definition,
                self.theirs.text.columns[there].definition,
            )
        {
            return Err(format!(
                "column \"{name}\" added differently on both branches"
            ));
        }
        self.push(self.ours, here, Some(here), there);
        Ok(())
    }
}

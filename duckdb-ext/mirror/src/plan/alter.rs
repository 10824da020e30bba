//! Finds the ALTER statements by which a table follows a schema change of its source.
//!
//! The source's columns are matched first: by name, or by position and type if they were renamed.
//! The statements then follow from the columns that the table has in the mirror, so it makes no
//! difference whether the table has a mapping.

use maniac_model::schema::{ColumnType, MirrorColumn, MirrorTable, Names, Step, typed_literal};
use maniac_model::source::{SourceColumn, SourceTable};
use maniac_model::sql::{Name, Sql, ident};
use maniac_sink::Target;

/// A table's new definition, and the steps that lead to it.
pub(super) struct Alteration {
    pub table: MirrorTable,
    pub steps: Vec<Step>,
}

/// For each column of a changed source table, its index before the change, or `None` if it is new.
type Origins = [Option<usize>];

/// A column that a table has in the mirror.
struct Output<'t> {
    name: &'t Name,
    data_type: Sql,
    content: Content<'t>,
}

#[derive(Clone, Copy, PartialEq)]
enum Content<'t> {
    /// The values of the source column with this index.
    Column(usize),
    /// The values of this expression.
    Computed(&'t Sql),
}

/// Returns the alteration that makes `before` a mirror of `source`, or `None` if its existing rows,
/// its key or its layout would change.
///
/// `mapped` is the new definition if the table has a mapping. `table_names` are in use in the
/// mirror's schema.
pub(super) fn in_place(
    before: &MirrorTable,
    source: &SourceTable,
    mapped: Option<&MirrorTable>,
    table_names: &Names,
    target: &Target,
) -> Option<Alteration> {
    // The columns that a mapping does not use may change in any way.
    if let Some(mapped) = mapped
        && mapped.has_same_output(before)
    {
        let table = MirrorTable {
            name: before.name.clone(),
            ..mapped.clone()
        };
        return Some(Alteration {
            table,
            steps: Vec::new(),
        });
    }

    let origins = match_columns(before, source)?;
    let mut table = match mapped {
        Some(mapped) => mapped.clone(),
        // The table has lost its mapping.
        None if before.projection.is_some() => return None,
        None => unmapped(before, source, &origins, target),
    };
    if !has_same_rules(before, &table, &origins) {
        return None;
    }

    let mut steps = Vec::new();
    // Names ignore case, so a rename that changes only the case needs no statement.
    if table.name == before.name {
        table.name.clone_from(&before.name);
    } else if table_names.is_free(&table.name) {
        steps.push(Step::RenameTable {
            from: before.name.clone(),
            to: table.name.clone(),
        });
    } else {
        // Another table still has the name, as in a swap.
        return None;
    }
    steps.extend(column_steps(before, &table, source, &origins)?);

    // The existing rows get the default of an added column, which may be a number in a time column.
    for step in &steps {
        if let Step::AddColumn {
            column, default, ..
        } = step
            && let Some(added) = table
                .columns
                .iter_mut()
                .find(|added| added.source == column.source)
        {
            added.has_numeric_times = added.is_numeric_time(default);
        }
    }
    Some(Alteration { table, steps })
}

/// Returns `before` with the source names that its columns have after a change.
pub(super) fn with_new_source_names(before: &MirrorTable, source: &SourceTable) -> MirrorTable {
    let mut table = before.clone();
    let origins = match_columns(before, source).unwrap_or_default();
    for (column, origin) in source.columns.iter().zip(origins) {
        if let Some(index) = origin {
            table.columns[index].source.clone_from(&column.name);
        }
    }
    table
}

/// Finds the origins of the source's columns, if the change has only renamed, only added or only
/// dropped columns, and has kept the key. A mixture cannot be told from other changes.
fn match_columns(before: &MirrorTable, source: &SourceTable) -> Option<Vec<Option<usize>>> {
    let is_same = |old: &MirrorColumn, new: &SourceColumn| {
        old.source.is_spelled(&new.name) && old.declared == new.declared
    };
    let mut origins = Vec::new();
    if source.columns.len() == before.columns.len() {
        for (index, new) in source.columns.iter().enumerate() {
            // If the name belonged to another column, the columns were reordered.
            let mut old_columns = before.columns.iter();
            let named = old_columns.position(|old| old.source == new.name);
            let is_reordered = named.is_some_and(|other| other != index);
            if is_reordered || new.declared != before.columns[index].declared {
                return None;
            }
            origins.push(Some(index));
        }
    } else if source.columns.len() > before.columns.len() {
        for (index, new) in source.columns.iter().enumerate() {
            match before.columns.get(index) {
                Some(old) if is_same(old, new) => origins.push(Some(index)),
                Some(_) => return None,
                None => origins.push(None),
            }
        }
    } else {
        let mut remaining = before.columns.iter().enumerate();
        for new in &source.columns {
            let (index, _) = remaining.find(|(_, old)| is_same(old, new))?;
            origins.push(Some(index));
        }
    }

    let key = source.key.iter().map(|index| origins[*index]);
    let keeps_key =
        before.key_is_rowid == source.key_is_rowid && key.eq(before.key.iter().copied().map(Some));
    keeps_key.then_some(origins)
}

/// Returns the new definition of a table without a mapping. Its columns keep their wider types.
fn unmapped(
    before: &MirrorTable,
    source: &SourceTable,
    origins: &Origins,
    target: &Target,
) -> MirrorTable {
    let mut names = before.column_names(&target.reserved_names());
    let mut columns = Vec::new();
    for (new, origin) in source.columns.iter().zip(origins) {
        let mut column = match origin {
            Some(index) => before.columns[*index].clone(),
            None => MirrorColumn {
                declared: new.declared.clone(),
                column_type: target
                    .time_zone
                    .apply(ColumnType::of_declared(&new.declared)),
                ..MirrorColumn::default()
            },
        };
        if origin.is_some() && column.name == new.name {
            // The case of the name's letters may have changed.
            column.name.clone_from(&new.name);
        } else if origin.is_none() || !column.source.is_spelled(&new.name) {
            column.name = names.claim(&new.name);
        }
        column.source.clone_from(&new.name);
        columns.push(column);
    }

    // A name with a suffix stays, unless the source's name has changed.
    let name = if before.source.is_spelled(&source.name) {
        &before.name
    } else {
        &source.name
    };
    MirrorTable {
        source: source.name.clone(),
        name: name.clone(),
        columns,
        key: source.key.clone(),
        key_is_rowid: source.key_is_rowid,
        projection: None,
    }
}

/// Returns true if both definitions filter, compute, arrange and record their rows alike.
fn has_same_rules(before: &MirrorTable, after: &MirrorTable, origins: &Origins) -> bool {
    let filter = |table: &MirrorTable| table.projection.as_ref()?.condition.clone();
    let layout = |table: &MirrorTable| match &table.projection {
        Some(projection) => projection.lake_layout(),
        None => Vec::new(),
    };
    // An expression must read the same columns as before, with the same types.
    let read_before = (0..before.columns.len()).filter(|index| before.is_read(*index));
    let read_before = read_before.map(|index| (Some(index), before.columns[index].column_type));
    let read_after = (0..after.columns.len()).filter(|index| after.is_read(*index));
    let read_after = read_after.map(|index| (origins[index], after.columns[index].column_type));

    filter(before) == filter(after)
        && read_before.eq(read_after)
        && layout(before) == layout(after)
        && before.indexed_columns().eq(after.indexed_columns())
        && before.history() == after.history()
}

/// Returns the steps that give the table the output columns of `after`, in their order.
fn column_steps(
    before: &MirrorTable,
    after: &MirrorTable,
    source: &SourceTable,
    origins: &Origins,
) -> Option<Vec<Step>> {
    let old_outputs = outputs(before);
    let is_old_name = |name: &str| old_outputs.iter().any(|old| old.name == name);
    let table = || after.name.clone();
    let mut steps = Vec::new();

    // Drop the columns that the source has dropped.
    let mut kept = Vec::new();
    for old in &old_outputs {
        match old.content {
            Content::Column(index) if !origins.contains(&Some(index)) => {
                steps.push(Step::DropColumn {
                    table: table(),
                    column: old.name.clone(),
                });
            }
            _ => kept.push(old),
        }
    }

    // The others must come first among the new outputs, with the same values. One that the mapping
    // now leaves out needs a reload, because a lake's files keep the values of a dropped column.
    let mut new_outputs = outputs(after).into_iter();
    for old in kept {
        let new = new_outputs.next()?;
        let content = match new.content {
            Content::Column(index) => Content::Column(origins[index]?),
            computed => computed,
        };
        if content != old.content || new.data_type != old.data_type {
            return None;
        }
        if new.name.is_spelled(old.name) {
            continue;
        }
        if is_old_name(new.name) && new.name != old.name {
            return None;
        }
        steps.push(Step::RenameColumn {
            table: table(),
            from: old.name.clone(),
            to: new.name.clone(),
        });
    }

    // The rest must be new columns of the source. The existing rows get their defaults, so these
    // must be known and fit their types.
    for new in new_outputs {
        let Content::Column(index) = new.content else {
            return None;
        };
        if origins[index].is_some() || is_old_name(new.name) {
            return None;
        }
        let column = after.columns[index].clone();
        let default = source.columns[index].default.clone()?;
        typed_literal(&default, column.column_type)?;
        steps.push(Step::AddColumn {
            table: table(),
            column,
            default,
        });
    }
    Some(steps)
}

fn outputs(table: &MirrorTable) -> Vec<Output<'_>> {
    let content = |position: usize| {
        let Some(projection) = &table.projection else {
            return Content::Column(position);
        };
        let output = &projection.outputs[position];
        let mut inputs = projection.inputs.iter();
        match inputs.position(|input| ident(input) == output.expression) {
            Some(index) if !output.is_computed => Content::Column(index),
            _ => Content::Computed(&output.expression),
        }
    };
    let mut outputs = Vec::new();
    for (position, (name, data_type)) in table.output_columns().into_iter().enumerate() {
        outputs.push(Output {
            name,
            data_type,
            content: content(position),
        });
    }
    outputs
}

//! Refuses the tables that a user has named and that a mirror would not have.

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Mappings, MirrorTable, Names, Selection};
use maniac_model::source::{Source, SourceTable};
use maniac_model::sql::Name;
use maniac_sqlite_format::{Schema, Table};
use maniac_translate::{Outcome, Untranslatable};

use super::reload::reject_empty_selection;
use crate::convert::rejects::Rejects;
use crate::options::MirrorOptions;
use crate::source_views::profiles::{ViewInputs, ViewProfiles};

/// Checks the selection and the mappings of an attach. `stored` is an existing mirror's selection.
pub(crate) fn check_options(
    source: &dyn Source,
    options: &MirrorOptions,
    stored: Option<&Selection>,
) -> Result<()> {
    let mappings = options.mappings.clone().unwrap_or_default();
    check_names(
        source,
        &options.selection,
        stored.unwrap_or(&Selection::default()),
        &mappings,
    )?;

    // Without a selection of its own, the mirror inherits the stored one or its base mirror's.
    let inherits = options.selection.is_all();
    let inherits_from_base = inherits && stored.is_none() && options.over.is_some();
    if mappings.is_empty() || inherits_from_base {
        return Ok(());
    }
    let selection = match stored {
        Some(stored) if inherits => stored,
        _ => &options.selection,
    };
    // A mirror keeps the mapping of a table that it no longer selects, for the table's return. So
    // for an existing mirror, check only the mappings whose names the selection matches.
    let mapped = mappings
        .iter()
        .map(|(name, _)| name)
        .filter(|name| stored.is_none() || selection.has(name));
    check_selected(source, selection, &Vec::from_iter(mapped))
}

/// Checks the names in a selection that are not patterns. A name may be missing if the source is
/// still empty, or if the `stored` selection has it, so that a dropped table prevents no restart.
fn check_names(
    source: &dyn Source,
    selection: &Selection,
    stored: &Selection,
    mappings: &Mappings,
) -> Result<()> {
    if selection.is_all() {
        return Ok(());
    }
    let head = source.head()?;
    let schema = source.schema(head)?;
    let tables = source.tables(head)?;
    let selected: Vec<_> = tables
        .iter()
        .filter(|table| selection.has_table(&table.name, table.is_virtual))
        .collect();
    let views = ViewChecker {
        schema: &schema,
        tables: &selected,
        mappings,
    };
    let is_new = |name: &String| !stored.tables.contains(name) && !stored.exclude.contains(name);
    let is_name = |name: &&String| !name.is_empty() && !name.contains(['*', '?']);
    let location = source.identity().location;

    // Refuse a named table or view that cannot be mirrored.
    for name in selection.tables.iter().filter(is_name) {
        // `statement` is the definition of the view with this name, if it is a view.
        let refusal = match views.statement(name) {
            _ if !selection.has(name) => {
                Some(format!("exclude_tables leaves {name} out: remove it from one of the two"))
            }
            // A view that the stored selection names is not checked again, so that it cannot
            // prevent a restart.
            Some(_) if !is_new(name) => None,
            Some(statement) => views.check(statement, source, head).err().map(|Untranslatable(why)| {
                format!(
                    "the view {name} cannot be mirrored, because {why}: name the tables that it reads, or leave it out"
                )
            }),
            // The source explains why it cannot supply a table, such as a virtual one of an unknown
            // module.
            None => source.refusal(head, name)?,
        };
        if let Some(reason) = refusal {
            return Err(Error::input(format!("tables of {location}: {reason}")));
        }
    }

    // Refuse a new name that the source does not have.
    let mut names = selection
        .tables
        .iter()
        .chain(&selection.exclude)
        .filter(is_name)
        .filter(|name| is_new(name));
    let missing =
        names.find(|name| schema.table(name).is_none() && views.statement(name).is_none());
    let Some(name) = missing else {
        return Ok(());
    };
    if schema.tables.is_empty() {
        return Ok(());
    }
    // The schema omits a table whose definition is damaged. It can still be excluded.
    let missing_name = Name::from(name);
    if let Err(error) = source.check_readable(head, Arc::new(move |table, _| missing_name == table))
    {
        return if selection.has(name) {
            Err(error)
        } else {
            Ok(())
        };
    }
    // If nothing is selected at all, that is the more helpful error.
    if selected.is_empty() {
        reject_empty_selection(source, head)?;
    }
    let table_names: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
    Err(Error::not_found(format!(
        "{location} has no table {name} (tables: {}): correct the name in tables or exclude_tables, or write the \
         pattern '{name}*' for an ordinary table that will be created later",
        table_names.join(", ")
    )))
}

/// Checks that a selection includes the tables that are being mapped.
///
/// # Errors
/// Fails if it leaves one of them out, or if the source cannot be read.
pub fn check_selected(source: &dyn Source, selection: &Selection, mapped: &[&str]) -> Result<()> {
    let is_mapped = |table: &SourceTable| mapped.iter().any(|name| table.name == *name);
    let mut tables = source.tables(source.head()?)?.into_iter().filter(is_mapped);
    let Some(SourceTable { name, .. }) =
        tables.find(|table| !selection.has_table(&table.name, table.is_virtual))
    else {
        return Ok(());
    };
    let advice = if selection.has(&name) {
        format!("a virtual table must be named, so attach again with tables := ['*', '{name}']")
    } else {
        "attach again with other tables or exclude_tables".to_string()
    };
    Err(Error::input(format!(
        "table {name}: the mirror does not include it: {advice}, or do not map it"
    )))
}

/// Translates views before the mirror has any table.
struct ViewChecker<'a> {
    schema: &'a Schema,
    tables: &'a [&'a SourceTable],
    mappings: &'a Mappings,
}

impl ViewChecker<'_> {
    /// Returns the `CREATE VIEW` statement of the source's view with this name, if there is one.
    fn statement(&self, name: &str) -> Option<&str> {
        self.schema
            .rows
            .iter()
            .find(|row| row.kind == "view" && row.name == name)?
            .sql
            .as_deref()
    }

    /// Translates a view against the tables that the mirror would have, and discards the result.
    fn check(&self, statement: &str, source: &dyn Source, version: Version) -> Outcome<()> {
        let find = |Table { name, .. }: &Table| {
            let Some(table) = self.tables.iter().find(|table| table.name == *name) else {
                return Err(Untranslatable(format!(
                    "it reads {name}, which the mirror does not have"
                )));
            };
            if table.is_virtual || self.mappings.get(name).is_some() {
                return Err(Untranslatable(format!(
                    "it reads {name}, which is virtual or mapped"
                )));
            }
            Ok(Arc::new(MirrorTable::of_source(
                table,
                &mut Names::default(),
                &Names::default(),
            )))
        };
        let rejects = &Rejects::default();
        let inputs = ViewInputs {
            source,
            version,
            schema: self.schema,
            find: &find,
            rejects,
            is_shared: false,
        };
        ViewProfiles::default().translate(statement, &inputs)?;
        Ok(())
    }
}

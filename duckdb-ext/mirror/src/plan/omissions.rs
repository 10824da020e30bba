//! Refuses a change of mappings that would reveal or lose values merely by leaving something out.
//!
//! A mapping is replaced as a whole, so it is easy to forget a part of the former one.

use maniac_model::error::{Error, Result};
use maniac_model::schema::{Lineage, Mapping, Mappings};
use maniac_model::source::SourceTable;
use maniac_model::sql::{Name, literal};

/// A mirror's mappings, and those that are to replace them.
pub(crate) struct MappingChange<'a> {
    pub lineage: &'a Lineage,
    pub former: &'a Mappings,
    pub given: &'a Mappings,
    /// The source's newest tables, for which the given mappings are written.
    pub newest: &'a [SourceTable],
}

impl MappingChange<'_> {
    /// Fails if a concealed column would appear, although the given mapping does not name it.
    pub(crate) fn check_revealed(&self, table: &SourceTable) -> Result<()> {
        let name = &table.name;
        let given = self.given.get(name).cloned().unwrap_or_default();
        let revealed = columns_where(table, |column| {
            !self.former.shows(name, column) && given.shows_unnamed(column)
        });
        if revealed.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(revealed.iter().map(|column| literal(column).to_string()));
        Err(Error::input(format!(
            "the new mapping of {name} would show what the present one conceals ({}). A mapping replaces the whole \
             former one, so repeat its exclusions and masks, or else name the columns: columns := ['*', {}]",
            Name::join(&revealed, ", "),
            names.join(", ")
        )))
    }

    /// Fails if the given mapping begins to leave out or mask a column of its history, and does not
    /// say what becomes of the old values. `columns_of` lists the columns of a table in the mirror.
    pub(crate) fn check_history(
        &self,
        table: &SourceTable,
        columns_of: impl Fn(&str) -> Option<Vec<Name>>,
    ) -> Result<()> {
        let name = &table.name;
        let (Some(given), Some(history)) = (self.given.get(name), self.given.history_of(name))
        else {
            return Ok(());
        };
        // The mapping of an ended history is not known any more, so assume that it has shown all.
        let plain = Mapping::default();
        let recording = self.former.with_history(&history.name);
        let former = recording.map_or(&plain, |(_, mapping)| mapping);
        if given.history_values.is_some() || given == former {
            return Ok(());
        }

        let concealed = columns_where(table, |column| {
            former.shows(column) && !given.shows(column) && self.keeps(name, column)
        });
        let mut affected: Vec<Name> = (concealed.iter())
            .map(|column| former.rename.get(column).unwrap_or(column).into())
            .collect();
        for (column, _) in &former.computed.0 {
            let is_of_source = table.columns.iter().any(|other| other.name == *column);
            let stays =
                given.computed.get(column).is_some() || (is_of_source && given.shows(column));
            if !stays && !affected.contains(&column.into()) {
                affected.push(column.into());
            }
        }
        let stored = columns_of(&history.name).unwrap_or_default();
        affected.retain(|column| stored.contains(column));
        if affected.is_empty() {
            return Ok(());
        }
        Err(Error::input(format!(
            "the new mapping of {name} leaves out or replaces columns of the history {} ({}), which may be the only \
             copy of their old values: add history_values := 'keep', or 'erase' to delete them for good",
            history.name,
            Name::join(&affected, ", ")
        )))
    }

    /// Fails if the given mapping begins to conceal a column of a table in a lake, whose snapshots
    /// would go on showing it.
    pub(crate) fn check_snapshots(&self, table: &SourceTable) -> Result<()> {
        let name = &table.name;
        let Some(given) = self.given.get(name).filter(|given| !given.keep_snapshots) else {
            return Ok(());
        };
        let concealed = columns_where(table, |column| {
            let is_shown =
                self.former.shows(name, column) && !self.lineage.is_waiting(name, column);
            is_shown && !given.shows(column) && self.keeps(name, column)
        });
        if concealed.is_empty() {
            return Ok(());
        }
        Err(Error::input(format!(
            "the new mapping of {name} conceals what the lake's snapshots already have ({}), and every reader can \
             still get it from them. Add keep_snapshots := true to accept that, and then call maniac_erase if the \
             values must go",
            Name::join(&concealed, ", ")
        )))
    }

    /// Returns false if the source is about to drop or rename a column, which no mapping can list then.
    fn keeps(&self, table: &Name, column: &str) -> bool {
        let newest = self.newest.iter().find(|newest| newest.name == *table);
        newest.is_none_or(|newest| newest.columns.iter().any(|other| other.name == column))
    }
}

/// Returns the columns outside the key that satisfy a condition. A mirror always shows the key.
fn columns_where(table: &SourceTable, condition: impl Fn(&str) -> bool) -> Vec<Name> {
    let mut columns = Vec::new();
    for (index, column) in table.columns.iter().enumerate() {
        if !table.key.contains(&index) && condition(&column.name) {
            columns.push(column.name.clone());
        }
    }
    columns
}

//! Describes a mirror's contents in memory.

pub(crate) mod evolution;
pub(crate) mod mapper;
pub(crate) mod record_file;
pub(crate) mod reloads;
pub(crate) mod stopped;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::schema::Tables;
use maniac_model::sql::Name;
use maniac_sink::{Connection, state};
use maniac_views::MaterializedViews;

use crate::convert::expressions::project;
use crate::state::mapper::Mapper;
use crate::state::reloads::Reloads;
use crate::state::stopped::StopCause;

/// A column whose type or name in the mirror differs from its declaration in the source.
#[derive(Clone, Debug, PartialEq)]
pub struct AlteredColumn {
    /// The table's name in the source.
    pub table: Name,
    /// The column's name in the source.
    pub column: Name,
    /// Distinguishes a rowid key from an ordinary column that is also called `_rowid_`.
    pub in_key: bool,
    /// The column's successive types, if it has been widened.
    pub steps: Option<String>,
    /// `table.column` in the mirror, if either name differs.
    pub name: Option<String>,
}

/// The in-memory state that must commit or roll back together with the sink. A transaction works
/// on a clone; the tables and the mapper are copied only when they change.
#[derive(Clone, Default)]
pub(crate) struct MirrorState {
    /// The tables that receive changes. Stopped tables are not included, but reserve their names.
    pub tables: Tables,
    pub mapper: Mapper,
    pub views: MaterializedViews,
    /// The source version that the tables contain.
    pub version: Version,
    pub reloads: Reloads,
}

impl MirrorState {
    /// Reads the tables from the sink, without applying their mappings.
    pub(crate) fn read_tables(&mut self, connection: &Connection) -> Result<()> {
        self.tables = state::read_tables(&connection.session, &connection.target)?;
        self.mapper.reserve_stopped_names(&mut self.tables);
        Ok(())
    }

    /// Applies the mappings to tables that were just read. A table whose mapping fails stops.
    pub(crate) fn apply_mappings(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<()> {
        let sources: Vec<Name> = self
            .tables
            .iter()
            .map(|table| table.source.clone())
            .collect();
        for source in sources {
            let Some(mapping) = &self.mapper.applied_mapping(&source) else {
                continue;
            };
            let Some(index) = self.tables.position(&source) else {
                continue;
            };
            // `project` resolves the mapping against the table, and sets its projection.
            match project(session, target, mapping, self.tables.table(index)) {
                Err(error @ Error::Mapping { .. }) => {
                    let cause = StopCause::of(&error);
                    self.mapper
                        .stop(&mut self.tables, self.version, [&source, &source], &cause)
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }

    pub(crate) fn read_views(&mut self, connection: &Connection) -> Result<()> {
        self.views = self.views.reload(connection, &mut self.tables)?;
        Ok(())
    }

    /// Returns true if both have the same definition.
    pub(crate) fn has_same_definition(&self, other: &MirrorState) -> bool {
        self.mapper.has_same_definition(&other.mapper)
            && self.views.has_same_definitions(&other.views)
    }

    /// Returns the name in the mirror of a source table, which may have stopped.
    pub(crate) fn name_of(&self, table: &Name) -> Option<Name> {
        if let Some(index) = self.tables.position(table) {
            return Some(self.tables[index].name.clone());
        }
        let stopped = self.mapper.stopped().get(table)?;
        stopped.table.clone()
    }

    /// Returns true if the mirror has loaded a source table, which may have stopped since.
    pub(crate) fn has_rows_of(&self, table: &Name) -> bool {
        let Some(name) = self.name_of(table) else {
            return false;
        };
        let view = self.mapper.error_views().get(&name);
        view.is_none_or(|view| view.rows.is_some())
    }

    pub(crate) fn history_names(&self) -> Vec<Name> {
        self.tables
            .iter()
            .filter_map(|table| table.history())
            .map(|history| history.name.clone())
            .collect()
    }

    /// Lists the columns that were widened or have another name in the mirror, for the status.
    pub(crate) fn altered_columns(&self) -> Vec<AlteredColumn> {
        let mut altered = Vec::new();
        for table in self.tables.iter() {
            for (index, column) in table.columns.iter().enumerate() {
                // A column that the mapping excludes has no name in the mirror.
                let is_visible = table.projection.is_none()
                    || table
                        .output_columns()
                        .iter()
                        .any(|(name, _)| name.is_spelled(&column.name));
                let keeps_names = table.source == table.name && column.source == column.name;
                let is_renamed = is_visible && !keeps_names;
                // `narrower` lists the types that the column had before it was widened.
                let is_widened = !column.narrower.is_empty();
                if is_widened || is_renamed {
                    altered.push(AlteredColumn {
                        table: table.source.clone(),
                        column: column.source.clone(),
                        in_key: table.key.contains(&index),
                        steps: is_widened.then(|| column.steps()),
                        name: is_renamed.then(|| format!("{}.{}", table.name, column.name)),
                    });
                }
            }
        }
        altered
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use maniac_model::schema::{MirrorTable, Names};
    use maniac_model::source::SourceTable;

    #[test]
    fn a_stopped_table_keeps_its_name_and_only_the_working_copy_changes() {
        let source = SourceTable {
            name: "Sales".into(),
            columns: Vec::new(),
            key: Vec::new(),
            key_is_rowid: true,
            is_virtual: false,
            schema_rowid: 0,
        };
        let table = MirrorTable::of_source(&source, &mut Names::default(), &Names::default());
        let committed = MirrorState {
            tables: [table.clone()].into_iter().collect(),
            ..MirrorState::default()
        };

        let mut working = committed.clone();
        assert_eq!(working.mapper.take_stopped(&"sales".into()), None);
        assert!(working.mapper.is_unchanged_since(&committed.mapper));

        working.mapper.stop(
            &mut working.tables,
            Version(1),
            [&"sales".into(), &"sales".into()],
            &StopCause::of(&Error::input("a column is missing")),
        );
        working.mapper.stop(
            &mut working.tables,
            Version(1),
            [&"SALES".into(), &"Orders".into()],
            &StopCause::of(&Error::input("a column is missing")),
        );

        assert!(working.tables.is_empty());
        assert!(!working.tables.names().is_free(&table.name));
        assert_eq!(working.name_of(&"sales".into()), None);
        assert_eq!(working.name_of(&"orders".into()).as_deref(), Some("Sales"));
        assert!(!working.mapper.is_unchanged_since(&committed.mapper));
        assert_eq!(committed.tables.len(), 1);
        assert!(committed.mapper.stopped().is_empty());
    }
}

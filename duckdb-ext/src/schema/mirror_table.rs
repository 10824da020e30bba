//! A table as the mirror has it, and the mirror's own tables.

use std::sync::Arc;

use maniac_history::JsonObject;

use super::mapping::History;
use super::{ColumnType, Fitted, KEY_COLUMN, Names, Projection, quote};
use crate::source::{BorrowedValue, SourceTable};

/// Tables of the extension's own in a mirror's schema. A source table of such a name gets another one.
pub const STATE_TABLE: &str = "_maniac_state";
pub const COLUMNS_TABLE: &str = "_maniac_columns";
pub const REJECTS_TABLE: &str = "_maniac_rejects";
pub const VIEWS_TABLE: &str = "_maniac_views";
pub const CONFIG_TABLE: &str = "_maniac_config";
pub const EVOLUTIONS_TABLE: &str = "_maniac_evolutions";
pub const FORKS_TABLE: &str = "_maniac_forks";
pub const OVERLAYS_TABLE: &str = "_maniac_overlays";
pub const BACKUP_TABLE: &str = "_maniac_backup";
pub const RENAMES_TABLE: &str = "_maniac_renames";
pub const TIERS_TABLE: &str = "_maniac_tiers";

/// A column as the mirror has it, in the source's order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MirrorColumn {
    /// Its name in the source and in the mirror; they differ only where DuckDB has no such name or it was taken.
    pub source: String,
    pub name: String,
    pub declared: String,
    pub column_type: ColumnType,
    /// The types that it had before, each too narrow for some value.
    pub narrower: Vec<ColumnType>,
}

impl MirrorColumn {
    pub fn widen(&mut self, column_type: ColumnType) {
        self.narrower.push(std::mem::replace(&mut self.column_type, column_type));
    }

    /// Its types from the first to the present one: `BIGINT -> DOUBLE`.
    pub fn steps(&self) -> String {
        let steps = self.narrower.iter().chain([&self.column_type]).map(ToString::to_string);
        steps.collect::<Vec<_>>().join(ARROW)
    }

    /// Reads what `steps` wrote: the earlier types and the present one.
    pub fn parse_steps(text: &str) -> Option<(Vec<ColumnType>, ColumnType)> {
        let mut types = text.split(ARROW).map(|step| step.parse().ok()).collect::<Option<Vec<_>>>()?;
        let present = types.pop()?;
        Some((types, present))
    }
}

/// Between a column's types.
const ARROW: &str = " -> ";

#[derive(Clone, Debug, PartialEq)]
pub struct MirrorTable {
    pub source: String,
    pub name: String,
    /// The source's columns, which are the table's own unless it has a projection.
    pub columns: Vec<MirrorColumn>,
    pub key: Vec<usize>,
    pub key_is_rowid: bool,
    /// What a mapping makes of the columns.
    pub projection: Option<Arc<Projection>>,
}

impl MirrorTable {
    /// A fresh mirror table, its name claimed from those of its schema. Columns get no reserved names.
    pub fn of_source(table: &SourceTable, names: &mut Names, reserved: &Names) -> MirrorTable {
        let mut column_names = reserved.clone();
        let columns = table
            .columns
            .iter()
            .map(|column| MirrorColumn {
                source: column.name.clone(),
                name: column_names.claim(&column.name),
                declared: column.declared.clone(),
                column_type: ColumnType::of_declared(&column.declared),
                narrower: Vec::new(),
            })
            .collect();
        let (key, key_is_rowid) = (table.key.clone(), table.key_is_rowid);
        let (source, name) = (table.name.clone(), names.claim(&table.name));
        MirrorTable { source, name, columns, key, key_is_rowid, projection: None }
    }

    /// The names and types of the table's own columns.
    pub fn shown(&self) -> Vec<(&str, String)> {
        match &self.projection {
            None => self.columns.iter().map(|column| (column.name.as_str(), column.column_type.to_string())).collect(),
            Some(projection) => {
                projection.shown.iter().map(|column| (column.name.as_str(), column.data_type.clone())).collect()
            }
        }
    }

    /// Whether a column that is shown has floating-point numbers, also within other values.
    pub fn has_fractions(&self) -> bool {
        self.shown().iter().any(|(_, data_type)| data_type.contains("DOUBLE") || data_type.contains("FLOAT"))
    }

    /// The place of the key's first column among those that are shown.
    pub fn shown_key(&self) -> usize {
        let key = self.key.first().map(|place| self.columns[*place].name.as_str());
        self.shown().iter().position(|(name, _)| Some(*name) == key).unwrap_or(0)
    }

    pub fn key_columns(&self) -> impl Iterator<Item = &MirrorColumn> {
        self.key.iter().map(|place| &self.columns[*place])
    }

    /// The names of the key's columns, for a statement.
    pub fn key_list(&self) -> String {
        self.key_columns().map(|column| quote(&column.name)).collect::<Vec<_>>().join(", ")
    }

    /// Whether two keys of the source may be one here, as 1 and '1' are in a VARCHAR.
    pub fn keys_may_clash(&self) -> bool {
        !self.key_columns().all(|column| column.column_type.has_one_spelling())
    }

    /// The table that keeps what its rows were, if there is one.
    pub fn history(&self) -> Option<&History> {
        self.projection.as_ref()?.history.as_ref()
    }

    /// What a scan of the source's rows gives: its columns, and for a mapping the row's key.
    pub fn scanned(&self) -> Vec<(String, ColumnType)> {
        let columns = self.columns.iter();
        match &self.projection {
            None => columns.map(|column| (column.name.clone(), column.column_type)).collect(),
            Some(projection) => {
                let columns = projection.inputs.iter().cloned().zip(columns.map(|column| column.column_type));
                columns.chain([(KEY_COLUMN.to_string(), ColumnType::Json)]).collect()
            }
        }
    }

    /// The table's rows from those that a scan gives: to be put behind FROM.
    pub fn rows_of(&self, from: &str) -> String {
        self.projection.as_ref().map_or_else(|| from.to_string(), |projection| projection.rows_of(from))
    }

    /// Whether a column, by its place, is part of the key.
    pub fn in_key(&self, place: usize) -> bool {
        self.key.contains(&place)
    }

    /// A row's key for people: a JSON object of the mirror's names, from the values of the key's columns in order.
    pub fn key_text<'v>(&self, values: impl IntoIterator<Item = BorrowedValue<'v>>) -> String {
        let mut object = JsonObject::default();
        for (place, value) in self.key.iter().zip(values) {
            let name = &self.columns[*place].name;
            match (&value, super::fit(&value, ColumnType::Varchar)) {
                // Text that is no text: in the notation that the mirror has for it.
                (BorrowedValue::Text(_), Some(Fitted::Made(shown))) => object.add(name, &BorrowedValue::text(&shown)),
                _ => object.add(name, &value),
            }
        }
        object.finish()
    }

    pub fn types(&self) -> Vec<ColumnType> {
        self.columns.iter().map(|column| column.column_type).collect()
    }

    /// The names in use in the table.
    pub fn column_names(&self, reserved: &Names) -> Names {
        let mut names = reserved.clone();
        for column in &self.columns {
            names.claim(&column.name);
        }
        names
    }
}

/// The names in use in a mirror's schema.
pub fn names_of(tables: &[MirrorTable]) -> Names {
    let mut names = Names::default();
    for name in [
        STATE_TABLE,
        COLUMNS_TABLE,
        REJECTS_TABLE,
        VIEWS_TABLE,
        CONFIG_TABLE,
        EVOLUTIONS_TABLE,
        FORKS_TABLE,
        OVERLAYS_TABLE,
        TIERS_TABLE,
        BACKUP_TABLE,
        RENAMES_TABLE,
    ]
    .into_iter()
    .chain(tables.iter().map(|table| table.name.as_str()))
    {
        names.claim(name);
    }
    names
}

//! The definitions of mirrored tables, and the names of a mirror's metadata tables.

use std::sync::Arc;

use maniac_base::JsonObject;

use super::mapping::History;
use super::{ColumnType, Fitted, KEY_COLUMN, Names, Projection, TimeZone};
use crate::source::{BorrowedValue, SourceTable};
use crate::sql::{Joined, Name, Sql, ident, sql};

/// Holds the source, the applied version and the owner.
pub const STATE_TABLE: &str = "_maniac_state";
/// Holds the names and types of the mirrored columns.
pub const COLUMNS_TABLE: &str = "_maniac_columns";
/// Holds rejected values and failed expressions.
pub const REJECTS_TABLE: &str = "_maniac_rejects";
/// Holds the definitions of materialized views.
pub const VIEWS_TABLE: &str = "_maniac_views";
/// Holds the configuration.
pub const CONFIG_TABLE: &str = "_maniac_config";
/// Holds the state of evolutions.
pub const EVOLUTIONS_TABLE: &str = "_maniac_evolutions";
/// Lists the forks that a base mirror keeps for other branches.
pub const FORKS_TABLE: &str = "_maniac_forks";
/// Lists the tables that are overlays on a base mirror.
pub const OVERLAYS_TABLE: &str = "_maniac_overlays";
/// Holds, in a lake, the backup of a hot tier's definitions.
pub const BACKUP_TABLE: &str = "_maniac_backup";
/// Holds the table renames that materialized views follow.
pub const RENAMES_TABLE: &str = "_maniac_renames";
/// The tables and views that are still to be compared with the source, in native tables only.
pub const COMPARISONS_TABLE: &str = "_maniac_comparisons";
/// Holds the placement of rows in tiers.
pub const TIERS_TABLE: &str = "_maniac_tiers";
/// The table in which a set of tenants stores its pattern and its options.
pub const TENANTS_TABLE: &str = "_maniac_tenants";

/// A source column and its representation in the mirror.
#[derive(Clone, Debug, Default)]
pub struct MirrorColumn {
    /// The name in the source.
    pub source: Name,
    /// The name in the mirror.
    pub name: Name,
    /// The declared type in SQLite.
    pub declared: String,
    /// The current type in the mirror.
    pub column_type: ColumnType,
    /// The earlier types, from which the column was widened.
    pub narrower: Vec<ColumnType>,
    /// Whether a number has been read as a time since the table was loaded.
    pub has_numeric_times: bool,
}

/// Equal definitions also spell their names alike, because a mirror shows the spelling.
impl PartialEq for MirrorColumn {
    fn eq(&self, other: &MirrorColumn) -> bool {
        let MirrorColumn {
            source,
            name,
            declared,
            column_type,
            narrower,
            has_numeric_times,
        } = self;
        source.is_spelled(&other.source)
            && name.is_spelled(&other.name)
            && *declared == other.declared
            && *column_type == other.column_type
            && *narrower == other.narrower
            && *has_numeric_times == other.has_numeric_times
    }
}

impl MirrorColumn {
    /// Returns true if the column reads this value as a time although it is a number.
    pub fn is_numeric_time(&self, value: &BorrowedValue<'_>) -> bool {
        matches!(value, BorrowedValue::Integer(_) | BorrowedValue::Real(_))
            && self.column_type.is_temporal()
            && super::fit(value, self.column_type).is_some()
    }

    /// Changes the type, and records the previous one.
    pub fn widen(&mut self, column_type: ColumnType) {
        self.narrower.push(self.column_type);
        self.column_type = column_type;
    }

    /// Returns true if the values decide the type, because the declaration names none.
    pub fn is_inferred(&self) -> bool {
        self.first_type() == ColumnType::Untyped
    }

    /// Returns the type that the column had before any widening.
    pub fn first_type(&self) -> ColumnType {
        *self.narrower.first().unwrap_or(&self.column_type)
    }

    /// Returns true if the column has been widened to a text.
    pub fn has_become_text(&self) -> bool {
        self.column_type.physical() == ColumnType::Varchar && !self.narrower.is_empty()
    }

    /// Formats the earlier and current types, as in `BIGINT -> DOUBLE`.
    pub fn steps(&self) -> String {
        let steps = self
            .narrower
            .iter()
            .chain([&self.column_type])
            .map(|step| step.label());
        steps.collect::<Vec<_>>().join(ARROW)
    }

    /// Parses the output of `steps` into the earlier types and the current one. Returns `None` if a
    /// step names no type.
    pub fn parse_steps(text: &str) -> Option<(Vec<ColumnType>, ColumnType)> {
        let mut types = text
            .split(ARROW)
            .map(|step| step.parse().ok())
            .collect::<Option<Vec<_>>>()?;
        let present = types.pop()?;
        Some((types, present))
    }
}

/// The separator in `steps`.
const ARROW: &str = " -> ";

/// A source table and its representation in the mirror.
#[derive(Clone, Debug, Default)]
pub struct MirrorTable {
    /// The name in the source.
    pub source: Name,
    /// The name in the mirror.
    pub name: Name,
    /// The source columns. Without a projection, they are also the output columns.
    pub columns: Vec<MirrorColumn>,
    /// The indexes of the key columns.
    pub key: Vec<usize>,
    /// True if the key is the rowid: one integer that is never NULL.
    pub key_is_rowid: bool,
    /// The resolved mapping, if the table has one.
    pub projection: Option<Arc<Projection>>,
}

/// Equal definitions also spell their names alike, because a mirror shows the spelling.
impl PartialEq for MirrorTable {
    fn eq(&self, other: &MirrorTable) -> bool {
        let MirrorTable {
            source,
            name,
            columns,
            key,
            key_is_rowid,
            projection,
        } = self;
        source.is_spelled(&other.source)
            && name.is_spelled(&other.name)
            && *columns == other.columns
            && *key == other.key
            && *key_is_rowid == other.key_is_rowid
            && *projection == other.projection
    }
}

impl MirrorTable {
    /// Creates an unmapped table. It claims its name from `names`, and avoids `reserved` column
    /// names.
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
                ..MirrorColumn::default()
            })
            .collect();
        MirrorTable {
            source: table.name.clone(),
            name: names.claim(&table.name),
            columns,
            key: table.key.clone(),
            key_is_rowid: table.key_is_rowid,
            projection: None,
        }
    }

    /// Gives the timestamps of a new definition the type that a mirror with this zone has for them.
    #[must_use]
    pub fn in_zone(mut self, zone: TimeZone) -> MirrorTable {
        for column in &mut self.columns {
            column.column_type = zone.apply(column.column_type);
        }
        self
    }

    /// Returns the names and types of the output columns.
    pub fn output_columns(&self) -> Vec<(&Name, Sql)> {
        match &self.projection {
            None => self
                .columns
                .iter()
                .map(|column| (&column.name, sql!("{}", column.column_type)))
                .collect(),
            Some(projection) => projection
                .outputs
                .iter()
                .map(|column| (&column.name, column.data_type.clone()))
                .collect(),
        }
    }

    /// Returns the index of the first key column among the output columns.
    pub fn output_key_index(&self) -> usize {
        let key = self.key.first().map(|index| &self.columns[*index].name);
        self.output_columns()
            .iter()
            .position(|(name, _)| Some(*name) == key)
            .unwrap_or(0)
    }

    /// Returns the key columns in key order.
    pub fn key_columns(&self) -> impl Iterator<Item = &MirrorColumn> {
        self.key.iter().map(|index| &self.columns[*index])
    }

    /// Returns an unmapped table that consists of the key columns.
    pub fn key_table(&self) -> MirrorTable {
        MirrorTable {
            source: self.source.clone(),
            name: self.name.clone(),
            columns: self.key_columns().cloned().collect(),
            key: (0..self.key.len()).collect(),
            key_is_rowid: self.key_is_rowid,
            projection: None,
        }
    }

    /// Returns the key columns as a comma-separated list.
    pub fn key_list(&self) -> Sql {
        self.key_columns()
            .map(|column| ident(&column.name))
            .joined(", ")
    }

    /// Returns true if distinct source keys may be equal in the mirror, such as 1 and '1' in a
    /// VARCHAR.
    pub fn keys_may_clash(&self) -> bool {
        !self
            .key_columns()
            .all(|column| column.column_type.is_injective())
    }

    /// Returns the history table or soft-delete table, if there is one.
    pub fn history(&self) -> Option<&History> {
        self.projection.as_ref()?.history.as_ref()
    }

    /// Returns the names of the output columns for which the mapping declares an index.
    pub fn indexed_columns(&self) -> impl Iterator<Item = &str> {
        self.projection.iter().flat_map(|projection| {
            projection
                .layout
                .indexes
                .iter()
                .map(|column| projection.outputs[*column].name.as_str())
        })
    }

    /// Returns true if the mapping declares an index.
    pub fn has_indexes(&self) -> bool {
        self.indexed_columns().next().is_some()
    }

    /// Returns the columns of a source scan. For a mapped table they end with the row's key as
    /// JSON.
    pub fn scanned(&self) -> Vec<(String, ColumnType)> {
        let columns = self.columns.iter();
        match &self.projection {
            None => columns
                .map(|column| (column.name.to_string(), column.column_type))
                .collect(),
            Some(projection) => {
                let columns = projection
                    .inputs
                    .iter()
                    .map(Name::to_string)
                    .zip(columns.map(|column| column.column_type));
                columns
                    .chain([(KEY_COLUMN.to_string(), ColumnType::Json)])
                    .collect()
            }
        }
    }

    /// Returns a FROM item with the table's rows, given a source scan.
    pub fn rows_of(&self, from: &Sql) -> Sql {
        match &self.projection {
            Some(projection) => projection.rows_of(from),
            None => from.clone(),
        }
    }

    /// Returns true if the column with this index is part of the key.
    pub fn in_key(&self, index: usize) -> bool {
        self.key.contains(&index)
    }

    /// Returns true if an expression of the mapping reads the column with this index.
    pub fn is_read(&self, index: usize) -> bool {
        let name = &self.columns[index].source;
        self.projection
            .as_ref()
            .is_some_and(|projection| projection.read.contains(name))
    }

    /// Formats the values of the key columns as a JSON object.
    pub fn key_text<'v>(&self, values: impl IntoIterator<Item = BorrowedValue<'v>>) -> String {
        let mut object = JsonObject::default();
        for (index, value) in self.key.iter().zip(values) {
            let name = &self.columns[*index].name;
            match (&value, super::fit(&value, ColumnType::Varchar)) {
                // Invalid UTF-8 is written in DuckDB's notation for blobs (`\xHH`). `Fitted::Made`
                // means that the conversion had to produce such a text.
                (BorrowedValue::Text(_), Some(Fitted::Made(escaped))) => {
                    object.add(name, &BorrowedValue::text(&escaped))
                }
                _ => object.add(name, &value),
            }
        }
        object.finish()
    }

    /// Returns the types of the source columns in the mirror.
    pub fn types(&self) -> Vec<ColumnType> {
        self.columns
            .iter()
            .map(|column| column.column_type)
            .collect()
    }

    /// Returns the `reserved` names, and those of the table's columns.
    pub fn column_names(&self, reserved: &Names) -> Names {
        let mut names = reserved.clone();
        for column in &self.columns {
            names.claim(&column.name);
        }
        names
    }
}

/// Returns the names that are in use in a mirror without tables.
pub(crate) fn metadata_names() -> Names {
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
        COMPARISONS_TABLE,
    ] {
        names.claim(name);
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::SourceColumn;

    fn table(name: &str, columns: &[&str]) -> SourceTable {
        let column = |name: &&str| SourceColumn {
            name: name.into(),
            declared: String::new(),
            default: None,
        };
        SourceTable {
            name: name.into(),
            columns: columns.iter().map(column).collect(),
            key: vec![0],
            key_is_rowid: true,
            is_virtual: false,
            schema_rowid: 0,
        }
    }

    #[test]
    fn own_tables_keep_their_names() {
        let source = table(STATE_TABLE, &["id"]);

        let table = MirrorTable::of_source(&source, &mut metadata_names(), &Names::default());

        assert_eq!(table.name.as_str(), "_maniac_state_2");
    }

    #[test]
    fn names_that_differ_in_the_case_of_other_letters_are_kept() {
        let sources = [table("É", &["id", "Ä", "ä"]), table("é", &["id"])];
        let mut names = Names::default();

        let tables =
            sources.map(|source| MirrorTable::of_source(&source, &mut names, &Names::default()));

        assert_eq!(tables[0].name.as_str(), "É");
        assert_eq!(tables[1].name.as_str(), "é");
        assert_eq!(tables[0].columns[2].name.as_str(), "ä");
    }

    #[test]
    fn definitions_differ_if_the_case_of_a_name_does() {
        let mirrored = |source: &SourceTable| {
            MirrorTable::of_source(source, &mut Names::default(), &Names::default())
        };
        let original = table("t", &["id"]);

        for other in [table("T", &["id"]), table("t", &["ID"])] {
            assert_ne!(original, other);
            assert_ne!(mirrored(&original), mirrored(&other));
        }
        assert_eq!(mirrored(&original), mirrored(&original));
    }

    #[test]
    fn steps_are_read_back() {
        let mut column = MirrorColumn {
            column_type: ColumnType::BigInt,
            ..MirrorColumn::default()
        };
        assert_eq!(
            MirrorColumn::parse_steps(&column.steps()),
            Some((vec![], ColumnType::BigInt))
        );
        column.widen(ColumnType::Decimal {
            width: 20,
            scale: 1,
        });
        column.widen(ColumnType::Varchar);
        assert_eq!(column.steps(), "BIGINT -> DECIMAL(20,1) -> VARCHAR");
        assert_eq!(
            MirrorColumn::parse_steps(&column.steps()),
            Some((column.narrower, ColumnType::Varchar))
        );
        assert_eq!(MirrorColumn::parse_steps("BIGINT -> TINYINT"), None);
    }
}

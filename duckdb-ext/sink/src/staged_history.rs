//! Changes the rows of some keys in a lake's history table, without reading the others
//! (docs/design/lake-rows.md#histories).

use std::collections::BTreeMap;

use maniac_duckdb_host::Row;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, MirrorColumn, MirrorTable};
use maniac_model::source::Value;
use maniac_model::sql::{Joined, Name, Sql, ident, sql};

use crate::locator::{EXPECTED_NUMBER, HistoryScope, MAX_COMMITTED_ROWID};
use crate::rows_job::register_rows;
use crate::{Connection, KeyFilter, Locators, Target, upsert};

const STAGED: &str = "temp.main._maniac_history_staged";
/// Has the versions and times that the rows of `STAGED` have in the lake.
const ORIGINAL: &str = "temp.main._maniac_history_original";
const EXPECTED: &str = "temp.main._maniac_history_expected";
/// The column of `STAGED` with a row's rowid in the lake. It is NULL in a new row.
const ROWID: &str = "_maniac_rowid";

/// The columns of a history table, and the rows of it that a batch may change.
pub struct HistoryLayout<'h> {
    /// The history table's name in the mirror.
    pub name: &'h Name,
    /// The names and types of the columns that hold the rows of the mapped table.
    pub values: Vec<(Name, Sql)>,
    /// The names and types of the columns that record versions and times.
    pub metadata: Vec<(Name, Sql)>,
    /// The condition on alias `t` for the rows that a batch may change.
    pub may_change: Sql,
}

/// A temporary copy of some rows of a history table. The caller deletes or inserts rows in it, or
/// updates their versions and times, and then [writes it back](StagedHistory::write_back).
pub struct StagedHistory<'h> {
    connection: &'h Connection,
    layout: HistoryLayout<'h>,
}

impl<'h> StagedHistory<'h> {
    /// Returns true if statements on the history table of this table could not skip files by its
    /// key.
    pub fn suits(target: &Target, table: &MirrorTable) -> bool {
        target.is_lake() && Locators::suit(table)
    }

    /// Copies the rows with these keys that may change, from the history table of `table`. Returns
    /// `None` if the caller should change the history table directly.
    ///
    /// `former_rows` is a FROM item with the table's columns, and has the rows that the keys
    /// probably have in the history table. It only saves reading them, so it may be incomplete or
    /// wrong.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn read(
        connection: &'h Connection,
        table: &MirrorTable,
        layout: HistoryLayout<'h>,
        keys: &[&[Value]],
        former_rows: &Sql,
    ) -> Result<Option<StagedHistory<'h>>> {
        // A history table keeps the columns that its table has lost, and one of them may hide the
        // rowid.
        let mut names = layout.values.iter().map(|(name, _)| name);
        if names.any(|name| name == "rowid") {
            return Ok(None);
        }
        let Connection {
            session,
            target,
            locators,
            ..
        } = connection;
        let history = MirrorTable {
            name: layout.name.clone(),
            ..table.key_table()
        };
        let staged = StagedHistory { connection, layout };

        let definitions = staged.columns();
        let definitions = definitions.map(|(name, data_type)| sql!("{} {data_type}", ident(name)));
        session.run(&sql!(
            "CREATE OR REPLACE TEMP TABLE {STAGED} ({ROWID} BIGINT, {})",
            definitions.joined(", ")
        ))?;
        if locators.begin_search(&history) {
            staged.create_expected(table, former_rows)?;
            staged.copy_by_index(&history, keys)?;
        } else {
            upsert::of_keys(session, target, &history, keys, |rows| {
                staged.copy(rows, "t")
            })?;
        }
        // A row that one transaction has inserted and updated keeps its temporary rowid, which other
        // rows may have too (findings/ducklake-update-keeps-a-temporary-rowid.sh). It must therefore
        // be changed by its key.
        if session.count(&sql!("{STAGED} WHERE {ROWID} > {MAX_COMMITTED_ROWID}"))? > 0 {
            return Ok(None);
        }
        session.run(&sql!(
            "CREATE OR REPLACE TEMP TABLE {ORIGINAL} AS SELECT {} FROM {STAGED}",
            staged.identifying_columns()
        ))?;
        Ok(Some(staged))
    }

    /// Returns the name of the copy. It has all columns of the history table, and one more.
    pub fn name(&self) -> Sql {
        Sql::new(STAGED)
    }

    /// Replaces the history table's rows that have changed in the copy, and adds the new ones.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn write_back(&self) -> Result<()> {
        let Connection {
            session,
            target,
            locators,
            ..
        } = self.connection;
        let identifying = self.identifying_columns();
        let changed =
            sql!("SELECT {ROWID} FROM (FROM {ORIGINAL} EXCEPT SELECT {identifying} FROM {STAGED})");
        let mut rowids = Vec::new();
        let as_texts = sql!("SELECT {ROWID}::VARCHAR FROM ({changed})");
        session.for_each_row(&as_texts, &mut |row| {
            rowids.push(Row::from(row).get()?);
            Ok(())
        })?;
        locators
            .lake
            .delete_rowids(session, target, self.layout.name, rowids)?;

        let columns = self.columns().map(|(name, _)| ident(name)).joined(", ");
        session.run(&sql!(
            "INSERT INTO {} ({columns}) SELECT {columns} FROM {STAGED} \
             WHERE {ROWID} IS NULL OR {ROWID} IN ({changed}) ORDER BY rowid",
            target.table(self.layout.name)
        ))?;
        Ok(())
    }

    fn columns(&self) -> impl Iterator<Item = &(Name, Sql)> {
        self.layout.values.iter().chain(&self.layout.metadata)
    }

    /// Returns the columns that show whether a row of the copy has changed.
    fn identifying_columns(&self) -> Sql {
        let metadata = self.layout.metadata.iter().map(|(name, _)| ident(name));
        sql!("{ROWID}, {}", metadata.joined(", "))
    }

    /// Creates `EXPECTED`, with the former rows as the history table would have stored them.
    fn create_expected(&self, table: &MirrorTable, former_rows: &Sql) -> Result<()> {
        let outputs = table.output_columns();
        let mut values = Vec::new();
        for (name, data_type) in &self.layout.values {
            let mut names = outputs.iter().map(|(output, _)| output);
            let value = if names.any(|output| *output == name) {
                ident(name)
            } else {
                Sql::new("NULL")
            };
            values.push(sql!("TRY_CAST({value} AS {data_type}) AS {}", ident(name)));
        }
        self.connection.session.run(&sql!(
            "CREATE OR REPLACE TEMP TABLE {EXPECTED} AS \
             SELECT row_number() OVER () AS {EXPECTED_NUMBER}, {} FROM {former_rows}",
            values.iter().joined(", ")
        ))?;
        Ok(())
    }

    /// Copies the rows that the index finds. Of a row whose values it confirms, only the versions
    /// and times are read from the lake.
    fn copy_by_index(&self, history: &MirrorTable, keys: &[&[Value]]) -> Result<()> {
        let Connection {
            session,
            target,
            locators,
            ..
        } = self.connection;
        let scope = HistoryScope {
            may_change: self.layout.may_change.clone(),
            values: self.layout.values.clone(),
        };
        let expected = Sql::new(EXPECTED);
        let found = locators
            .lake
            .find_in_history(session, target, history, &scope, keys, &expected)?;
        let name = target.table(self.layout.name);
        let rowid = Sql::new("t.rowid");

        // A row of another key that has the same hash is copied too, and simply stays unchanged.
        if let Some(filter) = KeyFilter::of_numbers(session, found.unconfirmed) {
            let rows = sql!("{name} AS t WHERE {}", filter.recurring(&rowid));
            self.copy(&rows, "t")?;
        }
        let rowids = found.confirmed.keys().copied().collect();
        if let Some(filter) = KeyFilter::of_numbers(session, rowids) {
            let (_handle, pairs) = register_rows(session, pair_table(), pairs(&found.confirmed))?;
            let rows = sql!(
                "{name} AS t JOIN {pairs} AS p ON t.rowid = p.{ROWID} \
                 JOIN {EXPECTED} AS e ON e.{EXPECTED_NUMBER} = p.{EXPECTED_NUMBER} WHERE {}",
                filter.recurring(&rowid)
            );
            self.copy(&rows, "e")?;
        }
        Ok(())
    }

    /// Copies those rows of alias `t` that may change, with the values of the alias `values_of`.
    /// `rows` is the text after FROM, and ends with a condition.
    fn copy(&self, rows: &Sql, values_of: &'static str) -> Result<()> {
        let HistoryLayout {
            values,
            metadata,
            may_change,
            ..
        } = &self.layout;
        let values = values
            .iter()
            .map(|(name, _)| sql!("{values_of}.{}", ident(name)));
        let metadata = metadata.iter().map(|(name, _)| sql!("t.{}", ident(name)));
        self.connection.session.run_on_files(&sql!(
            "INSERT INTO {STAGED} SELECT t.rowid, {} FROM {rows} AND {may_change}",
            values.chain(metadata).joined(", ")
        ))?;
        Ok(())
    }
}

/// Returns the definition of a relation that pairs rowids with the numbers of expected rows.
fn pair_table() -> MirrorTable {
    let column = |name: &str| MirrorColumn {
        name: name.into(),
        column_type: ColumnType::BigInt,
        ..MirrorColumn::default()
    };
    MirrorTable {
        columns: vec![column(ROWID), column(EXPECTED_NUMBER)],
        ..MirrorTable::default()
    }
}

fn pairs(confirmed: &BTreeMap<i64, i64>) -> Vec<Vec<Value>> {
    confirmed
        .iter()
        .map(|(rowid, number)| vec![Value::Integer(*rowid), Value::Integer(*number)])
        .collect()
}

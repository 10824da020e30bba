//! Finds the row that a table cannot take, and words the error with which that table stops.

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, MirrorTable, OnMismatch, class, fit, show};
use maniac_model::source::{BorrowedValue, Source, Value};
use maniac_sink::netting::NetTable;
use maniac_sink::{Target, placeholders};

const FIX_VALUE: &str = "Correct the row in SQLite, which restarts the table, or set the option \
                         on_mismatch to 'null' or 'widen'";
const FIX_TIME: &str = "Correct the row in SQLite, which restarts the table, change the mapping, or \
                        set the option on_mismatch to 'null'";
const FIX_EXPRESSION: &str = "Correct the row in SQLite, which restarts the table, use TRY_CAST or \
                              TRY in the mapping, or set the option on_mismatch to 'null'";
const FIX_PLACEHOLDER: &str = "Run the mirror in DuckDB 2.0, change the text in SQLite, or exclude \
                               the column";

/// A value of a source table, with its place.
pub(crate) struct FoundValue {
    key: String,
    column: usize,
    value: Value,
}

impl FoundValue {
    fn into_error(self, table: &MirrorTable, problem: &str, remedy: &'static str) -> Error {
        let value = if table.conceals(self.column) {
            format!("a concealed {}", class(&self.value))
        } else {
            show(&self.value)
        };
        Error::Row {
            table: table.source.to_string(),
            key: self.key,
            problem: format!("column {} {problem}", table.columns[self.column].source),
            value: Some(value),
            remedy,
        }
    }
}

/// A source table at a version.
#[derive(Clone, Copy)]
pub(crate) struct SourceRows<'r> {
    pub source: &'r dyn Source,
    pub at: Version,
    pub table: &'r MirrorTable,
}

impl SourceRows<'_> {
    /// Returns the first value in these columns that is wanted.
    fn find(
        self,
        columns: &[usize],
        is_wanted: impl Fn(&BorrowedValue<'_>) -> bool,
    ) -> Result<Option<FoundValue>> {
        let table = self.table;
        let read = [columns, &table.key].concat();
        let mut reader = self.source.scan(self.at, &table.source)?.reader(&read);
        let mut found = None;
        reader.read_while(&mut |rows| {
            for (position, column) in columns.iter().enumerate() {
                let is_wanted_row = |row: &usize| is_wanted(&rows.value(*row, position));
                if let Some(row) = (0..rows.len()).find(is_wanted_row) {
                    let key = (columns.len()..read.len()).map(|part| rows.value(row, part));
                    found.get_or_insert(FoundValue {
                        key: table.key_text(key),
                        column: *column,
                        value: rows.value(row, position).into_owned(),
                    });
                }
            }
            found.is_none()
        })?;
        Ok(found)
    }

    /// Returns the first value that a column of this type can neither hold nor reject.
    fn find_misfit(self, index: usize, column_type: ColumnType) -> Result<Option<FoundValue>> {
        self.find(&[index], |value| {
            fit(value, column_type).is_none() && !OnMismatch::Stop.rejects(self.table, index, value)
        })
    }

    /// Fails if a column of numbers, whose values only a text can hold, has any number.
    pub(crate) fn check_has_no_number(self, index: usize) -> Result<()> {
        if self.find(&[index], is_number)?.is_none() {
            return Ok(());
        }
        let is_stray = |value: &BorrowedValue<'_>| {
            let is_rejected = OnMismatch::Stop.rejects(self.table, index, value);
            !is_number(value) && *value != BorrowedValue::Null && !is_rejected
        };
        if let Some(stray) = self.find(&[index], is_stray)? {
            let problem = "holds numbers, and this value is no number";
            return Err(stray.into_error(self.table, problem, FIX_VALUE));
        }
        match self.find_misfit(index, self.table.columns[index].first_type())? {
            Some(number) => {
                let problem = "has numbers that no one type can hold";
                Err(number.into_error(self.table, problem, FIX_VALUE))
            }
            None => Ok(()),
        }
    }

    /// Names the row behind the `error` of a mapping that no longer fits, because a column has been
    /// widened to a text.
    pub(crate) fn blame_widened(self, columns: &[usize], error: Error) -> Result<Error> {
        let Error::Mapping { key, message, .. } = &error else {
            return Ok(error);
        };
        for index in columns {
            let column = &self.table.columns[*index];
            if column.has_become_text()
                && !column.is_inferred()
                && let Some(misfit) = self.find_misfit(*index, column.first_type())?
            {
                let wanted = column.first_type();
                let problem = format!("has a value that is no {wanted}, so {key} fails: {message}");
                return Ok(misfit.into_error(self.table, &problem, FIX_TIME));
            }
        }
        Ok(error)
    }

    /// Fails if the target would corrupt the statistics of one of the table's texts.
    pub(crate) fn check_placeholders(self, target: &Target) -> Result<()> {
        let columns = corruptible_columns(target, self.table);
        if columns.is_empty() {
            return Ok(());
        }
        match self.find(&columns, placeholders::has_placeholder)? {
            Some(text) => Err(placeholder_error(self.table, text)),
            None => Ok(()),
        }
    }
}

/// Like [`SourceRows::check_placeholders`], for the rows of a batch.
pub(crate) fn check_placeholders(
    target: &Target,
    table: &MirrorTable,
    changes: &NetTable,
) -> Result<()> {
    for column in corruptible_columns(target, table) {
        for (key, net) in &changes.changes {
            if let Some(value) = net.value(column)
                && placeholders::has_placeholder(value)
            {
                let text = FoundValue {
                    key: table.key_text(key.iter().cloned()),
                    column,
                    value: value.clone(),
                };
                return Err(placeholder_error(table, text));
            }
        }
    }
    Ok(())
}

/// Returns the text columns that reach a target which replaces placeholders.
fn corruptible_columns(target: &Target, table: &MirrorTable) -> Vec<usize> {
    if !placeholders::are_replaced_in(target) {
        return Vec::new();
    }
    let is_shown_text = |index: &usize| {
        let physical = table.columns[*index].column_type.physical();
        matches!(physical, ColumnType::Varchar | ColumnType::Json) && !table.conceals(*index)
    };
    (0..table.columns.len()).filter(is_shown_text).collect()
}

fn placeholder_error(table: &MirrorTable, text: FoundValue) -> Error {
    let problem = "has a placeholder of DuckLake 1.5, for which queries would miss rows";
    text.into_error(table, problem, FIX_PLACEHOLDER)
}

/// Returns the error for an expression that fails on a row. `setting` is the column or the filter.
pub(crate) fn expression_error(table: &MirrorTable, key: String, setting: &str) -> Error {
    Error::Row {
        table: table.source.to_string(),
        key,
        problem: format!("the mapping's {setting} fails on it"),
        value: None,
        remedy: FIX_EXPRESSION,
    }
}

fn is_number(value: &BorrowedValue<'_>) -> bool {
    matches!(value, BorrowedValue::Integer(_) | BorrowedValue::Real(_))
}

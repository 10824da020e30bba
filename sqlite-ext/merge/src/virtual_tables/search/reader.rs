//! Reads rows and their documents from one version of a database. Documents come from shadow
//! tables, so the connection does not need the index's tokenizer.

use std::collections::HashMap;

use maniac_base::Value;
use maniac_history::sql_literal;
use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::{quote_identifier, tokens};
use maniac_sqlite_host::{Connection, base_value, is_refusal, row_values, sql_value};
use rusqlite::{OptionalExtension, Result, Statement, params_from_iter};

use super::index::{Document, SearchIndex, Storage};

/// A value, or `None` if this version or connection cannot compute it.
pub(crate) type Term = Option<Value<'static>>;

/// A row of the indexed table.
pub(crate) struct Row {
    pub key: Value<'static>,
    pub identity: Vec<Value<'static>>,
    /// The result of the link's condition.
    pub is_indexed: Option<bool>,
    /// The results of the link's formulas.
    pub computed: Vec<Term>,
    /// The values of the merged table's columns.
    pub columns: Vec<Term>,
}

pub(crate) fn shadow_table(index: &str, suffix: &str) -> Sql {
    sql!("main.{}", quote_identifier(&format!("{index}_{suffix}")))
}

/// Returns `None` if the statement names something that the connection lacks.
pub(crate) fn prepare_if_valid<'c>(db: &'c Connection, sql: &Sql) -> Result<Option<Statement<'c>>> {
    match db.prepare(sql) {
        Ok(statement) => Ok(Some(statement)),
        Err(error) if is_refusal(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the form in which keys are compared. An index has no affinity, so 5 may be '5' or 5.0.
fn spelling(key: &Value<'_>) -> String {
    match key {
        Value::Real(number) => number.to_string(),
        key => key
            .as_str()
            .map_or_else(|| sql_literal(key).into(), str::to_owned),
    }
}

/// Returns the functions and modules that a trigger may be forbidden to use. Its expressions run
/// here as ordinary queries, which SQLite does not restrict.
fn restricted_names(db: &Connection) -> Result<Vec<Name>> {
    let direct_only = rusqlite::ffi::SQLITE_DIRECTONLY;
    let innocuous = rusqlite::ffi::SQLITE_INNOCUOUS;
    let mut names = db.prepare(&sql!(
        "SELECT name FROM pragma_function_list, pragma_trusted_schema \
         WHERE flags & {direct_only} OR NOT (trusted_schema OR flags & {innocuous}) \
         UNION ALL SELECT name FROM pragma_module_list WHERE name NOT LIKE 'json%'"
    ))?;
    names
        .query_map([], |row| row.get::<_, String>(0).map(Name::from))?
        .collect()
}

/// Reads the rows and documents of one [`SearchIndex`] through one connection.
pub(crate) struct Reader<'c> {
    db: &'c Connection,
    index: &'c SearchIndex,
    /// Whether the condition, each formula and each column can be computed.
    is_known: Vec<bool>,
    by_key: Statement<'c>,
    by_identity: Statement<'c>,
    /// Selects the rowid and the `key` of all documents of the table.
    pub documents_sql: Sql,
    document: Statement<'c>,
    /// The rowids of the documents that [`Reader::locate`] has found, by their keys.
    located: HashMap<String, Vec<i64>>,
}

impl<'c> Reader<'c> {
    /// Fails if `table` lacks the key, or the connection lacks its collation.
    pub(crate) fn new(
        db: &'c Connection,
        table: &str,
        index: &'c SearchIndex,
    ) -> Result<Reader<'c>> {
        let link = &index.link;
        let from = sql!("FROM main.{} AS new", quote_identifier(table));
        let field = |name: &Name| sql!("new.{}", quote_identifier(name));

        // Select the key, the identity, and each term that this connection may and can compute.
        let restricted = restricted_names(db)?;
        // Refuse an expression with a restricted name, unless that is a column after `new.`.
        let is_allowed = |sql: &Sql| {
            tokens(sql).unwrap_or_default().windows(3).all(|three| {
                (three[0].is("new") && three[1].is_sign("."))
                    || !restricted.contains(&three[2].name())
            })
        };
        let condition = link.condition.clone().unwrap_or(Sql::new("1"));
        // A formula may fail for a row that is not indexed, so the condition guards it.
        let formulas = link
            .formulas
            .iter()
            .map(|formula| Some(sql!("CASE WHEN {condition} THEN {} END", formula.as_ref()?)));
        let terms = [Some(sql!("CASE WHEN {condition} THEN 1 END"))]
            .into_iter()
            .chain(formulas);
        let mut selected =
            Vec::from_iter([&link.key].into_iter().chain(&index.identity).map(field));
        let mut is_known = Vec::new();
        for term in terms.chain(index.row_columns.iter().map(|name| Some(field(name)))) {
            if let Some(term) = term
                && is_allowed(&term)
                && prepare_if_valid(db, &sql!("SELECT {term} {from}"))?.is_some()
            {
                is_known.push(true);
                selected.push(term);
            } else {
                is_known.push(false);
            }
        }
        let select_by = |names: &[Name]| {
            let tests = names
                .iter()
                .map(|name| sql!("{} = ?", field(name)))
                .joined(" AND ");
            db.prepare(&sql!(
                "SELECT {} {from} WHERE {tests}",
                selected.iter().joined(", ")
            ))
        };

        // The shadow table's first column is the rowid, and the index's columns follow.
        let shadow = shadow_table(&index.name, index.storage.shadow());
        let document = db.prepare(&sql!("SELECT * FROM {shadow} WHERE rowid = ?"))?;
        let stored = |column: Option<usize>| {
            document
                .column_name(column.map_or(0, |n| n + 1))
                .map(quote_identifier)
        };
        let mut documents_sql = sql!(
            "SELECT rowid, {} AS key FROM {shadow}",
            stored(link.column)?
        );
        if let Some((column, kind)) = &link.kind {
            documents_sql.push(sql!(" WHERE {} = {kind}", stored(Some(*column))?));
        }

        let by_key = select_by(std::slice::from_ref(&link.key))?;
        let by_identity = select_by(&index.identity)?;
        Ok(Reader {
            db,
            index,
            is_known,
            by_key,
            by_identity,
            documents_sql,
            document,
            located: HashMap::new(),
        })
    }

    /// Returns true if the connection can evaluate all formulas.
    pub(crate) fn knows_formulas(&self) -> bool {
        // The first entry is that of the condition, and the formulas follow.
        !self.is_known[..=self.index.columns.len()].contains(&false)
    }

    /// Returns the row with a key, if this version has it.
    pub(crate) fn row(&mut self, key: &Value<'_>) -> Result<Option<Row>> {
        Ok(self
            .by_key
            .query_row([sql_value(key)], |row| Ok(row_values(row)))
            .optional()?
            .map(|values| self.decode(values)))
    }

    /// Returns this version of a row that was read from another.
    pub(crate) fn same_row(&mut self, row: &Row) -> Result<Option<Row>> {
        let identity = params_from_iter(row.identity.iter().map(sql_value));
        Ok(self
            .by_identity
            .query_row(identity, |row| Ok(row_values(row)))
            .optional()?
            .map(|values| self.decode(values)))
    }

    /// Splits the result of `by_key` or `by_identity` into its parts.
    fn decode(&self, values: Vec<Value<'static>>) -> Row {
        let mut values = values.into_iter();
        let key = values.next().unwrap_or_default();
        let identity = values.by_ref().take(self.index.identity.len()).collect();
        let mut terms = self
            .is_known
            .iter()
            .map(|is_known| if *is_known { values.next() } else { None });
        let is_indexed = terms.next().flatten().map(|result| !result.is_null());
        let computed = terms.by_ref().take(self.index.columns.len()).collect();
        Row {
            key,
            identity,
            is_indexed,
            computed,
            columns: terms.collect(),
        }
    }

    /// Returns the key in the document with this rowid, if that exists.
    pub(crate) fn key_of(&mut self, rowid: i64) -> Result<Option<Value<'static>>> {
        // The shadow table's first column is the rowid, and the index's columns follow.
        let field = self.index.link.column.map_or(0, |column| column + 1);
        self.document
            .query_row([rowid], |row| {
                Ok(base_value(row.get_ref(field)?).into_owned())
            })
            .optional()
    }

    /// Finds the documents of some keys in one scan, because FTS has no index on a column's values.
    pub(crate) fn locate(&mut self, keys: impl Iterator<Item = Value<'static>>) -> Result<()> {
        self.located = keys.map(|key| (spelling(&key), Vec::new())).collect();
        let mut scan = self.db.prepare(&self.documents_sql)?;
        let mut rows = scan.raw_query();
        while let Some(row) = rows.next()? {
            if let Some(rowids) = self
                .located
                .get_mut(&spelling(&base_value(row.get_ref(1)?)))
            {
                rowids.push(row.get(0)?);
            }
        }
        Ok(())
    }

    /// Returns the rowids and the documents of a key, whose row is `row`. A key in a column must
    /// have been located. A document whose values are unknown is empty.
    pub(crate) fn documents(
        &mut self,
        key: &Value<'_>,
        row: Option<&Row>,
    ) -> Result<(Vec<i64>, Vec<Document>)> {
        let rowids = match self.index.link.column {
            Some(_) => self
                .located
                .get(&spelling(key))
                .cloned()
                .unwrap_or_default(),
            None => Vec::from_iter(key.as_integer()),
        };
        let mut documents = Vec::new();
        for rowid in rowids {
            let Some(mut stored) = self
                .document
                .query_row([rowid], |row| Ok(row_values(row)))
                .optional()?
            else {
                continue;
            };
            let document = match (self.index.storage, row) {
                // Leave out the first value, the rowid.
                (Storage::Own, _) => stored.split_off(1),
                // The index does not store its values, so compute them from the row.
                (_, Some(row)) if row.is_indexed == Some(true) => {
                    row.computed.iter().flatten().cloned().collect()
                }
                _ => Document::new(),
            };
            documents.push((rowid, document));
        }
        Ok(documents.into_iter().unzip())
    }
}

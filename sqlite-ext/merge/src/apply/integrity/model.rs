//! Reads the constraints of the merged tables.
//!
//! The resolution of a merge's constraint violations works on this model. The rules are the merge
//! rules that the user has declared: 'references' adds a foreign key, and 'identified by' says that
//! rows with equal values in a unique key are one row.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_sql::{Name, Sql, sql};
use maniac_sqlite_format::{Generated, Schema, Table, TableKind, Token, quote_identifier, tokens};
use maniac_sqlite_host::{Connection, ForeignKey, ReferentialAction};

use crate::error::Result;
use crate::expressions::{IndexExpressions, parenthesized};
use crate::planner::rowid_name;
use crate::rules::Rules;

/// Lists the terms of a table's unique indexes, beginning with the primary key. A row has the
/// index's SQL if that must be parsed, and the term's position, column name and collation.
const UNIQUE_TERMS: &str = "SELECT (SELECT sql FROM main.sqlite_schema WHERE type = 'index' AND name = i.name \
     AND (i.partial OR x.name ISNULL)), x.seqno, x.name, x.coll \
     FROM main.pragma_index_list(?1, 'main') i, main.pragma_index_xinfo(i.name, 'main') x \
     WHERE i.\"unique\" AND x.key ORDER BY i.origin != 'pk', i.name, x.seqno";

/// The ordinary tables and the foreign keys between them.
pub(crate) struct Model {
    relations: BTreeMap<Name, Relation>,
    pub references: Vec<Reference>,
}

/// A table with its constraints.
pub(crate) struct Relation {
    pub table: Arc<Table>,
    /// The name of the rowid, if the table has one that is not a column.
    pub rowid: Option<&'static str>,
    /// The unique keys, beginning with the primary key.
    pub unique_keys: Vec<UniqueKey>,
    /// The columns of each constraint, and those that each generated column depends on.
    pub constrained: Vec<Vec<usize>>,
}

#[derive(Default)]
pub(crate) struct UniqueKey {
    /// The SQL of each indexed column or expression, with its collation.
    pub terms: Vec<Sql>,
    /// The condition of a partial index.
    pub filter: Option<Sql>,
    /// The columns in the terms.
    pub columns: Vec<usize>,
    /// True for the primary key, and if a rule says that rows with equal values are one row.
    pub identifies: bool,
}

/// A foreign key.
pub(crate) struct Reference {
    /// The index in [`Model::references`].
    pub id: usize,
    pub child: Name,
    pub parent: Name,
    /// The referring columns.
    pub from: Vec<usize>,
    /// The referenced columns.
    pub to: Vec<usize>,
    pub on_delete: ReferentialAction,
    pub on_update: ReferentialAction,
    /// True if only a merge rule declares the key, so that the application may violate it.
    pub is_rule: bool,
}

impl Model {
    /// Reads the constraints of `main`. Leaves out the foreign keys whose parent table or parent
    /// columns do not exist.
    pub(crate) fn read(db: &Connection, schema: &Schema, rules: &Rules) -> Result<Model> {
        let mut model = Model {
            relations: BTreeMap::new(),
            references: Vec::new(),
        };
        let mut terms = db.prepare(UNIQUE_TERMS)?;
        for table in schema
            .tables
            .iter()
            .filter(|table| table.kind == TableKind::Ordinary)
        {
            model.relations.insert(
                table.name.clone(),
                Relation::read(table, rules, &mut terms)?,
            );
        }

        // The flag tells the schema's own foreign keys (false) from those of rules (true).
        let declared = ForeignKey::all(db, "main")?
            .into_iter()
            .map(|key| (key, false));
        for (key, is_rule) in declared.chain(rules.references(schema).map(|key| (key, true))) {
            let Some(reference) = model.reference(&key, is_rule) else {
                tracing::warn!(
                    table = key.child.as_str(),
                    parent = key.parent.as_str(),
                    "cannot check an invalid foreign key"
                );
                continue;
            };
            for (table, columns) in [(&key.child, &reference.from), (&key.parent, &reference.to)] {
                if let Some(relation) = model.relations.get_mut(table) {
                    relation.constrained.push(columns.clone());
                }
            }
            model.references.push(reference);
        }
        Ok(model)
    }

    /// Resolves the names of a foreign key, or returns `None` if a table or a column is missing.
    fn reference(&self, key: &ForeignKey, is_rule: bool) -> Option<Reference> {
        let child = &self.relation(&key.child)?.table;
        let parent = &self.relation(&key.parent)?.table;
        let pairs = key
            .columns
            .iter()
            .map(|(from, to)| child.position(from).zip(parent.position(to.as_ref()?)));
        let (from, to) = pairs.collect::<Option<_>>()?;
        let id = self.references.len();
        let child = child.name.clone();
        let parent = parent.name.clone();
        Some(Reference {
            id,
            child,
            parent,
            from,
            to,
            on_delete: key.on_delete,
            on_update: key.on_update,
            is_rule,
        })
    }

    pub(crate) fn relation(&self, name: &str) -> Option<&Relation> {
        self.relations.get(&Name::from(name))
    }

    /// Returns the child table and the parent table of a foreign key.
    pub(crate) fn ends(&self, key: &Reference) -> [&Relation; 2] {
        [&key.child, &key.parent].map(|name| &self.relations[name])
    }

    /// Returns the foreign keys that a table declares.
    pub(crate) fn keys_from(&self, child: &Relation) -> impl Iterator<Item = &Reference> {
        self.references
            .iter()
            .filter(|key| key.child == child.table.name)
    }

    /// Returns the foreign keys that refer to a table.
    pub(crate) fn keys_to(&self, parent: &Relation) -> impl Iterator<Item = &Reference> {
        self.references
            .iter()
            .filter(|key| key.parent == parent.table.name)
    }
}

impl Relation {
    /// Reads the constraints of one table. `terms` is the query [`UNIQUE_TERMS`].
    fn read(
        table: &Arc<Table>,
        rules: &Rules,
        terms: &mut rusqlite::Statement<'_>,
    ) -> Result<Relation> {
        let mut unique_keys = Self::read_unique_keys(table, terms)?;

        // Each CHECK constraint and each generated column ties the columns of its expression.
        let columns = |tokens: &[Token<'_>]| {
            Vec::from_iter(
                tokens
                    .iter()
                    .filter_map(|token| table.position(&token.unquoted())),
            )
        };
        let definition = tokens(&table.sql).unwrap_or_default();
        let expressions = (0..definition.len()).filter(|&n| definition[n].is_any(&["check", "as"]));
        let mut constrained =
            Vec::from_iter(expressions.map(|n| columns(parenthesized(&definition[n + 1..]))));

        // So does each unique key, together with the condition of a partial index.
        let identity = Vec::from_iter(
            rules
                .identity(&table.name)
                .into_iter()
                .flatten()
                .filter_map(|name| table.position(name)),
        );
        for (n, key) in unique_keys.iter_mut().enumerate() {
            let named_columns = |sql: &Sql| columns(&tokens(sql).unwrap_or_default());
            key.columns = key.terms.iter().flat_map(named_columns).collect();
            // If the table has a primary key, it is the first of the unique keys.
            key.identifies = (n == 0 && !table.key.is_empty())
                || key.columns.iter().all(|n| identity.contains(n));
            constrained.push(
                key.filter
                    .iter()
                    .flat_map(named_columns)
                    .chain(key.columns.clone())
                    .collect(),
            );
        }

        let has_hidden_rowid = !table.without_rowid && table.rowid_alias.is_none();
        let rowid = if has_hidden_rowid {
            // This is `None` if columns hide all three names of the rowid.
            rowid_name([&**table])
        } else {
            None
        };
        Ok(Relation {
            table: table.clone(),
            rowid,
            unique_keys,
            constrained,
        })
    }

    /// Reads the terms and filters of the unique keys. `terms` is the query [`UNIQUE_TERMS`].
    fn read_unique_keys(
        table: &Table,
        terms: &mut rusqlite::Statement<'_>,
    ) -> Result<Vec<UniqueKey>> {
        let mut unique_keys = Vec::new();
        // An INTEGER PRIMARY KEY has no index, so the query does not list it.
        if let Some(alias) = table.rowid_alias {
            unique_keys.push(UniqueKey {
                terms: vec![quote_identifier(&table.columns[alias].name)],
                ..UniqueKey::default()
            });
        }
        for term in terms.query_map([table.name.as_str()], |row| row.try_into())? {
            let (sql, position, name, collation): (Option<String>, u16, Option<String>, String) =
                term?;
            let parsed = match &sql {
                Some(sql) => IndexExpressions::parse(sql)?,
                None => IndexExpressions::default(),
            };
            if position == 0 {
                unique_keys.push(UniqueKey {
                    filter: parsed.filter,
                    ..UniqueKey::default()
                });
            }
            // A term without a column name is an expression, which only the index's SQL has.
            let expression = match name {
                Some(name) => quote_identifier(&name),
                None => parsed
                    .terms
                    .into_iter()
                    .nth(position.into())
                    .unwrap_or_default(),
            };
            let key = unique_keys
                .last_mut()
                .expect("a key begins with its first term");
            key.terms.push(sql!(
                "({expression}) COLLATE {}",
                quote_identifier(&collation)
            ));
        }
        Ok(unique_keys)
    }

    /// Returns the table's name for SQL.
    pub(crate) fn quoted(&self) -> Sql {
        sql!("main.{}", quote_identifier(&self.table.name))
    }

    /// Returns a column's name for SQL.
    pub(crate) fn column(&self, n: usize) -> Sql {
        quote_identifier(&self.table.columns[n].name)
    }

    pub(crate) fn is_generated(&self, n: usize) -> bool {
        self.table.columns[n].generated != Generated::No
    }

    /// Returns the columns that are not generated.
    pub(crate) fn writable(&self) -> impl Iterator<Item = usize> {
        (0..self.table.columns.len()).filter(|&n| !self.is_generated(n))
    }

    /// Divides columns into groups, so that no constraint has columns of two groups.
    pub(crate) fn independent_groups(&self, columns: Vec<usize>) -> Vec<Vec<usize>> {
        let mut groups = Vec::from_iter(columns.into_iter().map(|n| vec![n]));
        for constraint in &self.constrained {
            let joined =
                groups.extract_if(.., |group| group.iter().any(|n| constraint.contains(n)));
            let joined = Vec::from_iter(joined.flatten());
            if !joined.is_empty() {
                groups.push(joined);
            }
        }
        groups
    }
}

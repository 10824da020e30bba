//! Maintains a mirror's plain DuckDB views: translations of the source's views, and aliases that
//! expose mapped tables in other schemas. A comment distinguishes each of them from a user's view.
//!
//! Each view is created in its own transaction, so a failure is reported but never stops a batch.
//!
//! A view that cannot be translated gets a [`placeholder`], which fails with the reason when it is
//! read. A translation can depend on the [`profiles`] of columns.

pub(crate) mod profiles;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maniac_base::{Version, checksum};
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Mapping, MirrorTable, Selection, TimeZone};
use maniac_model::source::Commit;
use maniac_model::sql::{Joined, Name, Sql, ident, literal, sql};
use maniac_sink::reuse::ColumnDefinition;
use maniac_sink::{Connection, Operation, Sink, Target, repeat_aborted, state};
use maniac_sqlite_format::Table;
use maniac_translate::{Outcome, PLACEHOLDER_COLUMN, Untranslatable, placeholder};

use crate::convert::rejects::Rejects;
use crate::source_views::profiles::{ViewInputs, ViewProfiles};
use crate::state::MirrorState;

/// The prefix of a translated view's comment.
const COMMENT_PREFIX: &str = "view of the source: ";
/// The prefix of an alias's comment, before the name of its mirror.
const ALIAS_COMMENT_PREFIX: &str = "table of the mirror ";

/// The status of a source view, or of an alias that could not be created. A *source view* is a view
/// of the SQLite database, which the mirror translates to DuckDB's dialect.
#[derive(Clone, Debug, PartialEq)]
pub struct SourceView {
    /// The view's name. That of an alias includes its schema.
    pub name: Name,
    /// The view's definition.
    pub sql: String,
    /// The reason why the view is not available in the mirror.
    pub reason: Option<String>,
}

#[derive(Default)]
pub(crate) struct SourceViews {
    /// The comment of each translated view, by its name.
    created: BTreeMap<Name, String>,
    /// The lower-case schema and the name of each alias.
    aliases: BTreeSet<(String, String)>,
    statuses: Vec<SourceView>,
    profiles: ViewProfiles,
    is_stale: bool,
}

impl SourceViews {
    /// Finds the views that an earlier applier has created. The query reads all attached databases.
    pub(crate) fn find(session: &Session, target: &Target) -> Result<SourceViews> {
        // The query visits every table, so it is written to be shared by all tenants.
        let rows = session.catalog_query(&sql!(
            "SELECT schema_name, view_name, comment FROM duckdb_views() WHERE lower(database_name) = lower({}) \
             AND (starts_with(comment, '{COMMENT_PREFIX}') OR starts_with(comment, '{ALIAS_COMMENT_PREFIX}'))",
            literal(&target.catalog)
        ))?;
        let mut views = SourceViews::default();
        for row in rows.iter() {
            let mut row = Row::from(row.clone());
            let schema: Name = row.get()?;
            let name: Name = row.get()?;
            let comment: String = row.get()?;
            if comment.strip_prefix(ALIAS_COMMENT_PREFIX) == Some(target.schema.as_str()) {
                views.aliases.insert((schema.folded(), name.into()));
            } else if let Some(sql) = comment.strip_prefix(COMMENT_PREFIX)
                && schema == target.schema
            {
                views.created.insert(name, sql.to_owned());
            }
        }
        Ok(views)
    }

    /// Returns the statements that drop all translated views and aliases.
    pub(crate) fn drop_statements(&self, target: &Target) -> Vec<Sql> {
        let mut statements = Vec::new();
        for name in self.created.keys() {
            statements.push(drop_statement(target, name));
        }
        for (schema, name) in &self.aliases {
            statements.push(drop_statement(&target.with_schema(schema), name));
        }
        statements
    }

    pub(crate) fn list(&self) -> Vec<SourceView> {
        self.statuses.clone()
    }

    /// Records a schema change, after which other views may be translatable.
    pub(crate) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// Reads the values of applied commits. Returns true if they change how views are translated.
    pub(crate) fn observe(&mut self, commits: &[Commit]) -> bool {
        let mut has_changed = false;
        for commit in commits {
            has_changed |= self.profiles.apply(commit);
        }
        self.is_stale |= has_changed;
        has_changed
    }

    /// Gives up the placeholders that a user has replaced with a translation of their own.
    fn release_replaced(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
    ) {
        let binds = |column: &'static str, name: &str| {
            session
                .bind(&sql!("SELECT {column} FROM {}", target.table(name)))
                .is_ok()
        };
        for SourceView { name, .. } in self.statuses.iter().filter(|view| view.reason.is_some()) {
            // A view that can be read but lacks the placeholder's column is no longer ours.
            if self.created.contains_key(name)
                && !binds(PLACEHOLDER_COLUMN, name)
                && binds("1", name)
            {
                self.created.remove(name);
            }
        }
    }

    /// Drops the placeholder of a view that has no translation, so that its name can be reused.
    pub(crate) fn drop_placeholder(&mut self, sink: &mut Sink, state: &MirrorState, name: &str) {
        self.release_replaced(sink.connection());
        let is_untranslated = self
            .statuses
            .iter()
            .any(|view| view.name == name && view.reason.is_some());
        if is_untranslated {
            self.drop_view(sink, state, &name.into());
        }
    }

    /// Drops the view, if any, that has the name of a table which the transaction will create.
    pub(crate) fn drop_conflicting_view(
        &self,
        Connection {
            session, target, ..
        }: &Connection,
        table: &Name,
    ) -> Result<()> {
        if let Some((name, _)) = self.created.get_key_value(table) {
            session.run(&drop_statement(target, name))?;
        }
        Ok(())
    }

    /// Drops all translated views in the current transaction.
    pub(crate) fn clear(
        &mut self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<()> {
        self.release_replaced(connection);
        self.profiles = ViewProfiles::default();
        for name in std::mem::take(&mut self.created).into_keys() {
            session.run(&drop_statement(target, &name))?;
        }
        Ok(())
    }

    /// Fails if the alias that a mapping asks for would take the name of another table or view.
    pub(crate) fn check_alias(
        &self,
        connection: &Connection,
        source: &str,
        mapping: &Mapping,
    ) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        let name = mapping.target.as_deref().unwrap_or(source);
        let Some(alias) = alias_of(target, mapping, name) else {
            return Ok(());
        };
        if self.aliases.contains(&alias) {
            return Ok(());
        }

        let (schema, _) = alias;
        let existing = target.with_schema(&schema).table(name);
        // The statement binds only if something has that name.
        if session.bind(&sql!("FROM {existing}")).is_ok() {
            return Err(Error::input(format!(
                "{schema}.{name} already exists: drop it, or choose another schema or target"
            )));
        }
        Ok(())
    }

    /// Updates the views if they are stale. One that fails is retried after the next schema change.
    /// Returns their status, or `None` if they were not stale or the source's schema is unreadable.
    pub(crate) fn refresh(
        &mut self,
        sink: &mut Sink,
        state: &MirrorState,
        rejects: &Rejects,
        selection: &Selection,
    ) -> Option<Vec<SourceView>> {
        if !std::mem::take(&mut self.is_stale) {
            return None;
        }
        // Leave alone the placeholders that a user has replaced with a translation of their own.
        self.release_replaced(sink.connection());

        let schema = match sink.connection().source.schema(state.version) {
            Ok(schema) => schema,
            Err(error) => {
                tracing::warn!(kind = ?error.kind(), "cannot read the source's views");
                return None;
            }
        };
        let rows = schema.rows.iter().filter(|row| row.kind == "view");
        let views = rows.filter_map(|row| {
            Some(SourceView {
                name: row.name.clone(),
                sql: row.sql.clone()?,
                reason: None,
            })
        });
        let mut views = views.collect::<Vec<_>>();

        // Create the translation of each view, or else a placeholder that explains its absence.
        let mut current = BTreeSet::new();
        let find = |definition: &Table| unmapped_mirror_of(state, definition);
        let source = &*sink.connection().source.clone();
        let is_shared = sink.target().is_lake();
        let inputs = ViewInputs {
            source,
            version: state.version,
            schema: &schema,
            find: &find,
            rejects,
            is_shared,
        };
        for view in &mut views {
            if !selection.has(&view.name) {
                view.reason = Some("the choice of tables leaves it out".into());
                continue;
            }
            let is_name_taken = state.tables.iter().any(|table| table.name == view.name);
            if is_name_taken {
                view.reason = Some("a mapped table has its name".into());
                continue;
            }
            view.reason = match self.profiles.translate(&view.sql, &inputs) {
                Ok(query) => match with_instants(sink.connection(), state, query)
                    .and_then(|query| self.create(sink, state, view, &query))
                {
                    Ok(()) => None,
                    Err(error) => Some(error.summary()),
                },
                Err(Untranslatable(reason)) => Some(reason),
            };
            if let Some(reason) = &view.reason {
                let message = format!(
                    "the view {} of SQLite was not translated, because {reason}",
                    view.name
                );
                let query = placeholder(&view.sql, &schema, &message);
                // If even the placeholder fails, an earlier view with this name is dropped below.
                if self.create(sink, state, view, &query).is_err() {
                    continue;
                }
            }
            current.insert(view.name.clone());
        }

        // Drop the views that were not created or confirmed above.
        let stale: Vec<Name> = self
            .created
            .keys()
            .filter(|key| !current.contains(*key))
            .cloned()
            .collect();
        for key in stale.iter() {
            self.drop_view(sink, state, key);
        }
        self.statuses = [views, self.refresh_aliases(sink, state)].concat();
        Some(self.list())
    }

    /// Creates a view unless it exists with the same query.
    fn create(
        &mut self,
        sink: &mut Sink,
        state: &MirrorState,
        view: &SourceView,
        query: &Sql,
    ) -> Result<()> {
        let SourceView { name, sql, .. } = view;
        // The checksum reveals a new translation of an unchanged SQLite view.
        let comment = format!("{sql}\n-- translation {:016x}", checksum(query.as_bytes()));
        let Connection {
            session, target, ..
        } = sink.connection();

        let qualified = target.table(name);
        let existing = self.created.get(name);
        // Binding the view shows that it still exists, and still fits its tables.
        if existing.is_some_and(|existing_comment| *existing_comment == comment)
            && session.bind(&sql!("FROM {qualified} LIMIT 0")).is_ok()
        {
            return Ok(());
        }

        // Drop only a view of our own. If a user has created one with this name, CREATE fails.
        let mut statements = Vec::new();
        if existing.is_some() {
            statements.push(drop_statement(target, name));
        }
        statements.push(sql!("CREATE VIEW {qualified} AS {query}"));
        statements.push(sql!(
            "COMMENT ON VIEW {qualified} IS {}",
            literal(&format!("{COMMENT_PREFIX}{comment}"))
        ));
        commit_ddl(sink, state.version, &format!("view {name}"), &statements)?;
        // An existing entry would keep the former spelling of the name.
        self.created.remove(name);
        self.created.insert(name.clone(), comment);
        Ok(())
    }

    /// Drops a translated view or a placeholder, unless it is not ours.
    fn drop_view(&mut self, sink: &mut Sink, state: &MirrorState, name: &Name) {
        let Some((name, _)) = self.created.remove_entry(name) else {
            return;
        };
        // If a table has taken the view's name, the view has already been dropped.
        let is_name_taken = state.tables.iter().any(|table| table.name == name);
        if is_name_taken {
            return;
        }
        // Ignore a failure, because the next attach drops the view.
        let statement = drop_statement(sink.target(), &name);
        let message = format!("drop view {name}");
        let _ = commit_ddl(sink, state.version, &message, &[statement]);
    }

    /// Creates missing aliases and drops obsolete ones. Returns those that cannot be created.
    fn refresh_aliases(&mut self, sink: &mut Sink, state: &MirrorState) -> Vec<SourceView> {
        let live = state
            .tables
            .iter()
            .map(|table| (&table.source, &table.name));
        // A stopped table keeps its alias, which raises the same error.
        let stopped = state
            .mapper
            .stopped()
            .iter()
            .filter_map(|(source, stopped)| Some((source, stopped.table.as_ref()?)));
        let required = live.chain(stopped).filter_map(|(source, name)| {
            alias_of(sink.target(), state.mapper.mappings().get(source)?, name)
        });
        let required = required.collect::<BTreeSet<_>>();
        let created = self.aliases.clone();
        let target = sink.target().clone();
        let mut refused = Vec::new();

        for alias @ (schema, name) in created.difference(&required) {
            let statement = drop_statement(&target.with_schema(schema), name);
            let message = format!("drop view {schema}.{name}");
            if commit_ddl(sink, state.version, &message, &[statement]).is_ok() {
                self.aliases.remove(alias);
            }
        }

        for alias @ (schema, name) in required.difference(&created) {
            let other = target.with_schema(schema);
            let sql = sql!("SELECT * FROM {}", target.table_in_view(name));
            let statements = [
                sql!("CREATE SCHEMA IF NOT EXISTS {}", other.schema_name()),
                sql!("CREATE VIEW {} AS {sql}", other.table(name)),
                sql!(
                    "COMMENT ON VIEW {} IS {}",
                    other.table(name),
                    alias_comment(&target)
                ),
            ];
            let name = format!("{schema}.{name}");
            match commit_ddl(sink, state.version, &format!("view {name}"), &statements) {
                Ok(()) => {
                    self.aliases.insert(alias.clone());
                }
                Err(error) => refused.push(SourceView {
                    name: name.into(),
                    sql: sql.into(),
                    reason: Some(error.to_string()),
                }),
            }
        }
        refused
    }
}

/// Makes the timestamps of a translated query instants, if those of the mirror's tables are.
fn with_instants(connection: &Connection, state: &MirrorState, query: Sql) -> Result<Sql> {
    if connection.target.time_zone == TimeZone::None {
        return Ok(query);
    }
    // The query names its tables without their schema, which only a view in that schema supplies.
    let names = state.tables.iter().map(|table| &table.name);
    let tables = names
        .filter(|name| query.contains(&*ident(name)))
        .map(|name| {
            sql!(
                "{} AS (FROM {})",
                ident(name),
                connection.target.table(name)
            )
        })
        .joined(", ");
    let standalone = if tables.is_empty() {
        query.clone()
    } else {
        sql!("WITH {tables} FROM ({query})")
    };

    let columns = ColumnDefinition::describe(connection, &standalone)?.into_iter();
    let replaced = columns
        .filter(|column| column.data_type == "TIMESTAMP")
        .map(|column| sql!("timezone('UTC', {0}) AS {0}", ident(&column.name)))
        .joined(", ");
    if replaced.is_empty() {
        return Ok(query);
    }
    Ok(sql!("SELECT * REPLACE ({replaced}) FROM ({query})"))
}

/// Returns the mirror of a source table that a view reads, if it shows the table unchanged.
fn unmapped_mirror_of(state: &MirrorState, definition: &Table) -> Outcome<Arc<MirrorTable>> {
    let name = &definition.name;
    if state.mapper.is_stopped(name) {
        return Err(Untranslatable(format!(
            "it reads {name}, which has stopped"
        )));
    }
    let Some(index) = state.tables.position(name) else {
        return Err(Untranslatable(format!(
            "it reads {name}, which the mirror does not have"
        )));
    };
    // SQLite's schema lists no columns for a virtual table.
    if definition.columns.is_empty() {
        return Err(Untranslatable(format!("it reads the virtual table {name}")));
    }
    let table = &state.tables[index];
    if table.projection.is_some() {
        return Err(Untranslatable(format!(
            "it reads {name}, which the mirror shows as its mapping says"
        )));
    }
    Ok(table.clone())
}

/// Returns the lower-case schema and the name of the alias that a mapping asks for. Returns `None`
/// if the mapping names no schema other than the mirror's own.
fn alias_of(target: &Target, mapping: &Mapping, name: &str) -> Option<(String, String)> {
    let schema = Name::from(mapping.schema.as_ref()?);
    if schema == target.schema {
        return None;
    }
    Some((schema.folded(), name.to_string()))
}

/// Returns the comment of an alias as a literal.
fn alias_comment(target: &Target) -> Sql {
    literal(&format!("{ALIAS_COMMENT_PREFIX}{}", target.schema))
}

fn drop_statement(target: &Target, name: &str) -> Sql {
    sql!("DROP VIEW IF EXISTS {}", target.table(name))
}

/// Runs statements in their own transaction, and logs a failure. `change` describes them in the log
/// and in a lake's commit message.
fn commit_ddl(sink: &mut Sink, version: Version, change: &str, statements: &[Sql]) -> Result<()> {
    // `repeat_aborted` repeats a transaction that has lost to another writer of a lake.
    let outcome = repeat_aborted(|| {
        sink.in_transaction(|sink| {
            state::check_owner(sink.connection())?;
            for statement in statements {
                sink.session().run(statement)?;
            }
            sink.execute(Operation::Label(change, Some(version)))
        })
    });
    outcome
        .inspect_err(|error| tracing::warn!(kind = ?error.kind(), change, "cannot change a view"))
}

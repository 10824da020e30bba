//! Maintains the [`CombinedViews`] of a set of tenants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_duckdb_host::sessions::{Lease, Sessions};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, Names, STATE_TABLE};
use maniac_model::sql::{Joined, Name, Sql, ident, literal, sql};
use maniac_sink::{SchemaPin, Target, state};
use parking_lot::Mutex;

use crate::state::mapper::Mapper;
use crate::tenants::common_type::common_type;

const TENANT_COLUMN: &str = "tenant";
/// The comment that distinguishes the views from a user's.
const VIEW_COMMENT: &str = "the rows of all tenants";
/// Longer unions are nested, so that they stay below DuckDB's `max_expression_depth`.
const MAX_UNION_INPUTS: usize = 64;

/// A tenant whose tables belong in the views.
pub(crate) struct Member {
    pub tenant: String,
    pub target: Target,
    /// Differs from its earlier value if the tenant's tables or columns may have changed.
    pub revision: (u64, u64),
    pub applied: Version,
}

/// A member's tables, as they were read.
struct MemberTables {
    revision: (u64, u64),
    applied: Version,
    tables: Vec<TenantTable>,
}

/// One table of one tenant.
struct TenantTable {
    name: Name,
    /// The names and types.
    columns: Vec<(Name, String)>,
    /// The columns with neither a declared type nor a value. They must not turn the numbers of
    /// other tenants into texts.
    blank: Vec<Name>,
}

/// The views that show each table of all tenants of a set together. There is one for each table
/// name, with an additional column `tenant`.
pub struct CombinedViews {
    sessions: Weak<Sessions>,
    target: Target,
    /// The tables of each member, by its name.
    members: BTreeMap<String, MemberTables>,
    /// The members with a blank column that a view shows in another tenant's type. The first value
    /// in such a column changes the view.
    watched: BTreeSet<String>,
    /// The tenants whose rows a query must not expect.
    failed: BTreeSet<String>,
    /// The query of each existing view, by its name. It is empty if it is unknown.
    views: BTreeMap<Name, String>,
    is_stale: bool,
}

impl CombinedViews {
    /// Creates the schema `target` in a native database, and finds the views of an earlier call.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn open(sessions: &Arc<Sessions>, target: Target) -> Result<CombinedViews> {
        let names = sessions.lease()?.with_lakes_paused(|session| {
            session.run(&sql!(
                "CREATE SCHEMA IF NOT EXISTS {}",
                target.schema_name()
            ))?;
            existing_views(session, &target)
        })?;
        let views = names
            .into_iter()
            .map(|name| (Name::from(name), String::new()));
        let sessions = Arc::downgrade(sessions);
        Ok(CombinedViews {
            sessions,
            target,
            members: BTreeMap::new(),
            watched: BTreeSet::new(),
            failed: BTreeSet::new(),
            views: views.collect(),
            is_stale: true,
        })
    }

    /// Drops the views of an earlier call, which would miss new tenants from now on.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn drop_all(sessions: &Arc<Sessions>, target: &Target) -> Result<()> {
        sessions.lease()?.with_lakes_paused(|session| {
            for name in existing_views(session, target)? {
                session.run(&sql!("DROP VIEW IF EXISTS {}", target.table(&name)))?;
            }
            Ok(())
        })
    }

    /// Sets the tenants that make a query fail unless it leaves them out. Returns true if they
    /// differ from the previous ones, so that the views need a refresh.
    pub(super) fn set_failed_tenants(&mut self, failed: BTreeSet<String>) -> bool {
        let has_changed = failed != self.failed;
        self.failed = failed;
        self.is_stale |= has_changed;
        has_changed
    }

    /// Returns true if a change of rows alone may change a view's definition.
    pub(super) fn depends_on_rows(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Makes the views match the members' tables. It does not call DuckDB if nothing has changed.
    /// After a failure, the other views are still updated, and the first error is returned.
    pub(super) fn refresh(&mut self, members: &[Member]) -> Result<()> {
        // New rows matter only for a watched member.
        let is_unchanged = |member: &Member| {
            self.members.get(&member.tenant).is_some_and(|cached| {
                cached.revision == member.revision
                    && (cached.applied == member.applied || !self.watched.contains(&member.tenant))
            })
        };
        let changed: Vec<&Member> = members
            .iter()
            .filter(|member| !is_unchanged(member))
            .collect();
        if !self.is_stale && changed.is_empty() && members.len() == self.members.len() {
            return Ok(());
        }
        // The views count as stale until this call has succeeded.
        self.is_stale = true;

        // The database has closed.
        let Some(sessions) = self.sessions.upgrade() else {
            return Ok(());
        };
        let session = sessions.lease()?;
        // All tenants of a set are in the same database.
        let lake = members
            .first()
            .and_then(|first| first.target.lock(&sessions));
        // A lake must not be read while one of its mirrors changes a schema
        // (docs/design/lakes.md#schema-pins), so all work below takes the lake's lock.
        let with_duckdb = |work: &mut dyn FnMut() -> Result<()>| {
            let _lake = lake.as_deref().map(Mutex::lock);
            // There is no guard if the process is exiting, and DuckDB must then not be called.
            let Some(_work) = sessions.work() else {
                return Ok(());
            };
            work()
        };

        // Read the tables of the members that have changed.
        let mut outcomes = Vec::new();
        let names: BTreeSet<&String> = members.iter().map(|member| &member.tenant).collect();
        self.members.retain(|tenant, _| names.contains(tenant));
        for member in changed {
            outcomes.push(with_duckdb(&mut || {
                let tables = session.in_transaction(|| read_tables(&session, &member.target))?;
                self.members.insert(
                    member.tenant.clone(),
                    MemberTables {
                        revision: member.revision,
                        applied: member.applied,
                        tables,
                    },
                );
                Ok(())
            }));
        }

        let mut watched = BTreeSet::new();
        let queries = self.queries(members, &mut watched);
        // A column may have got values while it was not watched, so start over and watch it.
        if !watched.is_subset(&self.watched) {
            self.watched.extend(watched);
            drop(session);
            return self.refresh(members);
        }
        self.watched = watched;

        // Drop the obsolete views, and replace those whose queries differ.
        let obsolete: Vec<Name> = self
            .views
            .keys()
            .filter(|key| !queries.contains_key(*key))
            .cloned()
            .collect();
        for key in obsolete {
            outcomes.push(with_duckdb(&mut || {
                session.run(&sql!("DROP VIEW IF EXISTS {}", self.target.table(&key)))?;
                self.views.remove(&key);
                Ok(())
            }));
        }
        for (name, query) in &queries {
            let is_current = self
                .views
                .get(name)
                .is_some_and(|existing| existing == query.as_str());
            if !is_current {
                outcomes.push(with_duckdb(&mut || self.replace(&session, name, query)));
            }
        }
        self.is_stale = outcomes.iter().any(Result::is_err);
        outcomes.into_iter().collect()
    }

    /// Creates or replaces one view.
    fn replace(&mut self, session: &Lease, name: &Name, query: &Sql) -> Result<()> {
        let view = self.target.table(name);
        // Replace only a view of our own. If a user has one with this name, CREATE fails.
        let replace = if self.views.contains_key(name) {
            "OR REPLACE"
        } else {
            ""
        };
        let created = session.in_transaction(|| {
            // In a lake, the pin keeps the cached schema alive while the DDL statements use it.
            SchemaPin::install(session, &self.target);
            session.run(&sql!("CREATE {replace} VIEW {view} AS {query}"))?;
            session.run(&sql!("COMMENT ON VIEW {view} IS '{VIEW_COMMENT}'"))
        });
        let with_view_name = |error: Error| {
            let schema = self.target.display_name();
            Error::with_kind(
                error.kind(),
                format!(
                    "cannot create the view {schema}.{name}: {}",
                    error.summary()
                ),
            )
        };
        created.map_err(with_view_name)?;
        self.views.insert(name.clone(), query.as_str().to_owned());
        Ok(())
    }

    /// Returns the query of each view, by its name.
    fn queries(&self, members: &[Member], watched: &mut BTreeSet<String>) -> BTreeMap<Name, Sql> {
        let mut inputs: BTreeMap<&Name, Vec<(&Member, &TenantTable)>> = BTreeMap::new();
        for member in members {
            // The member's tables could not be read.
            let Some(cached) = self.members.get(&member.tenant) else {
                continue;
            };
            for table in &cached.tables {
                inputs.entry(&table.name).or_default().push((member, table));
            }
        }

        let mut queries = BTreeMap::new();
        for (name, inputs) in inputs {
            // A stopped table fails by itself, but a failed tenant needs an input that does so.
            let refusals = self.failed.iter().map(|tenant| refusal(tenant));
            let query = self.union(&inputs, refusals.collect(), watched);
            queries.insert(name.clone(), query);
        }
        queries
    }

    /// Returns the query of one view, and adds the tenants whose blank columns it casts to
    /// `watched`. Each input selects `*`, so that the view stays valid when a tenant adds or drops
    /// a column.
    fn union(
        &self,
        inputs: &[(&Member, &TenantTable)],
        refusals: Vec<Sql>,
        watched: &mut BTreeSet<String>,
    ) -> Sql {
        // Choose the type of each column, from how many tenants have each type.
        let mut types = BTreeMap::<&Name, BTreeMap<&str, usize>>::new();
        let mut names = Names::default();
        for (_, table) in inputs {
            for (name, data_type) in &table.columns {
                let counts = types.entry(name).or_default();
                if !table.blank.contains(name) {
                    *counts.entry(data_type).or_default() += 1;
                }
                names.keep(name);
            }
        }
        let types: BTreeMap<_, _> = types
            .into_iter()
            .map(|(name, counts)| (name, combined_type(counts)))
            .collect();

        // Select each tenant's rows in those types. A tenant's own column `tenant` gets a suffix,
        // because the view adds one with that name.
        let renamed = ident(&names.claim(TENANT_COLUMN));
        let select = |(member, table): &(&Member, &TenantTable)| {
            // Within one database, omit its name, since the file may later be attached under
            // another.
            let mut rows = if member.target.catalog == self.target.catalog {
                member.target.table_in_view(&table.name)
            } else {
                member.target.table(&table.name)
            };
            let mut casts = Vec::new();
            for (name, data_type) in &table.columns {
                // The column is blank for all tenants, so it needs no cast.
                let Some(common) = &types[name] else {
                    continue;
                };
                if common == data_type {
                    continue;
                }
                let value = if table.blank.contains(name) {
                    watched.insert(member.tenant.clone());
                    cast_blank(name, common)
                } else {
                    cast(&member.tenant, name, data_type, common)
                };
                casts.push(sql!("{value} AS {}", ident(name)));
            }
            if !casts.is_empty() {
                rows = sql!(
                    "(SELECT * REPLACE ({}) FROM {rows})",
                    casts.iter().joined(", ")
                );
            }
            let has_tenant_column = table.columns.iter().any(|(name, _)| name == TENANT_COLUMN);
            if has_tenant_column {
                rows = sql!("(SELECT * RENAME ({TENANT_COLUMN} AS {renamed}) FROM {rows})");
            }
            sql!(
                "SELECT {} AS {TENANT_COLUMN}, * FROM {rows}",
                literal(&member.tenant)
            )
        };
        let mut selects: Vec<Sql> = inputs.iter().map(select).collect();
        selects.extend(refusals);

        while selects.len() > MAX_UNION_INPUTS {
            let nested =
                |selects: &[Sql]| sql!("FROM ({})", selects.iter().joined(" UNION ALL BY NAME "));
            selects = selects.chunks(MAX_UNION_INPUTS).map(nested).collect();
        }
        // If a tenant turns one of these columns into VARCHAR, queries fail until the view is
        // replaced.
        let typed = types
            .iter()
            .filter(|(_, common)| common.as_ref().is_some_and(|common| common != "VARCHAR"));
        let typed = typed
            .map(|(name, _)| *name)
            .filter(|name| *name != TENANT_COLUMN);
        refusing_text(
            selects.iter().joined(" UNION ALL BY NAME "),
            &Vec::from_iter(typed),
        )
    }
}

/// Lists the combined views in a schema.
fn existing_views(session: &Session, target: &Target) -> Result<Vec<String>> {
    let views = target.listing("views");
    let rows = session.query(&sql!(
        "SELECT view_name FROM {views} WHERE comment = '{VIEW_COMMENT}'"
    ))?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

/// Returns an input of the union that fails every query which would read a failed tenant. DuckDB
/// removes the input if the query's filter excludes that tenant.
fn refusal(tenant: &str) -> Sql {
    let tenant_literal = literal(tenant);
    let message = literal(&format!(
        "the answer would lack current rows of the tenant {tenant}: maniac_tenants() shows why, and \
         maniac_attach_all attaches it again. To query the others, add \
         WHERE {TENANT_COLUMN} <> {tenant_literal}"
    ));
    sql!("SELECT {tenant_literal} AS {TENANT_COLUMN} FROM range(1) WHERE error({message})")
}

/// Makes a union fail if a tenant has turned one of these columns into VARCHAR, until the view has
/// been replaced. DuckDB decides that when it binds a query. A pattern survives dropped columns.
fn refusing_text(union: Sql, columns: &[&Name]) -> Sql {
    if columns.is_empty() {
        return union;
    }
    // `\Q` and `\E` quote a name in a regular expression.
    let quoted = Vec::from_iter(
        columns
            .iter()
            .map(|name| format!(r"\Q{}\E", name.folded().replace(r"\E", r"\E\\E\Q"))),
    );
    let pattern = format!("(?i)^(?:{})$", quoted.join("|"));
    let message = "a tenant's column is changing its type: run the query again";
    sql!(
        "FROM ({union}) WHERE if(typeof(COLUMNS({})) = 'VARCHAR', error({}), true)",
        literal(&pattern),
        literal(message)
    )
}

/// Returns the type of the most tenants, widened for those whose types are compatible with it.
/// VARCHAR comes last, because one stray value can give a column that type. `counts` has the number
/// of tenants for each type. Returns `None` if it is empty.
fn combined_type(counts: BTreeMap<&str, usize>) -> Option<String> {
    let (first, _) = counts
        .iter()
        .max_by_key(|(name, count)| (**name != "VARCHAR", **count))?;
    let mut combined = first.to_string();
    for other in counts.keys() {
        if let Some(common) = common_type(&combined, other) {
            combined = common;
        }
    }
    Some(combined)
}

/// Converts a blank column. A value of another type fails until the view has been replaced.
fn cast_blank(name: &str, common: &str) -> Sql {
    let message = literal(&format!(
        "a tenant's column {name} is changing its type: run the query again"
    ));
    let column = ident(name);
    let expected = literal(common);
    let common = Sql::unchecked(common);
    sql!(
        "CASE WHEN {column} IS NULL OR typeof({column}) = {expected} THEN {column}::{common} ELSE error({message}) END"
    )
}

/// Converts a column to the type of the combined view. A value that this would change fails.
fn cast(tenant: &str, name: &str, tenant_type: &str, common: &str) -> Sql {
    let column = ident(name);
    let from = Sql::unchecked(tenant_type);
    let to = Sql::unchecked(common);
    let message = literal(&format!(
        "the column {name} of the tenant {tenant} is {tenant_type}, with a value that another tenant's {common} cannot hold: \
         repair the value, cast the column in the tenants' mapping, or attach with on_mismatch := 'null' and call \
         maniac_resync on the tenant's mirror"
    ));
    // Between unrelated types, such as a text and a number, only NULL is converted.
    if common_type(tenant_type, common).is_none() {
        return sql!("CAST(CASE WHEN {column} IS NOT NULL THEN error({message}) END AS {to})");
    }
    // A value is rounded if casting it to the common type and back changes it.
    let is_rounded =
        sql!("TRY_CAST({column}::{to} AS {from}) IS DISTINCT FROM TRY_CAST({column} AS {from})");
    sql!("CASE WHEN {is_rounded} THEN error({message}) ELSE {column}::{to} END")
}

/// Returns a mirror's tables, including stopped ones. There are none before its initial load.
fn read_tables(session: &Session, target: &Target) -> Result<Vec<TenantTable>> {
    let exists = |name: &str| target.columns(session, name).is_some();
    if !exists(STATE_TABLE) {
        return Ok(Vec::new());
    }
    let tables = state::read_tables(session, target)?;
    let mut names: BTreeSet<Name> = tables.iter().map(|table| table.name.clone()).collect();
    let mapper = Mapper::read(session, target)?.unwrap_or_default();
    names.extend(
        mapper
            .stopped()
            .values()
            .filter_map(|stopped| stopped.table.clone()),
    );

    let describe = |name: Name| {
        let columns = target.describe(session, &name)?;
        let mut blank = Vec::new();
        for column in tables
            .iter()
            .filter(|table| table.name == name)
            .flat_map(|table| &table.columns)
        {
            // Check the stored type too, because a mapping may have omitted or replaced the column.
            if column.column_type == ColumnType::Untyped
                && columns.contains(&(column.name.clone(), "VARCHAR".into()))
            {
                let any = sql!(
                    "SELECT 'one' FROM {} WHERE {} IS NOT NULL LIMIT 1",
                    target.table(&name),
                    ident(&column.name)
                );
                if session.value(&any)?.is_none() {
                    blank.push(column.name.clone());
                }
            }
        }
        Ok(TenantTable {
            name,
            columns,
            blank,
        })
    };
    // `exists` finds only tables, so a view is tested by binding a query.
    let is_readable =
        |name: &Name| exists(name) || session.bind(&sql!("FROM {}", target.table(name))).is_ok();
    names
        .into_iter()
        .filter(is_readable)
        .map(describe)
        .collect()
}

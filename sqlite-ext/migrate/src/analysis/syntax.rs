//! Turns a statement that writes rows into a [`Query`].
//!
//! An error is the reason why the statement cannot be traced row by row.

use maniac_sql::Name;
use maniac_sqlite_format::tokens;
use maniac_sqlite_host::Connection;
use maniac_sqlite_host::syntax::ast::{
    CreateTableBody, Distinctness, Expr, InsertBody, OneSelect, ResolveType, ResultColumn, Select,
    Stmt,
};
use maniac_sqlite_host::syntax::{Bump, name_of, parse_statement};

use super::catalog::Reason;
use super::query::{Presence, Query, Stored, Term};
use super::resolve::{COMBINES_ROWS, Resolver, UNKNOWN_FORM, USES_RANDOM};

pub(crate) const RESOLVES_CONFLICTS: Reason =
    "it resolves conflicts with IGNORE, REPLACE or ON CONFLICT";
pub(crate) const INSERTS_CONSTANTS: Reason = "it inserts rows that come from no table";

/// Reads an INSERT, an UPDATE, a DELETE, a CREATE TABLE with SELECT, or a DROP TABLE.
pub(crate) fn read(db: &Connection, sql: &str) -> Result<Query, Reason> {
    use ResolveType::{Ignore, Replace};
    let arena = Bump::new();
    let mut resolver = Resolver::new(db);
    let mut query = Query::default();
    let statement = parse_statement(&arena, sql)
        .ok()
        .flatten()
        .ok_or(UNKNOWN_FORM)?;

    if let Stmt::Insert { with, .. } | Stmt::Update { with, .. } | Stmt::Delete { with, .. } =
        &statement
    {
        resolver.add_common_tables(with.as_ref())?;
    }
    // These statements are driven by their own table, which is never the right side of a LEFT JOIN.
    if let Stmt::Update { tbl_name, .. }
    | Stmt::Delete { tbl_name, .. }
    | Stmt::DropTable { tbl_name, .. } = &statement
    {
        query.driver = resolver.scans.len();
        resolver.add_table(&tbl_name.name, tbl_name.alias.as_ref(), Presence::Required)?;
    }
    match &statement {
        Stmt::Insert {
            body: InsertBody::DefaultValues,
            ..
        } => return Err(INSERTS_CONSTANTS),
        Stmt::Insert {
            or_conflict,
            columns,
            body: InsertBody::Select(select, upsert),
            ..
        } => {
            query = copy(&mut resolver, select)?;
            query.columns = columns
                .as_ref()
                .map(|names| names.iter().map(|name| name_of(name.0)).collect());
            if upsert.is_some() || matches!(or_conflict, Some(Ignore | Replace)) {
                return Err(RESOLVES_CONFLICTS);
            }
        }
        Stmt::CreateTable {
            body: CreateTableBody::AsSelect(select),
            ..
        } => query = copy(&mut resolver, select)?,
        Stmt::Update {
            or_conflict: Some(Ignore | Replace),
            ..
        } => return Err(RESOLVES_CONFLICTS),
        Stmt::Update { limit: Some(_), .. } | Stmt::Delete { limit: Some(_), .. } => {
            return Err(COMBINES_ROWS);
        }
        Stmt::Update {
            sets,
            from,
            where_clause,
            ..
        } => {
            resolver.add_clauses(from.as_ref(), where_clause.as_ref())?;
            for set in *sets {
                let value = computed(&mut resolver, &set.expr)?;
                query
                    .values
                    .extend(set.col_names.iter().map(|_| value.clone()));
                query
                    .columns
                    .get_or_insert_default()
                    .extend(set.col_names.iter().map(|name| name_of(name.0)));
            }
        }
        Stmt::Delete { where_clause, .. } => resolver.add_clauses(None, where_clause.as_ref())?,
        _ => {}
    }

    // A random value that is only stored has not set this flag, but one in a condition has.
    if resolver.has_random {
        return Err(USES_RANDOM);
    }
    // If the text has more SELECTs than were visited, one is in a clause that is not understood.
    let select_count = tokens(sql)
        .iter()
        .flatten()
        .filter(|token| token.is("select"))
        .count();
    if resolver.selects != select_count {
        return Err(UNKNOWN_FORM);
    }
    if resolver.scope.has_aggregate && query.groups.is_empty() {
        return Err(COMBINES_ROWS);
    }
    // A common table expression may read columns that were not noted, so assume all of them.
    if resolver.may_miss_reads() {
        for scan in &mut resolver.scans {
            scan.read_all();
        }
    }
    Ok(Query {
        scans: resolver.scans,
        ..query
    })
}

/// Reads the SELECT of an INSERT or a CREATE TABLE. The result has no scans yet.
fn copy(resolver: &mut Resolver<'_>, select: &Select<'_>) -> Result<Query, Reason> {
    if select.body.compounds.is_some() || select.limit.is_some() {
        return Err(COMBINES_ROWS);
    }
    // VALUES, and a SELECT without FROM, read no table.
    let OneSelect::Select {
        distinctness,
        columns,
        from: Some(from),
        where_clause,
        group_by,
        having,
        ..
    } = &select.body.select
    else {
        return Err(INSERTS_CONSTANTS);
    };

    resolver.add_common_tables(select.with.as_ref())?;
    resolver.begin_select(columns);
    resolver.add_clauses(Some(from), *where_clause)?;
    let group_by = group_by.unwrap_or_default();
    let order_by = select.order_by.unwrap_or_default();
    resolver.visit(
        group_by
            .iter()
            .chain(*having)
            .chain(order_by.iter().map(|column| &column.expr)),
    )?;
    let mut values = Vec::new();
    for column in *columns {
        values.extend(results(resolver, column)?);
    }
    let copied = values.iter().filter_map(|value| match value {
        Stored::Column(term) => Some(term),
        _ => None,
    });

    // Find the columns on which combined rows agree, and choose the driving scan.
    let is_distinct = *distinctness == Some(Distinctness::Distinct);
    let is_grouped = !group_by.is_empty() || having.is_some();
    if is_distinct && is_grouped {
        return Err(COMBINES_ROWS);
    }
    let groups: Option<Vec<Term>> = if is_distinct {
        Some(copied.clone().cloned().collect())
    } else if is_grouped {
        Some(
            group_by
                .iter()
                .filter_map(|group| resolver.column(group))
                .collect(),
        )
    } else {
        None
    };
    // An aggregate without GROUP BY combines all rows into one.
    if resolver.scope.has_aggregate && group_by.is_empty() {
        return Err(COMBINES_ROWS);
    }
    // The right side of a LEFT JOIN may have no row for a result, so it cannot drive.
    let is_required = |scan: &usize| !resolver.scans[*scan].is_optional;
    let driver = match &groups {
        None => resolver
            .scope
            .scans
            .iter()
            .copied()
            .find(is_required)
            .ok_or(UNKNOWN_FORM)?,
        Some(groups) => groups
            .iter()
            .map(|term| term.scan)
            .find(is_required)
            .ok_or(COMBINES_ROWS)?,
    };
    let is_complete = groups.is_none() && from.joins.is_none() && where_clause.is_none();

    // Conditions and groups can refer to results by their aliases. A copied column then counts as
    // read, like one of a lookup.
    let has_aliases = columns
        .iter()
        .any(|column| matches!(column, ResultColumn::Expr(_, Some(_))));
    let uses_results = groups.is_some() || (has_aliases && !is_complete);
    if uses_results && values.iter().any(|value| matches!(value, Stored::Random)) {
        return Err(USES_RANDOM);
    }
    for term in copied {
        let scan = &mut resolver.scans[term.scan];
        if term.scan != driver || uses_results || term.column() == scan.table.hidden_rowid() {
            scan.reads
                .extend(term.column().map(|column| column.name.clone()));
        }
    }
    let groups = groups
        .into_iter()
        .flatten()
        .filter(|term| term.scan == driver)
        .collect();
    Ok(Query {
        driver,
        groups,
        values,
        is_complete,
        ..Query::default()
    })
}

/// Returns the values of one result column. A star stands for several.
fn results(resolver: &mut Resolver<'_>, result: &ResultColumn<'_>) -> Result<Vec<Stored>, Reason> {
    // A star leaves the name of its table here, or `None` if it stands for all tables.
    let table = match result {
        ResultColumn::Expr(value, _) => {
            let stored = match resolver.column(value) {
                Some(term) => Stored::Column(term),
                None => computed(resolver, value)?,
            };
            return Ok(vec![stored]);
        }
        ResultColumn::Star => None,
        ResultColumn::TableStar(name) => Some(name_of(name.0)),
    };
    let is_meant = |alias: &Name| table.as_ref().is_none_or(|table| table == alias);
    // The columns of a subquery are unknown, and USING or NATURAL omits some.
    if resolver.scope.merges_columns || resolver.scope.derived.iter().any(is_meant) {
        return Err(UNKNOWN_FORM);
    }
    let scans = resolver
        .scope
        .scans
        .iter()
        .filter(|n| is_meant(&resolver.scans[**n].alias));
    let terms = scans.flat_map(|n| {
        resolver.scans[*n]
            .table
            .columns
            .iter()
            .map(|column| Term::of(*n, column))
    });
    Ok(terms.map(Stored::Column).collect())
}

/// Visits and classifies a value that is not a plain column.
fn computed(resolver: &mut Resolver<'_>, value: &Expr<'_>) -> Result<Stored, Reason> {
    // A random value may be stored, so keep it out of the flag that refuses the statement.
    let had_random = resolver.has_random;
    resolver.has_random = false;
    resolver.visit([value])?;
    let is_random = resolver.has_random;
    resolver.has_random = had_random;

    if is_random {
        return Ok(Stored::Random);
    }
    if let Expr::Cast { expr, .. } = value
        && let Some(term) = resolver.column(expr)
    {
        return Ok(Stored::Cast(term));
    }
    Ok(Stored::Computed)
}

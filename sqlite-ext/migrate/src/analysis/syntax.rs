//! Turns a statement that writes rows into a [`Query`].

use maniac_sqlite_format::tokens;
use maniac_sqlite_host::syntax::ast::{
    CreateTableBody, Distinctness, Expr, InsertBody, OneSelect, ResolveType, ResultColumn, Select,
    Stmt,
};
use maniac_sqlite_host::syntax::{Bump, name_of, parse_statement};
use rusqlite::Connection;

use super::catalog::Reason;
use super::query::{Query, Scan, Stored, Term};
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
    if let Stmt::Update { tbl_name, .. }
    | Stmt::Delete { tbl_name, .. }
    | Stmt::DropTable { tbl_name, .. } = &statement
    {
        query.driver = resolver.scans.len();
        resolver.add_table(&tbl_name.name, tbl_name.alias.as_ref(), false)?;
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
    if resolver.has_random {
        return Err(USES_RANDOM);
    } else if resolver.selects
        != tokens(sql)
            .iter()
            .flatten()
            .filter(|token| token.is("select"))
            .count()
    {
        return Err(UNKNOWN_FORM);
    } else if resolver.scope.has_aggregate && query.groups.is_empty() {
        return Err(COMBINES_ROWS);
    } else if resolver.may_miss_reads() {
        resolver.scans.iter_mut().for_each(Scan::read_all);
    }
    Ok(Query {
        scans: resolver.scans,
        ..query
    })
}

fn copy(resolver: &mut Resolver<'_>, select: &Select<'_>) -> Result<Query, Reason> {
    if select.body.compounds.is_some() || select.limit.is_some() {
        return Err(COMBINES_ROWS);
    }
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
    let values = columns
        .iter()
        .map(|column| results(resolver, column))
        .collect::<Result<Vec<_>, _>>()?
        .concat();
    let copied = values.iter().filter_map(|value| {
        if let Stored::Column(term) = value {
            Some(term)
        } else {
            None
        }
    });
    let groups = match (
        *distinctness == Some(Distinctness::Distinct),
        !group_by.is_empty() || having.is_some(),
    ) {
        (false, false) => None,
        (true, false) => Some(Vec::from_iter(copied.clone().cloned())),
        (false, true) => Some(
            group_by
                .iter()
                .filter_map(|group| resolver.column(group))
                .collect(),
        ),
        (true, true) => return Err(COMBINES_ROWS),
    };
    if resolver.scope.has_aggregate && group_by.is_empty() {
        return Err(COMBINES_ROWS);
    }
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
    // Conditions and groups can refer to results by their aliases.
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

fn results(resolver: &mut Resolver<'_>, result: &ResultColumn<'_>) -> Result<Vec<Stored>, Reason> {
    let table = match result {
        ResultColumn::Expr(value, _) => {
            let column = resolver.column(value).map(Stored::Column);
            return Ok(vec![column.map_or_else(|| computed(resolver, value), Ok)?]);
        }
        ResultColumn::Star => None,
        ResultColumn::TableStar(name) => Some(name_of(name.0)),
    };
    let is_meant = |alias: &String| table.as_ref().is_none_or(|table| table == alias);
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

fn computed(resolver: &mut Resolver<'_>, value: &Expr<'_>) -> Result<Stored, Reason> {
    let earlier = std::mem::take(&mut resolver.has_random);
    resolver.visit([value])?;
    Ok(
        match (std::mem::replace(&mut resolver.has_random, earlier), value) {
            (true, _) => Stored::Random,
            (false, Expr::Cast { expr, .. }) => {
                resolver.column(expr).map_or(Stored::Computed, Stored::Cast)
            }
            (false, _) => Stored::Computed,
        },
    )
}

//! Compares a materialized view between the mirrors of two branches. The store knows nothing of a
//! view's rows, so all of them are read.

use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::schema::Names;
use maniac_model::sql::{Joined, Name, Sql, ident, sql};
use maniac_views::MaterializedView;

use crate::mirror::Mirror;

/// Returns the query for the rows that differ, or `None` if `name` is no view of the first mirror.
pub(super) fn query(
    session: &Session,
    from: &Mirror,
    to: &Mirror,
    name: &str,
) -> Result<Option<Sql>> {
    let Some(old) = view_of(from, name) else {
        return Ok(None);
    };
    let new = view_of(to, name).ok_or_else(|| {
        Error::not_found(format!(
            "mirror {} has no view {name}: make it with maniac_view, or attach the branch with base_mirror",
            to.name
        ))
    })?;
    let mut columns: Vec<Name> = Vec::new();
    let mut names = Names::default();
    for mirror in [from, to] {
        for (column, _) in mirror.target.describe(session, name)? {
            if !columns.contains(&column) {
                names.keep(&column);
                columns.push(column);
            }
        }
    }
    let change_type = ident(&names.claim("change_type"));

    // A plain view knows neither its groups nor its sums, so ask the view that is maintained.
    let planned = if new.key_columns.len() < old.key_columns.len() {
        &new
    } else {
        &old
    };
    let compared = columns
        .iter()
        .map(|column| planned.comparable(column))
        .joined(", ");
    let keys = match planned.key_columns.as_slice() {
        [] => Sql::new("NULL"),
        keys => keys.iter().map(|key| ident(key)).joined(", "),
    };
    let listed = columns.iter().map(|column| ident(column)).joined(", ");
    // The weight is -1 for an old row and 1 for a new one. Equal rows cancel in pairs.
    Ok(Some(sql!(
        "SELECT CASE WHEN min(_maniac_w) OVER same_key = max(_maniac_w) OVER same_key \
           THEN if(_maniac_w < 0, 'delete', 'insert') \
           ELSE if(_maniac_w < 0, 'update_preimage', 'update_postimage') END AS {change_type}, {listed} \
         FROM (FROM (SELECT -1 AS _maniac_w, * FROM {} UNION ALL BY NAME SELECT 1 AS _maniac_w, * FROM {}) \
           QUALIFY row_number() OVER (PARTITION BY _maniac_w, {compared}) \
             <= _maniac_w * sum(_maniac_w) OVER (PARTITION BY {compared})) \
         WINDOW same_key AS (PARTITION BY {keys}) ORDER BY {}_maniac_w",
        from.target.table(name),
        to.target.table(name),
        Sql::from_iter(
            planned
                .key_columns
                .iter()
                .map(|key| sql!("{}, ", ident(key)))
        ),
    )))
}

fn view_of(mirror: &Mirror, name: &str) -> Option<MaterializedView> {
    let mut views = mirror.report().materialized_views.into_iter();
    views.find(|view| view.name == name)
}

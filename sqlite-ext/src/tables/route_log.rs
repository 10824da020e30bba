//! `maniac_route_log`: one row per routed query of the connection.

use maniac_history::relations::{Field, Relation, Row, Rows, Type};
use maniac_router::LoggedQuery;

use super::table_function::{Arguments, TableFunction};
use crate::errors::VfsResult;
use crate::session::Session;

const RELATION: Relation = Relation {
    name: "maniac_route_log",
    description: "Lists where this connection's last 1,000 routed queries ran, newest first.",
    columns: &[
        ("id", Type::Integer),
        ("sql", Type::Text),
        ("route", Type::Text),
        ("reason", Type::Text),
        ("stage", Type::Text),
        ("store_ms", Type::Real),
        ("mirror_ms", Type::Real),
        ("elapsed_ms", Type::Real),
    ],
};

pub(crate) const ROUTE_LOG: TableFunction = TableFunction {
    is_innocuous: false,
    ..TableFunction::new(RELATION, route_log)
};

fn route_log(session: &mut Session, _: &Arguments) -> VfsResult<Rows> {
    let log = session.router()?.lock().log.clone();
    Ok(Box::new(log.into_iter().map(|query| Ok(row_of(query)))))
}

fn row_of(query: LoggedQuery) -> Row {
    let choice = query.choice;
    let [store_ms, mirror_ms] = match choice.costs {
        Some(costs) => costs.map(Field::Real),
        None => [Field::Null, Field::Null],
    };
    vec![
        Field::Integer(query.id),
        Field::Text(query.sql),
        Field::text(choice.engine.name()),
        Field::Text(choice.reason),
        Field::text(choice.stage.name()),
        store_ms,
        mirror_ms,
        Field::Real(query.elapsed_ms),
    ]
}

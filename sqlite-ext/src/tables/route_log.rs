//! `maniac_route_log`: one row per routed query of the connection.

use maniac_history::relations::{Field, Relation, Rows, Type};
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
    let rows = session.router()?.lock().log.clone().into_iter().map(
        |LoggedQuery {
             id,
             sql,
             choice,
             elapsed_ms,
         }| {
            let [store_ms, mirror_ms] = choice
                .costs
                .map_or([Field::Null, Field::Null], |costs| costs.map(Field::Real));
            let [route, stage] = [choice.engine.name(), choice.stage.name()].map(Field::text);
            let id = Field::Integer(id);
            let elapsed_ms = Field::Real(elapsed_ms);
            Ok(vec![
                id,
                Field::Text(sql),
                route,
                Field::Text(choice.reason),
                stage,
                store_ms,
                mirror_ms,
                elapsed_ms,
            ])
        },
    );
    Ok(Box::new(rows))
}

//! `maniac_conflicts`: one row per conflict of the last `maniac_apply` or `maniac_merge`.

use maniac_history::relations::{Field, Relation, Rows, Type};

use super::table_function::{Arguments, TableFunction};
use crate::errors::VfsResult;
use crate::session::Session;

const RELATION: Relation = Relation {
    name: "maniac_conflicts",
    description: "Lists the conflicts of this connection's last apply, merge, revert, pull or migration rollback.",
    columns: &[
        ("table_name", Type::Text),
        ("op", Type::Text),
        ("kind", Type::Text),
        ("key", Type::Text),
        ("old", Type::Text),
        ("new", Type::Text),
        ("current", Type::Text),
        ("resolution", Type::Text),
        ("reason", Type::Text),
        ("rules", Type::Text),
        ("remedy", Type::Text),
    ],
};

pub(crate) const CONFLICTS: TableFunction = TableFunction::new(RELATION, conflicts);

fn conflicts(session: &mut Session, _: &Arguments) -> VfsResult<Rows> {
    let rows = session.conflicts.clone().into_iter().map(|conflict| {
        Ok(vec![
            Field::Text(conflict.table),
            conflict.op.map_or(Field::Null, |op| Field::text(op.name())),
            Field::text(conflict.kind.name()),
            Field::Text(conflict.key),
            conflict.old.into(),
            conflict.new.into(),
            conflict.current.into(),
            Field::text(conflict.resolution.name()),
            conflict.reason.into(),
            Field::Text(serde_json::json!(conflict.rules).to_string()),
            conflict.remedy.into(),
        ])
    });
    Ok(Box::new(rows))
}

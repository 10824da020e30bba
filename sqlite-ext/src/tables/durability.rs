//! `maniac_durability`: one row per branch.

use maniac_history::relations::{Field, Relation, Rows, Type};

use super::table_function::{Arguments, TableFunction};
use crate::errors::VfsResult;
use crate::session::Session;

const RELATION: Relation = Relation {
    name: "maniac_durability",
    description: "Reports how far each branch's commits have progressed on this node.",
    columns: &[
        ("branch", Type::Text),
        ("written_version", Type::Integer),
        ("durable_version", Type::Integer),
        ("committed_version", Type::Integer),
        ("checkpoint_version", Type::Integer),
    ],
};

pub(crate) const DURABILITY: TableFunction = TableFunction::new(RELATION, durability);

fn durability(Session { database, .. }: &mut Session, _: &Arguments) -> VfsResult<Rows> {
    let rows = database
        .store()
        .cluster_node()
        .stages()?
        .into_iter()
        .map(|stages| {
            let versions = [
                Some(stages.written),
                Some(stages.durable),
                Some(stages.committed),
                stages.checkpointed,
            ];
            let versions = versions.map(|version| {
                version.map_or(Field::Null, |version| Field::Integer(version.0 as i64))
            });
            Ok([Field::Text(stages.branch)]
                .into_iter()
                .chain(versions)
                .collect())
        });
    Ok(Box::new(rows))
}

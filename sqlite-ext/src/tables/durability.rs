//! `maniac_durability`: one row per branch.

use maniac_base::Version;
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
    let branches = database.store().cluster_node().stages()?;
    let field = |version: Version| Field::Integer(version.0 as i64);
    let rows = branches.into_iter().map(move |stages| {
        Ok(vec![
            Field::Text(stages.branch),
            field(stages.written),
            field(stages.durable),
            field(stages.committed),
            stages.checkpointed.map_or(Field::Null, field),
        ])
    });
    Ok(Box::new(rows))
}

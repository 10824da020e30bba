//! `maniac_cluster`, with one row per node, and `maniac_durability`, with one row per branch.

use maniac_history::relations::{Field, Relation, Rows, Type};
use rusqlite::types::Value;

use super::table_function::TableFunction;
use crate::errors::VfsResult;
use crate::session::Session;

pub struct Cluster;

impl TableFunction for Cluster {
    const RELATION: Relation = maniac_inspect::CLUSTER;

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(maniac_inspect::cluster(database.store())?)
    }
}

pub struct Durability;

impl TableFunction for Durability {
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

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        let rows = database.store().cluster_node().stages()?.into_iter().map(|stages| {
            let versions = [Some(stages.written), Some(stages.durable), Some(stages.committed), stages.checkpointed];
            let versions =
                versions.map(|version| version.map_or(Field::Null, |version| Field::Integer(version.0 as i64)));
            Ok([Field::Text(stages.branch)].into_iter().chain(versions).collect())
        });
        Ok(Box::new(rows))
    }
}

//! `maniac_cluster`, with one row per node, and `maniac_durability`, with one row per branch.

use maniac_history::relations::{Field, Relation, Rows, Type};
use rusqlite::types::Value;

use super::table_function::TableFunction;
use crate::errors::VfsResult;
use crate::vfs::Database;

pub struct Cluster;

impl TableFunction for Cluster {
    const RELATION: Relation = Relation {
        name: "maniac_cluster",
        description: "Lists the cluster's nodes as this node sees them.",
        columns: &[
            ("node", Type::Integer),
            ("role", Type::Text),
            ("address", Type::Text),
            ("is_local", Type::Integer),
            ("term", Type::Integer),
            ("version", Type::Integer),
            ("lag_versions", Type::Integer),
            ("last_contact_ms", Type::Integer),
        ],
    };

    fn rows(database: &mut Database, _: &[Option<Value>]) -> VfsResult<Rows> {
        let (store, head) = (database.store(), database.store().head());
        let nodes = maniac_raft::nodes(store)?;
        let number = |number: Option<u64>| number.map_or(Field::Null, |number| Field::Integer(number as i64));
        let rows = nodes.into_iter().map(move |node| {
            Ok(vec![
                number(Some(node.id)),
                Field::Text(node.role),
                Field::Text(node.address),
                number(Some(node.is_here.into())),
                number(Some(node.term)),
                number(node.version),
                number(node.version.map(|version| head.0.saturating_sub(version))),
                number(node.silent_ms),
            ])
        });
        Ok(Box::new(rows))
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

    fn rows(database: &mut Database, _: &[Option<Value>]) -> VfsResult<Rows> {
        let rows = database.store().cluster_node().stages()?.into_iter().map(|stages| {
            let versions = [Some(stages.written), Some(stages.durable), Some(stages.committed), stages.checkpointed];
            let versions =
                versions.map(|version| version.map_or(Field::Null, |version| Field::Integer(version.0 as i64)));
            Ok([Field::Text(stages.branch)].into_iter().chain(versions).collect())
        });
        Ok(Box::new(rows))
    }
}

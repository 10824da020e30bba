//! `maniac_cluster`: the nodes of the store's cluster, as this one sees them. `maniac_durability`: how far each branch's commits
//! have come here.

use maniac_history::relations::{Field, Relation, Rows, Type};
use rusqlite::types::Value;

use super::table_function::TableFunction;
use crate::errors::VfsResult;
use crate::vfs::Database;

pub struct Cluster;

impl TableFunction for Cluster {
    const RELATION: Relation = Relation {
        name: "maniac_cluster",
        columns: &[
            ("node", Type::Integer),
            ("role", Type::Text),
            ("address", Type::Text),
            ("is_here", Type::Integer),
            ("term", Type::Integer),
            ("version", Type::Integer),
            ("versions_behind", Type::Integer),
            ("silent_ms", Type::Integer),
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
        columns: &[
            ("branch", Type::Text),
            ("written", Type::Integer),
            ("durable", Type::Integer),
            ("committed", Type::Integer),
            ("checkpointed", Type::Integer),
        ],
    };

    fn rows(database: &mut Database, _: &[Option<Value>]) -> VfsResult<Rows> {
        let rows = database.store().stages()?.into_iter().map(|stages| {
            let versions = [Some(stages.written), Some(stages.durable), Some(stages.committed), stages.checkpointed];
            let versions =
                versions.map(|version| version.map_or(Field::Null, |version| Field::Integer(version.0 as i64)));
            Ok([Field::Text(stages.branch)].into_iter().chain(versions).collect())
        });
        Ok(Box::new(rows))
    }
}

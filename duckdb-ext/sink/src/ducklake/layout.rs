//! Compares the partitions and the sort order of a lake's tables with those of their mappings.
//!
//! A mapping gives them as clauses of ALTER TABLE.

use std::collections::HashSet;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Name, Sql, sql};

use super::connection::LakeConnection;
use super::files::own_tables;
use crate::{Connection, repairs};

/// Returns the clauses that set a table's layout.
pub(super) fn clauses(table: &MirrorTable) -> Vec<Sql> {
    match &table.projection {
        Some(projection) => projection.lake_layout(),
        None => Vec::new(),
    }
}

/// Returns true if one of the clauses sets partitions.
pub(super) fn has_partitions(layout: &[Sql]) -> bool {
    layout
        .iter()
        .any(|clause| clause.starts_with("SET PARTITIONED BY"))
}

/// Returns true if one of the clauses sets a sort order.
pub(super) fn has_order(layout: &[Sql]) -> bool {
    layout
        .iter()
        .any(|clause| clause.starts_with("SET SORTED BY"))
}

/// Returns the names of the mirror's committed tables that have partitions.
pub(super) fn partitioned_tables(connection: &Connection) -> Result<HashSet<Name>> {
    let catalog = connection.target.metadata();
    let keys = sql!(
        "{catalog}.ducklake_partition_column JOIN {catalog}.ducklake_partition_info USING (partition_id, table_id)"
    );
    tables_with(connection, &keys)
}

/// Returns the names of the mirror's committed tables that have a sort order.
fn sorted_tables(connection: &Connection) -> Result<HashSet<Name>> {
    let keys = sql!("{}.ducklake_sort_info", connection.target.metadata());
    tables_with(connection, &keys)
}

/// Returns the names of the mirror's tables that have a current row in a relation of the catalog.
fn tables_with(connection: &Connection, relation: &Sql) -> Result<HashSet<Name>> {
    let names = connection.session.query(&sql!(
        "SELECT table_name FROM {} SEMI JOIN (SELECT table_id FROM {relation} WHERE end_snapshot IS NULL) USING (table_id)",
        own_tables(&connection.target)
    ))?;
    Ok(names
        .into_iter()
        .flatten()
        .flatten()
        .map(Name::from)
        .collect())
}

/// Sets the layout of each table that lacks its partitions or its order. Earlier releases lost them
/// in a reload, and a client can reset them. Existing files stay as they are.
pub(super) fn restore(
    lake: &mut LakeConnection,
    tables: &[&MirrorTable],
    version: Version,
) -> Result<()> {
    if tables.is_empty() {
        return Ok(());
    }
    let partitioned = partitioned_tables(&lake.connection)?;
    let sorted = sorted_tables(&lake.connection)?;

    for table in tables {
        let layout = clauses(table);
        let lacks_partitions = has_partitions(&layout) && !partitioned.contains(&table.name);
        let lacks_order = has_order(&layout) && !sorted.contains(&table.name);
        if !lacks_partitions && !lacks_order {
            continue;
        }
        let target = &lake.connection.target;
        repairs::report(target, &table.name, "it lacks the layout of its mapping");
        let name = target.table(&table.name);
        lake.transaction("layout restored", Some(version), |connection| {
            for clause in &layout {
                connection
                    .session
                    .run(&sql!("ALTER TABLE {name} {clause}"))?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

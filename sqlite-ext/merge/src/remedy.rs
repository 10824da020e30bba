//! Finds the conflicts that disappear once both branches have the same schema.
//!
//! The log has no statements, so a merge cannot run a migration on the other branch's rows. The
//! application's own migration can, and afterwards only rows remain to be merged.
//!
//! The *remedy* of such a conflict is its advice on which branch to migrate first.

use std::collections::BTreeSet;

use maniac_sqlite_format::Schema;
use maniac_store::Snapshot;

use crate::conflict::{Conflict, Kind};
use crate::error::Result;
use crate::schema_version::SchemaVersion;
use crate::three_way::ThreeWay;

/// Says in each such conflict which branch to migrate first. `source` is the name of their branch.
pub(crate) fn add(
    ThreeWay { base, ours, theirs }: ThreeWay<&Snapshot>,
    source: &str,
    conflicts: &mut [Conflict],
) -> Result<()> {
    let base_version = SchemaVersion::read(base)?;
    let our_version = SchemaVersion::read(ours)?;
    let their_version = SchemaVersion::read(theirs)?;
    if our_version == their_version {
        return Ok(());
    }

    let target = ours.store().refs().branch_by_id(ours.branch())?.name;
    let migrate = |behind: &str, ahead: &str| {
        format!(
            "migrate {behind} first: run the migration of {ahead} on {behind}, and then merge again"
        )
    };
    // A branch that still has the base's schema is the one that lacks the migration.
    let remedy = if our_version == base_version {
        migrate(&target, source)
    } else if their_version == base_version {
        migrate(source, &target)
    } else {
        format!(
            "migrate both branches first: give {target} and {source} the same schema, and then merge again"
        )
    };
    for conflict in conflicts {
        let comes_from_schema = match conflict.kind {
            // These are an object that both branches changed, and an invalid merged schema. One
            // that suggests a rule, as for a search index, is about rows.
            Kind::Schema | Kind::Broken => conflict.rules.is_empty(),
            // Under equal constraints, a violation comes from the rows, and no migration helps.
            Kind::Constraint => {
                constraints_of(&our_version.schema, &conflict.table)
                    != constraints_of(&their_version.schema, &conflict.table)
            }
            _ => false,
        };
        if comes_from_schema {
            conflict.remedy = Some(remedy.clone());
        }
    }
    Ok(())
}

/// Returns the definitions of a table and of its unique indexes.
fn constraints_of<'s>(schema: &'s Schema, table: &str) -> BTreeSet<&'s str> {
    schema
        .rows
        .iter()
        .filter(|row| row.table_name == table)
        .filter(|row| row.kind == "table" || row.is_unique_index())
        .filter_map(|row| row.sql.as_deref())
        .collect()
}

//! Finds the rows that one side seems to have updated, while the other side changes them or refers
//! to them. For these alone it matters whether the update is a new row under a reused id.

use std::collections::{BTreeMap, BTreeSet};

use maniac_changeset::{Change, Op, Record, TableHeader};
use maniac_sqlite_format::{Schema, TableKind};
use maniac_store::Snapshot;

use super::key::integer_key;
use super::reused_keys::ReusedKeys;
use crate::error::Result;
use crate::key_filter::KeyFilter;
use crate::spool::Spool;

/// Returns the ids by table. `other` has the changes of `snapshot`, whose schema is `schema`.
pub fn find(
    own: &Spool,
    other: &Spool,
    snapshot: &Snapshot,
    schema: &Schema,
) -> Result<BTreeMap<String, BTreeSet<i64>>> {
    let has_ids = |name: &&str| {
        schema.table(name).is_some_and(|table| table.kind == TableKind::Ordinary && table.rowid_alias.is_some())
    };
    let updated = own.sections().iter().filter(|section| section.updates > 0);
    let tables = BTreeSet::from_iter(updated.map(|section| section.header().name).filter(has_ids));
    let mut shared = BTreeMap::<_, BTreeSet<_>>::new();
    if tables.is_empty() || other.rows() == 0 {
        return Ok(shared);
    }
    let updated_id = |header: &TableHeader<'_>, change: &Change<'_>| {
        (change.op == Op::Update && tables.contains(header.name)).then(|| integer_key(header, change)).flatten()
    };
    let (mut filter, mut used, keys) =
        (KeyFilter::with_capacity(own.rows()), shared.clone(), ReusedKeys::new(snapshot, schema)?);
    own.for_each(&mut |header, change| {
        if let Some(id) = updated_id(&header, &change) {
            filter.insert(&(header.name, id));
        }
    })?;
    other.for_each(&mut |header, change| {
        let mut add = |table: &str, id: Option<i64>| {
            if let Some(id) = id.filter(|id| filter.may_contain(&(table, *id))) {
                used.entry(table.to_owned()).or_default().insert(id);
            }
        };
        add(header.name, integer_key(&header, &change));
        for (table, key) in keys.parents(&header, &change) {
            add(&table, Record::parse(&key, 1).ok().and_then(|key| key.values().next()??.as_integer()));
        }
    })?;
    if !used.is_empty() {
        own.for_each(&mut |header, change| {
            if let Some(id) =
                updated_id(&header, &change).filter(|id| used.get(header.name).is_some_and(|ids| ids.contains(id)))
            {
                shared.entry(header.name.to_owned()).or_default().insert(id);
            }
        })?;
    }
    Ok(shared)
}

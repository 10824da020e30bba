//! Runs the work between the batches of a [tiered mirror](maniac_sink::tiered)'s lake tier.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::Name;
use maniac_sink::tiered::{LakeInventory, LakeTable, StoredDefinition, TierLink};
use maniac_sink::{CatalogFiles, Connection, snapshot_at_version};

use crate::applier::Applier;
use crate::tiers::lake_definition::{self, StoreOutcome};
use crate::tiers::planner::{TierPlanner, has_rule};

/// The event after which the lake tier sends the hot tier a new
/// [inventory](maniac_sink::tiered::LakeInventory).
#[derive(Clone, Copy, PartialEq)]
pub enum InventoryTrigger {
    /// A flush. The tiering rules are not evaluated again.
    Flush,
    /// Maintenance. The planner evaluates the tiering rules, and may use cached ranges.
    Maintenance,
    /// A user's call. The planner evaluates the tiering rules without its cache.
    Call,
}

pub(crate) struct LakeTier {
    link: Arc<TierLink>,
    /// Files with this id or a higher one were written after the last inventory.
    next_file: i64,
    planner: TierPlanner,
}

impl LakeTier {
    pub(crate) fn new(link: Arc<TierLink>) -> LakeTier {
        LakeTier {
            link,
            // The files that exist at the start do not count as newly written.
            next_file: i64::MAX,
            planner: TierPlanner::default(),
        }
    }

    /// Sends the hot tier a new inventory. It does so even if a tiering rule fails.
    pub(crate) fn publish_inventory(
        &mut self,
        applier: &mut Applier,
        trigger: InventoryTrigger,
    ) -> Result<()> {
        applier.reconcile()?;
        let snapshot = snapshot_at_version(applier.connection(), applier.version())?;
        self.publish_snapshot(applier, snapshot, trigger)
    }

    /// Like [`LakeTier::publish_inventory`], for the snapshot that the applier's state describes.
    pub(crate) fn publish_snapshot(
        &mut self,
        applier: &Applier,
        snapshot: i64,
        trigger: InventoryTrigger,
    ) -> Result<()> {
        let connection = applier.connection();
        let Connection {
            session, target, ..
        } = connection;
        let link = &self.link;
        let state = applier.state();
        let mirrored = Vec::from_iter(state.tables.iter().map(|table| &**table));
        let partitioned = state.views.partitioned_tables(&state.tables);
        let described = Vec::from_iter(mirrored.iter().copied().chain(&partitioned));
        // `written` has the bytes of the files since `next_file`, by table.
        let CatalogFiles {
            mut files,
            written,
            next_id,
        } = CatalogFiles::read(
            session,
            target,
            &described,
            &link.rules().age_column,
            self.next_file,
        )?;
        self.next_file = next_id;

        // Describe each table. It keeps its old ranges and its counters from the last inventory.
        let last = link.inventory();
        let mut describe = |table: &MirrorTable, last: Option<&LakeTable>| {
            let (old, mut sums) = last
                .map(|last| (last.old.clone(), last.written))
                .unwrap_or_default();
            let sum = if trigger == InventoryTrigger::Maintenance {
                &mut sums.by_compactions
            } else {
                &mut sums.by_flushes
            };
            *sum += written.get(&table.name).unwrap_or(&0);
            let files = files.remove(&table.name).unwrap_or_default();
            let has_rejects = applier.rejects().may_have(&table.name);
            LakeTable {
                table: table.clone(),
                has_rejects,
                files,
                old,
                written: sums,
            }
        };
        let mut tables: HashMap<Name, LakeTable> = HashMap::new();
        for table in mirrored {
            let last = last.as_ref().and_then(|last| last.table(&table.source));
            tables.insert(table.source.clone(), describe(table, last));
        }
        let mut views: HashMap<Name, LakeTable> = HashMap::new();
        for view in &partitioned {
            let last = last.as_ref().and_then(|last| last.views.get(&view.name));
            let last = last.filter(|last| last.table == *view);
            views.insert(view.name.clone(), describe(view, last));
        }

        // A user's call evaluates the tiering rules without the planner's cached ranges, and a
        // flush does not evaluate them at all.
        if trigger == InventoryTrigger::Call {
            self.planner = TierPlanner::default();
        }
        let decided = match trigger {
            InventoryTrigger::Flush => Ok(()),
            _ => {
                let source = applier.source();
                let of_tables = self.planner.decide(connection, source, link, &mut tables);
                let own = views.values_mut().filter(|view| has_rule(link, view));
                of_tables.and(self.planner.apply_rules(connection, source, link, own))
            }
        };
        // A view without a rule ages with its first table.
        for view in views.values_mut().filter(|view| !has_rule(link, view)) {
            view.old = match tables.get(&view.table.source) {
                Some(first) if view.table.key_is_rowid => first.old.clone(),
                _ => None,
            };
        }
        link.publish(LakeInventory {
            snapshot,
            version: applier.version(),
            tables,
            views,
        });
        decided
    }

    fn is_published(&self, applier: &Applier) -> bool {
        let inventory = self.link.inventory();
        inventory.is_some_and(|inventory| inventory.version == applier.version())
    }

    /// After a flush, publishes an inventory.
    pub(crate) fn publish_flush(&mut self, applier: &mut Applier) -> Result<()> {
        if self.is_published(applier) {
            return Ok(());
        }
        self.publish_inventory(applier, InventoryTrigger::Flush)
    }

    /// After a flush or a change of the definition, stores that and publishes an inventory.
    pub(crate) fn sync(&mut self, applier: &mut Applier) -> Result<()> {
        if self.is_published(applier) && !self.link.has_unstored_definition() {
            return Ok(());
        }
        // Publish the inventory even after a failure, and return the first error.
        let stored = self.store_definition(applier);
        let published = self.publish_inventory(applier, InventoryTrigger::Flush);
        stored.and(published)
    }

    /// Stores the hot tier's definition and histories in the lake, unless that must be deferred.
    pub(crate) fn store_definition(&self, applier: &mut Applier) -> Result<()> {
        let changes = self.link.definition_changes();
        if let StoreOutcome::Stored(number) = lake_definition::store(applier, &self.link.hot)? {
            self.link
                .record_stored(StoredDefinition { number, changes });
        }
        Ok(())
    }
}

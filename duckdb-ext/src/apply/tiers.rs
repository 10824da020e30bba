//! What the appliers of a tiered mirror do between batches. That of the lake tells what it has; the hot one moves rows accordingly.

use std::collections::HashMap;

use super::Applier;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::schema::MirrorTable;
use crate::target::tiering::{LakeTable, Survey};
use crate::target::{Catalogued, Connection, snapshot_showing};

/// What has happened since the last survey.
#[derive(Clone, Copy, PartialEq)]
pub enum Occasion {
    /// What is old stays as it was decided.
    Flush,
    Maintenance,
    /// Somebody has asked: nothing is taken from earlier decisions.
    Call,
}

impl Applier {
    /// Has the hot half learn what the lake has now. Where a rule for a table fails, the others count nevertheless.
    pub fn survey(&mut self, occasion: Occasion) -> Result<()> {
        self.make_sure()?;
        let connection = self.writer.connection();
        let Some(placement) = &mut self.placement else { return Ok(()) };
        let (Connection { session, target, .. }, link) = (connection, placement.link.clone());
        let snapshot = snapshot_showing(connection, self.version)?;
        let Catalogued { mut files, written, next_id } =
            Catalogued::read(session, target, &self.tables, &link.rules.age_by, placement.next_file)?;
        placement.next_file = next_id;
        let last = link.survey();
        let tables = self.tables.iter().map(|table| {
            let last = last.as_ref().and_then(|last| last.table(&table.source));
            let (old, mut sums) = last.map(|last| (last.old.clone(), last.written)).unwrap_or_default();
            let sum = if occasion == Occasion::Maintenance { &mut sums.by_compactions } else { &mut sums.by_flushes };
            *sum += written.get(&table.name).unwrap_or(&0);
            let (files, has_rejects) =
                (files.remove(&table.name).unwrap_or_default(), self.rejects.may_have(&table.name));
            let lake = LakeTable { table: (**table).clone(), has_rejects, files, old, written: sums };
            (table.source.to_ascii_lowercase(), lake)
        });
        let mut tables: HashMap<String, LakeTable> = tables.collect();
        if occasion == Occasion::Call {
            placement.forget();
        }
        let decided = match occasion {
            Occasion::Flush => Ok(()),
            _ => placement.decide(connection, &*self.source, &mut tables),
        };
        link.publish(Survey { snapshot, version: self.version, tables });
        decided
    }

    /// Whether `tend_tiers` has something to do at once.
    pub fn has_move(&self) -> bool {
        self.writer.has_move(self.version)
    }

    /// To be called after each batch. The lake takes the hot half's mappings and tells of its flushes; the hot half makes one move.
    pub fn tend_tiers(&mut self) -> Result<()> {
        self.make_sure()?;
        let Some(link) = self.placement.as_ref().map(|placement| placement.link.clone()) else {
            let moved = self.writer.make_move(&self.tables, &*self.source, self.version);
            // It may have been committed nevertheless.
            return moved.or_else(|error| self.writer.learn(&self.tables).and(Err(error)));
        };
        let mut is_news = link.survey().is_none_or(|survey| survey.version != self.version);
        let mut mapped = Ok(());
        let with_schema = |tables| (tables, self.source.tables(self.version).unwrap_or_default());
        let attempt = link.new_mappings(self.version).map(with_schema);
        if let Some(attempt) = attempt.filter(|attempt| link.refused().as_ref() != Some(attempt)) {
            let tables = &attempt.0;
            if tables != self.mappings() {
                mapped =
                    self.configure(Config { tables: tables.clone(), ..self.config().clone() }, &|_, _| ()).map(drop);
                is_news = true;
            }
            match &mapped {
                // Tables that the lake can't show so stay hot, until the source has another schema.
                Err(Error::Mapping { .. }) => link.refuse(attempt),
                Err(error) if !error.is_final() => {}
                _ => link.took(tables),
            }
        }
        if is_news { mapped.and(self.back_up_hot_tier()).and(self.survey(Occasion::Flush)) } else { mapped }
    }

    /// The tables of the hot half, with the names of the hot part and the delta of those that are read from the lake too.
    pub fn native_parts(&self) -> Vec<(MirrorTable, Option<[String; 2]>)> {
        self.tables.iter().map(|table| ((**table).clone(), self.writer.native_parts(&table.name))).collect()
    }
}

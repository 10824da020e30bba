//! What is known about one side's way from the merge base to the new release.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use maniac_changeset::{Op, Target};
use maniac_history::columns;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::sql_value;
use maniac_store::Snapshot;
use rusqlite::Connection;

use super::edits::Edits;
use super::row::Cell;
use super::timeline::{Period, Phase, Timeline};
use crate::error::Result;
use crate::identity::ids::NewIds;
use crate::identity::relocation::relocated;
use crate::planner::changes;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;

pub const OURS: usize = 0;
pub const THEIRS: usize = 1;
/// How long before its commit an upgrade may have read the clock.
const CLOCK_SLACK_SECONDS: i64 = 5;

pub struct Side {
    /// The state at the end of the last upgrade.
    pub snapshot: Snapshot,
    pub upgraded: Connection,
    pub head_snapshot: Snapshot,
    pub head: Connection,
    /// The edits before the last upgrade.
    pub edits: Edits,
    /// True if some of these may be steps of an upgrade.
    pub is_mixed: bool,
    /// The tables in which upgrades have inserted or deleted rows, with the number of inserts.
    pub refilled: HashMap<String, u64>,
    /// By table and column, the number of rows that the last upgrade of it has updated.
    pub converted: HashMap<(String, String), u64>,
    /// The row changes of each upgrade.
    pub upgrades: Vec<Spool>,
    times: Vec<RangeInclusive<i64>>,
}

impl Side {
    pub fn read(Timeline(periods): &Timeline, head: &Snapshot) -> Result<Side> {
        let snapshot = periods.last().map_or(head, |last| &last.to).clone();
        let mut side = Side {
            upgraded: to_snapshot(&snapshot)?,
            head: to_snapshot(head)?,
            snapshot,
            head_snapshot: head.clone(),
            edits: Edits::default(),
            is_mixed: periods.iter().any(|period| period.phase == Phase::Mixed),
            refilled: HashMap::new(),
            converted: HashMap::new(),
            upgrades: Vec::new(),
            times: Vec::new(),
        };
        periods.iter().try_for_each(|period| match period.phase {
            Phase::Upgrade => side.add_upgrade(period),
            Phase::Edits | Phase::Mixed => side.edits.add(&period.from, &period.to),
        })?;
        Ok(side)
    }

    /// Moves rows to other ids, as if the upgrade had assigned those.
    pub fn relocate(&mut self, ids: &NewIds, rules: &Rules) -> Result<()> {
        self.snapshot = relocated(&self.snapshot, ids, rules)?;
        self.head_snapshot = relocated(&self.head_snapshot, ids, rules)?;
        (self.upgraded, self.head) = (to_snapshot(&self.snapshot)?, to_snapshot(&self.head_snapshot)?);
        Ok(())
    }

    fn add_upgrade(&mut self, Period { from, to, seconds, .. }: &Period) -> Result<()> {
        self.times.extend(seconds.iter().map(|seconds| seconds.start() - CLOCK_SLACK_SECONDS..=seconds.end() + 1));
        let (schema, mut counts) = (schema_of(to)?, HashMap::<_, u64>::new());
        let (rows, _) = changes(from, to)?;
        rows.for_each(&mut |header, change| {
            let table = Target::of(&header).table.to_owned();
            let Some(new) = change.new.filter(|_| change.op == Op::Update) else {
                *self.refilled.entry(table).or_default() += u64::from(change.op == Op::Insert);
                return;
            };
            let written = columns(&schema, &header).into_iter().zip(new.values()).filter(|(_, value)| value.is_some());
            written.for_each(|(column, _)| *counts.entry((table.clone(), column)).or_default() += 1);
        })?;
        self.converted.extend(counts);
        self.upgrades.push(rows);
        Ok(())
    }

    /// Returns true if an upgrade has changed rows of the table.
    pub fn has_written(&self, table: &str) -> bool {
        self.refilled.contains_key(table) || self.converted.keys().any(|(written, _)| written == table)
    }

    /// Returns true if a value is the time of an upgrade, as a text, a Julian day or a Unix time.
    pub fn is_upgrade_time(&self, value: &Cell) -> Result<bool> {
        let mut select = self.upgraded.prepare("SELECT CAST(ifnull(strftime('%s', ?1), ?1) AS INTEGER)")?;
        let time: Option<i64> = select.query_row([sql_value(value)], |row| row.get(0))?;
        let mut seconds = (0..4).filter_map(|unit| Some(time? / 1000_i64.pow(unit)));
        Ok(seconds.any(|second| self.times.iter().any(|times| times.contains(&second))))
    }
}

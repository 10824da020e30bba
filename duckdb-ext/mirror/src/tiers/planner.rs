//! Decides which rows may leave the hot tier: those that are old, match no active
//! [warm-up rule](maniac_model::config::WarmUpRule), and are rarely read.
//!
//! The result is a set of [ranges](maniac_sink::Ranges) of each table's
//! [tiering key](maniac_sink::tiered::TieringKey).

use std::collections::HashMap;

use maniac_duckdb_host::{Row, Session};
use maniac_model::config::{TierRules, WarmUpRule};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Tables;
use maniac_model::source::{Source, now_ms};
use maniac_model::sql::{Name, Sql, literal, sql};
use maniac_sink::tiered::{DataFile, LakeTable, TierLink, TieringKey, time_column, time_in};
use maniac_sink::{Connection, Ranges, Target};

use crate::tiers::clock::condition_at;

/// The ranges of a warm-up rule are cached for this long, because finding them may scan the table.
const WARM_UP_CACHE_MS: i64 = 60 * 60 * 1000;

/// Decides which rows may leave the hot tier, and caches ranges between two inventories.
#[derive(Default)]
pub(crate) struct TierPlanner {
    /// For each table, the ranges of its active warm-up rule and the time when they were computed.
    warm_ranges: HashMap<Name, (Ranges, i64)>,
}

impl TierPlanner {
    /// Sets each table's `old` ranges, whose rows may leave the hot tier. A table whose rules fail
    /// gets none and stays as it is; the first such error is returned.
    pub(crate) fn decide(
        &mut self,
        connection: &Connection,
        source: &dyn Source,
        link: &TierLink,
        tables: &mut HashMap<Name, LakeTable>,
    ) -> Result<()> {
        let outcome = self.apply_rules(connection, source, link, tables.values_mut());

        // Keep the ranges hot that queries read often.
        if let Some(tracker) = &link.tracker {
            let mut tracker = tracker.lock();
            let slices = |lake: &LakeTable| {
                TieringKey::of(&link.rules(), &lake.table)
                    .map(|tiering_key| lake.slices(tiering_key))
            };
            tracker.set_tables(
                tables
                    .iter()
                    .filter_map(|(name, lake)| Some((name.clone(), slices(lake)?))),
            );
            // Only a slice with some old rows can be kept hot by its reads.
            let has_some = |old: &Ranges, keys| old.without(&Ranges::from_iter([keys])) != *old;
            tracker.evaluate(
                |name, keys| {
                    tables[name]
                        .old
                        .as_ref()
                        .is_some_and(|old| has_some(old, keys))
                },
                now_ms(),
            );
            for (name, lake) in tables {
                lake.old = lake.old.as_ref().map(|old| old.without(&tracker.hot(name)));
            }
        }
        outcome
    }

    /// Like [`Self::decide`], without regard to reads.
    pub(crate) fn apply_rules<'t>(
        &mut self,
        connection: &Connection,
        source: &dyn Source,
        link: &TierLink,
        tables: impl Iterator<Item = &'t mut LakeTable>,
    ) -> Result<()> {
        let mut outcome = Ok(());
        for lake in tables {
            match self.old_ranges(connection, source, link, lake) {
                Ok(old) => lake.old = Some(old),
                Err(error) => {
                    lake.old = None;
                    if outcome.is_ok() {
                        outcome = Err(error);
                    }
                }
            }
        }
        outcome
    }

    /// Returns the ranges of one table that are old and match no active warm-up rule.
    fn old_ranges(
        &mut self,
        connection: &Connection,
        source: &dyn Source,
        link: &TierLink,
        lake: &LakeTable,
    ) -> Result<Ranges> {
        let rules = &link.rules();
        let name = &lake.table.name;
        let now = now_ms();
        // Rows from after this time are young.
        let young_ms = now - rules.hot.as_millis() as i64;
        let time = match rules.age_column.get(name) {
            Some(column) => {
                Some(time_column(&lake.table, column).ok_or_else(|| no_age_column(name, column))?)
            }
            None => None,
        };
        // A view without a key stays in the hot tier, and so does a table without a tiering key.
        if lake.table.key.is_empty() {
            return Ok(Ranges::default());
        }
        let Some(tiering_key) = TieringKey::of(rules, &lake.table) else {
            return Ok(Ranges::default());
        };

        // Rows above the lake's maximum key stay hot until they are flushed.
        let max = lake.span().map(|(_, max)| max);
        let old = match (tiering_key, time) {
            // Without an age column, the old rows are those up to the last rowid that the table had
            // at that time.
            (TieringKey::Rowid, None) => {
                Ranges::up_to(max.min(source.last_rowid(young_ms, &lake.table.source)?))
            }
            // With an age column, all ranges are old except those that contain a young row.
            (TieringKey::Rowid, Some(time)) => {
                let is_young = sql!(
                    "{} > make_timestamp({})",
                    time_in(&lake.table, time),
                    young_ms * 1000
                );
                Ranges::up_to(max).without(&ranges_where(connection, lake, tiering_key, &is_young)?)
            }
            // The positions are times. The old range ends at the newest old time that a file may
            // have.
            (TieringKey::Time(_), _) => {
                let last_old = |file: &DataFile| match file.times {
                    Some((oldest, newest)) => (oldest <= young_ms).then_some(newest.min(young_ms)),
                    None => (!file.has_only_null_times).then_some(young_ms),
                };
                Ranges::up_to(lake.files.iter().filter_map(last_old).max())
            }
            // The whole table is old as soon as the lake has any of its rows.
            (TieringKey::Whole, _) => Ranges::up_to(max.map(|_| i64::MAX)),
        };

        let Some(rule) = warm_up_rule(rules, name) else {
            return Ok(old);
        };
        let warm_up_ranges = self
            .warm_up_ranges(connection, lake, tiering_key, rule, now)
            .map_err(|error| match error {
                // DuckDB has rejected the user's condition, so say how to replace it.
                Error::Database { .. } => failed_condition(name, rule, &error),
                error => error,
            })?;
        Ok(old.without(&warm_up_ranges))
    }

    /// Returns the ranges that a warm-up rule keeps hot now, which are none outside its season.
    fn warm_up_ranges(
        &mut self,
        connection: &Connection,
        lake: &LakeTable,
        tiering_key: TieringKey,
        rule: &WarmUpRule,
        now: i64,
    ) -> Result<Ranges> {
        let name = &lake.table.name;
        let Some(time) = rule.time_in_season(now) else {
            // Bind the condition of an inactive rule too, so that a mistake is reported early.
            return ranges_where(
                connection,
                lake,
                tiering_key,
                &sql!("false AND ({}\n)", Sql::unchecked(&rule.condition)),
            );
        };
        if let Some((keys, computed_at)) = self.warm_ranges.get(name)
            && now - computed_at < WARM_UP_CACHE_MS
        {
            return Ok(keys.clone());
        }
        // During the lead time, the condition is evaluated as of the season's start.
        let condition = if time == now {
            Sql::unchecked(&rule.condition)
        } else {
            condition_at(&connection.session, &rule.condition, time)?
        };
        let keys = ranges_where(connection, lake, tiering_key, &condition)?;
        self.warm_ranges.insert(name.clone(), (keys.clone(), now));
        Ok(keys)
    }
}

/// Returns true if `age_column` or `keep_hot` names the table.
pub(crate) fn has_rule(link: &TierLink, lake: &LakeTable) -> bool {
    let rules = link.rules();
    let name = &lake.table.name;
    rules.age_column.get(name).is_some() || warm_up_rule(&rules, name).is_some()
}

/// Checks the rules against the tables of a mirror that is about to get tiers, which are in
/// `target`, and against the names of its partitioned views.
pub(crate) fn check_rules(
    session: &Session,
    rules: &TierRules,
    target: &Target,
    tables: &Tables,
    views: &[Name],
) -> Result<()> {
    let names = Vec::from_iter(tables.iter().map(|table| &table.name).chain(views));
    check_table_names(rules, &names)?;
    for table in tables.iter() {
        let name = &table.name;
        if let Some(column) = rules.age_column.get(name)
            && time_column(table, column).is_none()
        {
            return Err(no_age_column(name, column));
        }
        if let Some(rule) = warm_up_rule(rules, name) {
            let condition = Sql::unchecked(&rule.condition);
            let query = sql!("FROM {} WHERE ({condition}\n)", target.table(name));
            session
                .bind(&query)
                .map_err(|error| failed_condition(name, rule, &error))?;
        }
    }
    Ok(())
}

/// Checks that each table which a rule names is among the mirror's `tables`.
///
/// # Errors
/// Returns an input error that names the option and the table.
pub fn check_table_names(rules: &TierRules, tables: &[&Name]) -> Result<()> {
    let aged = rules
        .age_column
        .0
        .iter()
        .map(|(table, _)| ("age_column", table));
    let kept = rules.warm_up.0.iter().map(|(table, _)| ("keep_hot", table));
    for (option, table) in aged.chain(kept) {
        if !tables.iter().any(|name| *name == table) {
            return Err(Error::input(format!(
                "{option}: the mirror has no table {table}, only {}. A view must have partition_by, \
                 and exist or be in the configuration. The mirror remembers this option, so give \
                 another value, or {option} := NULL",
                Name::join(tables.iter().copied(), ", ")
            )));
        }
    }
    Ok(())
}

fn warm_up_rule<'r>(rules: &'r TierRules, table: &Name) -> Option<&'r WarmUpRule> {
    let mut rules = rules.warm_up.0.iter();
    let (_, rule) = rules.find(|(name, _)| name == table)?;
    Some(rule)
}

fn failed_condition(name: &str, rule: &WarmUpRule, error: &Error) -> Error {
    Error::input(format!(
        "keep_hot: {} fails on {name}: {}. The mirror remembers this option, \
         so give another value, or keep_hot := NULL",
        literal(rule.condition.trim()),
        error.summary()
    ))
}

fn no_age_column(name: &str, column: &str) -> Error {
    Error::input(format!(
        "age_column: {name} has no DATE or TIMESTAMP that is called {column}. The mirror \
         remembers this option, so give another value, or age_column := NULL"
    ))
}

/// Returns key ranges that cover all rows matching a condition. Ranges in adjacent slices are
/// merged.
fn ranges_where(
    Connection {
        session, target, ..
    }: &Connection,
    lake: &LakeTable,
    tiering_key: TieringKey,
    condition: &Sql,
) -> Result<Ranges> {
    let table = &lake.table;
    // Shifting a position by `bits` gives the number of its slice.
    let bits = lake.slice_bits();
    let key = tiering_key.position(table);
    let rows = session.query(&sql!(
        "SELECT min({key})::VARCHAR, max({key})::VARCHAR FROM {} WHERE ({condition}\n) GROUP BY {key} >> {bits} ORDER BY min({key})",
        target.table(&table.name)
    ))?;
    let mut spans: Vec<(i64, i64)> = Vec::new();
    for mut row in rows.into_iter().map(Row::from) {
        // The group of the rows whose key is NULL has no bounds.
        let min = row.optional()?;
        let max = row.optional()?;
        if let (Some(min), Some(max)) = (min, max) {
            spans.push((min, max));
        }
    }
    // Also cover the space between the spans of two adjacent slices.
    let between = spans
        .windows(2)
        .map(|pair| (pair[0].1, pair[1].0))
        .filter(|(last, next)| (last >> bits) + 1 == next >> bits);
    Ok(between.chain(spans.iter().copied()).collect())
}

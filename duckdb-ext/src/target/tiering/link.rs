//! What the two halves of a tiered mirror tell each other.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use maniac_base::Version;
use parking_lot::Mutex;

use super::rules::Rules;
use super::survey::Survey;
use super::temperature::Thermometer;
use crate::host::{FilterFunction, NumberSet};
use crate::schema::Mappings;
use crate::source::{SourceTable, now_ms};
use crate::target::Target;

pub struct Link {
    pub rules: Rules,
    /// Where the lake's half is.
    pub lake: Target,
    pub hot: Target,
    pub thermometer: Option<Mutex<Thermometer>>,
    told: Mutex<Told>,
}

#[derive(Default)]
struct Told {
    survey: Option<Arc<Survey>>,
    /// Those that somebody may still have.
    earlier: Vec<Weak<Survey>>,
    /// The snapshots that views read.
    pinned: BTreeSet<i64>,
    /// Batches of the hot half that the lake lacks: their last versions, their rows, and when they were applied.
    unflushed: VecDeque<(Version, u64, Instant)>,
    unflushed_rows: u64,
    /// Of these, the rows since a flush was last asked for.
    unasked_rows: u64,
    /// The hot half's, and the version since which it has them unless the lake has been told.
    mappings: Option<(Mappings, Option<Version>)>,
    /// Mappings that did not fit in the lake, and the tables that the source had then.
    refused: Option<(Mappings, Vec<SourceTable>)>,
}

impl Link {
    pub fn new(rules: Rules, lake: Target, hot: Target) -> Link {
        let thermometer = rules.temperature.map(Thermometer::new).map(Mutex::new);
        Link { rules, lake, hot, thermometer, told: Mutex::default() }
    }

    /// The newest one.
    pub fn survey(&self) -> Option<Arc<Survey>> {
        self.told.lock().survey.clone()
    }

    pub fn publish(&self, survey: Survey) {
        let told = &mut *self.told.lock();
        while let Some((_, rows, _)) = told.unflushed.pop_front_if(|(version, ..)| *version <= survey.version) {
            told.unflushed_rows -= rows;
        }
        told.unasked_rows = told.unasked_rows.min(told.unflushed_rows);
        told.earlier.extend(told.survey.replace(Arc::new(survey)).as_ref().map(Arc::downgrade));
        told.earlier.retain(|earlier| earlier.strong_count() > 0);
    }

    pub fn pin(&self, snapshots: BTreeSet<i64>) {
        self.told.lock().pinned = snapshots;
    }

    /// The snapshots that must not expire: views read them, or are about to.
    pub fn snapshots_in_use(&self) -> BTreeSet<i64> {
        let told = self.told.lock();
        let surveys = told.earlier.iter().filter_map(Weak::upgrade).chain(told.survey.clone());
        surveys.map(|survey| survey.snapshot).chain(told.pinned.iter().copied()).collect()
    }

    /// Counts a batch of the hot half, and says whether the lake is to be flushed now.
    pub fn count(&self, version: Version, rows: u64) -> bool {
        let told = &mut *self.told.lock();
        if told.survey.as_ref().is_some_and(|survey| survey.version >= version) {
            return false;
        }
        told.unflushed.push_back((version, rows, Instant::now()));
        told.unflushed_rows += rows;
        told.unasked_rows += rows;
        let is_due = told.unasked_rows >= self.rules.flush_rows;
        if is_due {
            told.unasked_rows = 0;
        }
        is_due
    }

    /// Changed rows that the lake lacks, and since when the first of them has been waiting.
    pub fn unflushed(&self) -> (u64, Option<Instant>) {
        let told = self.told.lock();
        (told.unflushed_rows, told.unflushed.front().map(|(.., since)| *since))
    }

    /// How long until a flush is due by time, at the earliest.
    pub fn until_flush(&self) -> Duration {
        self.rules.flush_after.saturating_sub(self.unflushed().1.map_or(Duration::ZERO, |since| since.elapsed()))
    }

    /// Notes which mappings the hot half has at a version, and says whether that is news.
    pub fn map(&self, mappings: &Mappings, version: Version) -> bool {
        // With a history, each commit would be a snapshot of the lake.
        let (known, mappings) = (&mut self.told.lock().mappings, mappings.without_histories());
        let is_news = known.as_ref().is_none_or(|(known, _)| *known != mappings);
        if is_news {
            *known = Some((mappings, Some(version)));
        }
        is_news
    }

    /// The mappings that the lake has yet to take, once it shows the version that they are for.
    pub fn new_mappings(&self, shown: Version) -> Option<Mappings> {
        let told = self.told.lock();
        told.mappings
            .as_ref()
            .filter(|(_, since)| since.is_some_and(|since| since <= shown))
            .map(|(new, _)| new.clone())
    }

    pub fn refused(&self) -> Option<(Mappings, Vec<SourceTable>)> {
        self.told.lock().refused.clone()
    }

    pub fn refuse(&self, attempt: (Mappings, Vec<SourceTable>)) {
        self.told.lock().refused = Some(attempt);
    }

    pub fn took(&self, mappings: &Mappings) {
        let told = &mut *self.told.lock();
        told.refused = None;
        if let Some((_, since)) = told.mappings.as_mut().filter(|(known, _)| known == mappings) {
            *since = None;
        }
    }
}

/// `_maniac_read(position, number)` is true, and counts the rows as read. A view outlives the process that has made it: then there is
/// nobody to count.
pub static READ_FILTER: FilterFunction =
    FilterFunction { name: "_maniac_read", set: |loans, number| Some(loans.get::<Reads>(number).unwrap_or_default()) };

/// Where the queries of one view are counted.
#[derive(Default)]
pub struct Reads {
    pub link: Weak<Link>,
    /// Its name in the source, in lower case.
    pub table: String,
    pub columns: Vec<String>,
    /// All rows have one position, so that no filter has to look at them.
    pub is_whole: bool,
}

impl Reads {
    fn count(&self, count: impl FnOnce(&mut Thermometer)) {
        if let Some(thermometer) = self.link.upgrade().as_ref().and_then(|link| link.thermometer.as_ref()) {
            count(&mut thermometer.lock());
        }
    }

    /// Counts a query that asks for the columns at these places.
    pub fn count_query(&self, places: &[usize]) {
        let columns = places.iter().filter_map(|place| self.columns.get(*place));
        self.count(|counts| {
            columns.for_each(|column| counts.count_column(&self.table, column, false, now_ms()));
            counts.count_rows(&self.table, self.is_whole.then_some(0).into_iter(), false, now_ms());
        });
    }
}

impl NumberSet for Reads {
    fn mark(&self, numbers: &[i64], marks: &mut [bool]) {
        marks.fill(true);
        self.count(|counts| counts.count_rows(&self.table, numbers.iter().copied(), false, now_ms()));
    }
}

//! A table beside one of the mirror's, in another form, that is to take its place. It is built between the mirror's batches, in
//! steps of which each is a short transaction, and has a version of its own.
//!
//! ```text
//!   fill from the pages of a version ── follow to the mirror's version ── check against the pages ── follow again ── ready
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;

use crate::error::{Error, Result};
use crate::host::Session;
use crate::load::copy::{prefer_order, widen};
use crate::load::expressions::bind;
use crate::load::rejects::{Rejects, Settled, make_fit};
use crate::load::transform::{put_failures_aside, transform};
use crate::load::whole_rows::complete;
use crate::schema::{MirrorTable, OnMismatch, quote};
use crate::sessions::Answer;
use crate::source::{Commit, Reader, Row, Source};
use crate::target::RowsJob;
use crate::target::netting::{Net, NetTable, net};
use crate::target::upsert::Outcome;
use crate::target::{Connection, Writer};

/// A step reads for so long, and no more rows than a row group has.
const STEP: Duration = Duration::from_millis(50);
const MOST_ROWS: usize = 122_880;
const ROWS_AT_ONCE: usize = 2048;
/// A transaction that has changed more of the table is not followed: the shadow is filled anew.
const MOST_FOLLOWED_BYTES: u64 = 64 << 20;

/// How far the evolution that is under way has come.
#[derive(Default)]
pub struct Building {
    pub shadow: Option<Shadow>,
    /// How many shadows before it have failed.
    pub failures: u32,
    /// Whether the shadow of a view has the right rows.
    pub view_check: Option<Answer>,
}

pub struct Shadow {
    pub table: MirrorTable,
    /// The version that it shows, or is filled with.
    pub version: Version,
    /// Of the source, in the pass over them that is under way.
    pub rows_read: u64,
    phase: Phase,
}

enum Phase {
    /// Whatever is there is of no use.
    Empty,
    Filling(Box<dyn Reader>),
    Following {
        is_checked: bool,
    },
    Checking(Box<dyn Reader>, Sum),
}

/// How many rows there are, and the sum of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Sum(u128, u128);

/// What a step has of the mirror.
pub struct Site<'a> {
    pub source: &'a dyn Source,
    pub writer: &'a mut dyn Writer,
    pub rejects: &'a mut Rejects,
    pub on_mismatch: OnMismatch,
    pub version: Version,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Stepped {
    /// Rows were written, or only read.
    On,
    /// Its table was made anew.
    Made,
    /// It is checked, and shows the mirror's version.
    Ready,
    /// The source's table has changed in a way that can't be followed.
    Outdated,
}

impl Shadow {
    /// `is_there`: the table has the rows of that version already.
    pub fn new(table: MirrorTable, version: Version, is_there: bool) -> Shadow {
        let phase = if is_there { Phase::Following { is_checked: false } } else { Phase::Empty };
        Shadow { table, version, rows_read: 0, phase }
    }

    pub fn doing(&self) -> &'static str {
        match self.phase {
            Phase::Empty | Phase::Filling(_) => "Filling",
            Phase::Following { .. } => "CatchingUp",
            Phase::Checking(..) => "Checking",
        }
    }

    /// One step, in a transaction. If that fails, the shadow is of no use.
    pub fn step(&mut self, site: &mut Site<'_>) -> Result<Stepped> {
        // Whatever finds that it has to begin anew leaves it so.
        match std::mem::replace(&mut self.phase, Phase::Empty) {
            Phase::Empty => {
                let Connection { session, target, .. } = site.writer.connection();
                site.rejects.forget(session, target, &self.table.name)?;
                self.make(site)?;
                self.phase = Phase::Filling(self.reader(site)?);
                Ok(Stepped::Made)
            }
            Phase::Filling(reader) => self.fill(site, reader),
            Phase::Following { is_checked } => self.follow(site, is_checked),
            Phase::Checking(reader, sum) => self.check(site, reader, sum).map(|()| Stepped::On),
        }
    }

    fn make(&self, site: &mut Site<'_>) -> Result<()> {
        site.writer.pin_schema();
        site.writer.drop_table(&self.table.name, true)?;
        site.writer.create_table(&self.table, &site.source.scan(self.version, &self.table.source)?)
    }

    fn reader(&mut self, site: &Site<'_>) -> Result<Box<dyn Reader>> {
        self.rows_read = 0;
        let all: Vec<usize> = (0..self.table.columns.len()).collect();
        Ok(site.source.scan(self.version, &self.table.source)?.reader(&all))
    }

    /// The rows of a step; none at the end.
    fn read(&mut self, reader: &mut dyn Reader) -> Result<NetTable> {
        let (began, mut changes) = (Instant::now(), Vec::new());
        loop {
            let read = reader.read(ROWS_AT_ONCE, &mut |_, rows| {
                for n in 0..rows.len() {
                    let row: Row =
                        (0..self.table.columns.len()).map(|column| rows.value(n, column).into_owned()).collect();
                    changes.push((self.table.key.iter().map(|place| row[*place].clone()).collect(), Net::Insert(row)));
                }
                Ok(())
            })?;
            if read == 0 || changes.len() >= MOST_ROWS || began.elapsed() >= STEP {
                self.rows_read += changes.len() as u64;
                return Ok(NetTable { changes, ..NetTable::default() });
            }
        }
    }

    /// Deals with values that don't fit. False if columns were widened for them, so that the table has to be made anew.
    fn settle(&mut self, site: &mut Site<'_>, changes: &mut NetTable) -> Result<bool> {
        site.writer.choose_storage(&self.table, changes)?;
        let Connection { session, target, .. } = site.writer.connection();
        let settled = site.rejects.settle(session, target, &self.table, changes, site.on_mismatch, self.version)?;
        let Settled::Widen(columns) = settled else { return Ok(true) };
        widen(target, site.source, self.version, &mut self.table, &columns, site.on_mismatch)?;
        bind(session, target, &mut self.table).map(|()| false)
    }

    fn fill(&mut self, site: &mut Site<'_>, mut reader: Box<dyn Reader>) -> Result<Stepped> {
        let mut rows = self.read(&mut *reader)?;
        if rows.changes.is_empty() {
            self.sort(site)?;
            site.writer.filled(&self.table, self.rows_read)?;
            self.phase = Phase::Following { is_checked: false };
        } else if self.settle(site, &mut rows)? {
            let Connection { session, target, .. } = site.writer.connection();
            let (table, job) = (&self.table, RowsJob::take(&self.table, &mut rows));
            put_failures_aside(session, target, table, site.rejects, site.on_mismatch, self.version, &|| {
                Ok(job.lend(session))
            })?;
            let (_lent, from) = job.lend(session);
            let fill = format!("INSERT INTO {} FROM {}", target.table(&table.name), table.rows_of(&from));
            site.writer.fill(table, site.source, self.version, &fill)?;
            self.phase = Phase::Filling(reader);
        }
        Ok(Stepped::On)
    }

    /// Brings the rows into the mapping's order, where the target doesn't.
    fn sort(&self, site: &mut Site<'_>) -> Result<()> {
        let Connection { session, target, .. } = site.writer.connection();
        let order = self.table.projection.as_ref().and_then(|projection| projection.order());
        let Some(order) = order.filter(|_| !target.has_layouts()) else { return Ok(()) };
        let (name, columns) = (target.table(&self.table.name), self.numbered());
        prefer_order(session, true)?;
        let names: Vec<String> = self.table.shown().iter().map(|(name, _)| quote(name)).collect();
        let sorted = format!("FROM {name} AS t({columns}){order}");
        session.run(&format!("CREATE OR REPLACE TABLE {name} ({}) AS {sorted}", names.join(", "))).map(drop)
    }

    fn follow(&mut self, site: &mut Site<'_>, is_checked: bool) -> Result<Stepped> {
        let (commits, has_all) = self.commits(site)?;
        let is_ours = |name: &String| name.eq_ignore_ascii_case(&self.table.source);
        let mut altered = commits.iter().flat_map(|commit| commit.schema.as_deref().unwrap_or_default());
        if altered.any(|change| change.before.iter().chain(change.after.as_ref().map(|after| &after.name)).any(is_ours))
        {
            return Ok(Stepped::Outdated);
        }
        let is_unclear = |commit: &Commit| commit.unreadable.is_some() || commit.version > site.version;
        if commits.iter().any(|commit| is_unclear(commit) || commit.unfollowed().any(is_ours)) {
            return Ok(Stepped::Outdated);
        }
        let changes = net(&commits).into_iter().find(|(table, _)| is_ours(table));
        self.version = commits.last().filter(|_| !has_all).map_or(site.version, |last| last.version);
        if let Some((_, mut changes)) = changes {
            complete(site.source, &self.table, site.writer.is_in_parts(&self.table.name), &mut changes, self.version)?;
            if !self.settle(site, &mut changes)? {
                return Ok(Stepped::On);
            }
            let Connection { session, target, .. } = site.writer.connection();
            let _lent =
                transform(session, target, &self.table, site.rejects, &mut changes, site.on_mismatch, self.version)?;
            if site.writer.write(&self.table, &changes)? != Outcome::Applied {
                return Err(Error::source(format!("{} does not have the rows that it should", self.table.name)));
            }
        }
        self.phase = match has_all && !is_checked {
            true => Phase::Checking(self.reader(site)?, Sum::default()),
            false => Phase::Following { is_checked },
        };
        Ok(if has_all && is_checked { Stepped::Ready } else { Stepped::On })
    }

    /// The commits of a step, and whether they are all that the mirror has more.
    fn commits(&self, site: &Site<'_>) -> Result<(Vec<Commit>, bool)> {
        let name = self.table.source.clone();
        let wanted = Arc::new(move |table: &str| table.eq_ignore_ascii_case(&name));
        let (began, mut commits) = (Instant::now(), Vec::new());
        let mut stream = site.source.commits(self.version, wanted.clone())?;
        while let Some(commit) =
            stream.next(&mut |_, table, extent| wanted(table) && extent.bytes <= MOST_FOLLOWED_BYTES)?
            && commit.first <= site.version
        {
            let is_last = commit.version >= site.version;
            commits.push(commit);
            if is_last || began.elapsed() >= STEP {
                return Ok((commits, is_last));
            }
        }
        Ok((commits, true))
    }

    fn check(&mut self, site: &Site<'_>, mut reader: Box<dyn Reader>, expected: Sum) -> Result<()> {
        let Connection { session, target, .. } = site.writer.connection();
        let mut rows = self.read(&mut *reader)?;
        if !rows.changes.is_empty() {
            make_fit(&self.table, &mut rows, site.on_mismatch);
            let (_lent, from) = RowsJob::take(&self.table, &mut rows).lend(session);
            let more = self.sum(session, &self.table.rows_of(&from))?;
            self.phase = Phase::Checking(reader, Sum(expected.0 + more.0, expected.1 + more.1));
            return Ok(());
        }
        let found = self.sum(session, &target.table(&self.table.name))?;
        if found != expected {
            let (name, version) = (&self.table.name, self.version);
            return Err(Error::source(format!(
                "the {} rows of {name} are not the {} that the source has at version {version}",
                found.0, expected.0
            )));
        }
        self.phase = Phase::Following { is_checked: true };
        Ok(())
    }

    fn sum(&self, session: &Session, rows: &str) -> Result<Sum> {
        let shown = self.table.shown().into_iter().enumerate();
        let values = shown.map(|(n, (_, data_type))| format!("c{n}::{data_type}")).collect::<Vec<_>>().join(", ");
        let sums = format!(
            "SELECT count(*) || ' ' || ifnull(sum(hash({values})), 0) FROM (FROM {rows}) AS t({})",
            self.numbered()
        );
        let sums = session.value(&sums)?.unwrap_or_default();
        let sum = sums.split_once(' ').and_then(|(rows, hashes)| Some(Sum(rows.parse().ok()?, hashes.parse().ok()?)));
        sum.ok_or_else(|| Error::source(format!("\"{sums}\" is no checksum")))
    }

    /// Names for its columns, by their places.
    fn numbered(&self) -> String {
        (0..self.table.shown().len()).map(|n| format!("c{n}")).collect::<Vec<_>>().join(", ")
    }
}

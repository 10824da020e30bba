//! Defines [`Sink`], which is one of the three ways to store a mirror's tables.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::{Error, Result};
use maniac_model::sql::Name;

use crate::ducklake::DuckLakeSink;
use crate::native::NativeSink;
use crate::tiered::{MergedTable, TierLink, TieredSink};
use crate::{Connection, Sharing, SinkOperations, Target, TransactionEnd};

/// The storage of one mirror's tables, which one thread uses at a time. It dereferences to the
/// [`SinkOperations`] that all three have.
pub enum Sink {
    /// Tables in a DuckDB database.
    Native(Box<NativeSink>),
    /// Tables in a DuckLake, which may be a lake tier.
    Lake(Box<DuckLakeSink>),
    /// Native tables for the hot rows, on top of a lake tier.
    HotTier(Box<TieredSink>),
}

impl Sink {
    /// Opens the sink for the connection's target. That of a lake writes nothing before its
    /// [`DuckLakeSink::reset`].
    ///
    /// - `low_lag` indexes larger native tables during their load.
    /// - `link` makes the sink one tier of a tiered mirror.
    ///
    /// # Errors
    /// Returns an input error if the target has rows in a lake tier but `link` is `None`. Also
    /// fails if DuckDB rejects a statement.
    pub fn open(
        connection: Connection,
        low_lag: bool,
        link: Option<Arc<TierLink>>,
    ) -> Result<Sink> {
        if connection.target.is_lake() {
            return Ok(Sink::Lake(Box::new(DuckLakeSink::new(connection, link)?)));
        }
        // A merged table is a view that reads some of its rows from the lake tier.
        let merged = MergedTable::read(&connection)?;
        if link.is_none() && !merged.is_empty() {
            return Err(Error::input(format!(
                "{} is a tiered mirror, and some of its rows exist only in a lake: give that lake and \
                 tiered := true. To leave the tiers, move it to the lake alone with tiered := false. \
                 After that, drop this schema, or delete its database file if that has nothing else",
                connection.target.display_name()
            )));
        }
        let native = NativeSink::new(connection, low_lag)?;
        Ok(match link {
            Some(link) => Sink::HotTier(Box::new(TieredSink::new(native, merged, link))),
            None => Sink::Native(Box::new(native)),
        })
    }

    /// Returns the connection's DuckDB session.
    pub fn session(&self) -> &Lease {
        &self.connection().session
    }

    /// Returns the database and schema of the mirror.
    pub fn target(&self) -> &Target {
        &self.connection().target
    }

    /// Runs `work` in a transaction, which commits if it succeeds, and rolls back otherwise.
    ///
    /// # Errors
    /// Returns the error of `work` or of the sink. A commit that fails may have taken effect.
    pub fn in_transaction<T>(&mut self, work: impl FnOnce(&mut Sink) -> Result<T>) -> Result<T> {
        self.begin()?;
        let outcome = work(self);
        self.end(TransactionEnd::after(&outcome))?;
        outcome
    }

    /// Returns true if `name` is a [merged table](crate::tiered).
    pub fn is_merged(&self, name: &Name) -> bool {
        self.as_hot_tier()
            .is_some_and(|tier| tier.native_parts(name).is_some())
    }

    /// Returns true if `name` is a table of the mirror's schema, or a merged one.
    pub fn has_table(&self, name: &Name) -> bool {
        self.is_merged(name) || self.connection().has_table(name)
    }

    /// Returns the sink if it writes to a lake.
    pub fn as_lake(&self) -> Option<&DuckLakeSink> {
        match self {
            Sink::Lake(lake) => Some(lake),
            Sink::Native(_) | Sink::HotTier(_) => None,
        }
    }

    /// Returns the mutable form of [`Sink::as_lake`].
    pub fn as_lake_mut(&mut self) -> Option<&mut DuckLakeSink> {
        match self {
            Sink::Lake(lake) => Some(lake),
            Sink::Native(_) | Sink::HotTier(_) => None,
        }
    }

    /// Returns the sink if it is the hot tier of a tiered mirror.
    pub fn as_hot_tier(&self) -> Option<&TieredSink> {
        match self {
            Sink::HotTier(tier) => Some(tier),
            Sink::Native(_) | Sink::Lake(_) => None,
        }
    }

    /// Returns the mutable form of [`Sink::as_hot_tier`].
    pub fn as_hot_tier_mut(&mut self) -> Option<&mut TieredSink> {
        match self {
            Sink::HotTier(tier) => Some(tier),
            Sink::Native(_) | Sink::Lake(_) => None,
        }
    }

    /// Returns the tables that the sink shares with the mirrors of other branches.
    ///
    /// # Errors
    /// Returns an input error for a hot tier, which cannot share its tables.
    pub fn sharing(&mut self) -> Result<Sharing<'_>> {
        match self {
            Sink::Native(native) => Ok(native.sharing()),
            Sink::Lake(lake) => Ok(lake.sharing()),
            Sink::HotTier(_) => Err(Error::input(
                "base_mirror := ... can't name a tiered mirror: omit base_mirror to copy the tables",
            )),
        }
    }
}

impl Deref for Sink {
    type Target = dyn SinkOperations;

    fn deref(&self) -> &Self::Target {
        match self {
            Sink::Native(native) => &**native,
            Sink::Lake(lake) => &**lake,
            Sink::HotTier(tier) => &**tier,
        }
    }
}

impl DerefMut for Sink {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Sink::Native(native) => &mut **native,
            Sink::Lake(lake) => &mut **lake,
            Sink::HotTier(tier) => &mut **tier,
        }
    }
}

//! Runs the publications of one mirror.
//!
//! A publication writes new files under unique names, and then commits them in the lake's catalog.
//! The files of an interrupted publication are found and discarded when the state is next read.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::source::now_ms;
use maniac_sink::{Connection, Pins, state};

use crate::commit::{Commit, TableState};
use crate::contents::{Builder, Relation, Rows};
use crate::lake::{Lake, LakeTable};
use crate::listing::{Listing, PublishedTable};
use crate::records::{Head, Records, is_published};
use crate::storage::{Location, Storage, list_own_files};
use crate::table::History;

/// What a publication shows.
pub struct Publication {
    /// The source's version that the lake has.
    pub version: Version,
    /// The tables and views. Published tables that are not among them are dropped.
    pub relations: Vec<Relation>,
    /// False if the mirror is unchanged since the last publication. Relations that are published as
    /// copies are then not read.
    pub has_changes: bool,
    /// How long a snapshot is kept after it was superseded.
    pub retention: Duration,
}

/// Publishes one mirror. Only its worker thread uses it, between transactions.
pub struct Publisher {
    listing: Arc<Listing>,
    /// The committed state, or `None` if it must be read from the catalog.
    state: Option<Published>,
}

struct Published {
    lake: Lake,
    head: Head,
    tables: BTreeMap<String, TableState>,
    /// The tables whose version hints may be outdated.
    stale_hints: BTreeSet<String>,
}

impl Publisher {
    /// Returns the publisher of a mirror in a lake, or `None` if it does not publish. `wanted`
    /// switches publishing on or off, and that choice is stored in the lake.
    ///
    /// # Errors
    /// Fails if the lake cannot be published, or if its catalog cannot be read or written.
    pub fn open(
        connection: &Connection,
        wanted: Option<bool>,
        listing: Arc<Listing>,
    ) -> Result<Option<Publisher>> {
        let Connection {
            session, target, ..
        } = connection;
        let catalog = Pins::find(session, target);
        let stored = catalog.map_or(Ok(false), |catalog| {
            is_published(session, &catalog, &target.schema)
        })?;
        let wanted = wanted.unwrap_or(stored);
        if wanted != stored {
            let records = Records {
                session,
                lake: &Lake::find(session, target)?,
            };
            if wanted {
                in_transaction(connection, || records.create())?;
            } else {
                let (_, tables) = in_transaction(connection, || records.read())?;
                in_transaction(connection, || records.remove())?;
                current(&tables).try_for_each(|name| {
                    write_hint(&Storage::new(session, records.lake, name), None)
                })?;
            }
        }
        Ok(wanted.then(|| {
            listing.update(|_| ());
            Publisher {
                listing,
                state: None,
            }
        }))
    }

    /// Publishes the relations that have changed, expires old snapshots, and updates the listing.
    ///
    /// # Errors
    /// A table that fails keeps its last snapshot, and the error names it. The other tables are
    /// published nevertheless. After any other error, calling again is safe.
    pub fn publish(&mut self, connection: &Connection, publication: &Publication) -> Result<()> {
        let mut state = self
            .state
            .take()
            .map_or_else(|| self.read(connection), Ok)?;
        // An interrupted publication must leave no gap in the numbers of the metadata files. The
        // second call reports a lasting failure.
        drop(state.write_hints(connection));
        let failures = state.publish(connection, publication)?;
        let state = self.state.insert(state);
        state.list(connection, &self.listing);
        Pins {
            session: &connection.session,
            catalog: &state.lake.catalog,
        }
        .hold()?;
        state.write_hints(connection)?;
        let Some(first) = failures.first() else {
            return Ok(());
        };
        let messages: Vec<String> = failures.iter().map(Error::to_string).collect();
        Err(Error::with_kind(first.kind(), messages.join("; ")))
    }

    /// Shows the outcome of an attempt to publish in the listing, and adds context to its error.
    ///
    /// # Errors
    /// Returns the attempt's error.
    pub fn report(&self, connection: &Connection, outcome: Result<()>) -> Result<()> {
        let outcome = outcome.map_err(|error| {
            tracing::warn!(kind = ?error.kind(), "publishing to Iceberg failed");
            Error::with_kind(
                error.kind(),
                format!(
                    "publishing {} to Iceberg: {error}",
                    connection.target.display_name()
                ),
            )
        });
        self.listing.update(|status| {
            if let (None, Err(error)) = (&status.error, &outcome) {
                tracing::error!(kind = ?error.kind(), "publishing to Iceberg has stopped; see maniac_status()");
            }
            status.error = outcome.as_ref().err().map(|error| (error.kind(), error.to_string()));
            status.errors += u64::from(outcome.is_err());
        });
        outcome
    }

    fn read(
        &self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<Published> {
        let lake = Lake::find(session, target)?;
        let records = Records {
            session,
            lake: &lake,
        };
        let (head, tables) = in_transaction(connection, || records.read())?;
        let mut state = Published {
            stale_hints: current(&tables).cloned().collect(),
            lake,
            head,
            tables,
        };
        state.list(connection, &self.listing);
        // The listing must precede the check, because a new owner's files are not orphans.
        let files = list_own_files(session, &state.lake)?;
        state::check_owner(connection)?;
        let records = Records {
            session,
            lake: &state.lake,
        };
        if state.lacks_files(&files) {
            tracing::warn!("published files are missing; publishing all tables again");
            in_transaction(connection, || {
                records.remove().and_then(|()| records.create())
            })?;
            (state.head, state.tables) = Default::default();
        }
        in_transaction(connection, || records.discard(files))?;
        Ok(state)
    }
}

impl Published {
    /// Returns true if a current snapshot needs an own file that is not among `files`. A catalog
    /// that was restored from a backup may refer to files that have been deleted since.
    fn lacks_files(&self, files: &[String]) -> bool {
        let files: BTreeSet<&str> = files.iter().map(String::as_str).collect();
        self.tables.values().any(|table| {
            let manifests = table.manifests.iter().map(|manifest| &manifest.file);
            let needed = manifests
                .chain(table.entries().map(|entry| &entry.file))
                .chain(&table.history.metadata);
            needed
                .map(Location::pin)
                .any(|(path, is_own)| is_own && !files.contains(path))
        })
    }

    /// Returns the errors of the tables that failed. After `Err`, the state is unknown.
    fn publish(
        &mut self,
        connection: &Connection,
        publication: &Publication,
    ) -> Result<Vec<Error>> {
        let Connection { session, .. } = connection;
        let lake_tables = self.lake.tables(session)?;
        let time_ms = now_ms().max(self.head.time_ms + 1);
        let run = Run {
            connection,
            publication,
            lake_tables,
            time_ms,
        };
        let mut relations: BTreeMap<&str, Option<&Relation>> =
            self.tables.keys().map(|name| (&**name, None)).collect();
        relations.extend(
            publication
                .relations
                .iter()
                .map(|relation| (&*relation.name, Some(relation))),
        );
        let mut commits = Vec::new();
        let mut failures = Vec::new();
        let mut garbage = Vec::new();
        let empty = TableState::default();
        for (name, relation) in relations {
            let storage = Storage::new(session, &self.lake, name);
            let before = self.tables.get(name).unwrap_or(&empty);
            match run.table(&storage, before, relation) {
                Ok(commit) => commits.extend(
                    commit.map(|commit| (name.to_string(), storage.version_hint(), commit)),
                ),
                Err(error) => {
                    failures.push(Error::with_kind(
                        error.kind(),
                        format!("table {name}: {}", error.summary()),
                    ));
                    garbage.extend(storage.into_written());
                }
            }
        }
        let version = if failures.is_empty() {
            Some(publication.version)
        } else {
            self.head.version
        };
        if commits.is_empty() && garbage.is_empty() && version == self.head.version {
            return Ok(failures);
        }
        // The files that were read have the mirror's version only if nobody else has written yet.
        state::check_owner(connection)?;
        let records = Records {
            session,
            lake: &self.lake,
        };
        let head = Head { version, time_ms };
        in_transaction(connection, || {
            records.advance(self.head, head)?;
            for (name, hint, commit) in &commits {
                records.write(name, hint, self.tables.get(name).unwrap_or(&empty), commit)?;
            }
            records.discard(garbage)
        })?;
        tracing::info!(
            version = publication.version.0,
            tables = commits.len(),
            "published to Iceberg"
        );
        self.head = head;
        for (name, _, commit) in commits {
            let has_hint = |state: &TableState| state.history.metadata.is_some();
            if has_hint(&commit.state) || self.tables.get(&name).is_some_and(has_hint) {
                self.stale_hints.insert(name.clone());
            }
            self.tables.insert(name, commit.state);
        }
        self.tables
            .retain(|_, table| !table.history.snapshots.is_empty());
        Ok(failures)
    }

    fn list(&self, connection: &Connection, listing: &Listing) {
        let listed = listing.status().unwrap_or_default().tables;
        let published = |(name, table): (&String, &TableState)| {
            let metadata_location = Storage::new(&connection.session, &self.lake, name)
                .uri(table.history.metadata.as_ref()?);
            let metadata = match listed
                .get(name)
                .filter(|known| known.metadata_location == metadata_location)
            {
                Some(known) => known.metadata.clone(),
                None => table.history.metadata_json()?.into(),
            };
            Some((
                name.clone(),
                PublishedTable {
                    metadata_location,
                    metadata,
                },
            ))
        };
        let tables = Arc::new(self.tables.iter().filter_map(published).collect());
        listing.update(|status| {
            status.tables = tables;
            status.version = self.head.version;
            status.published_ms = self.head.time_ms;
        });
    }

    fn write_hints(&mut self, connection: &Connection) -> Result<()> {
        while let Some(name) = self.stale_hints.first() {
            let history = self.tables.get(name).map(|table| &table.history);
            write_hint(
                &Storage::new(&connection.session, &self.lake, name),
                history,
            )?;
            self.stale_hints.pop_first();
        }
        Ok(())
    }
}

/// Returns the names of the tables that have not been dropped.
fn current(tables: &BTreeMap<String, TableState>) -> impl Iterator<Item = &String> {
    tables
        .iter()
        .filter(|(_, table)| table.history.metadata.is_some())
        .map(|(name, _)| name)
}

/// Shows a table's committed metadata to the readers of its directory.
fn write_hint(storage: &Storage, history: Option<&History>) -> Result<()> {
    match history.and_then(|history| Some((history.metadata_json()?, history.metadata_number))) {
        Some((json, Some(number))) => {
            storage.write(&storage.numbered_metadata(number), json.as_bytes())?;
            storage.write(&storage.version_hint(), number.to_string().as_bytes())
        }
        // A table of format 1 keeps its hint until it is published again.
        Some((_, None)) => Ok(()),
        // The hint of a dropped table names no file, so that a reader fails. After a hint that is
        // no number, Java's readers would search the directory and return stale rows.
        None => storage.write(&storage.version_hint(), b"0"),
    }
}

/// The inputs that all tables of one publication share.
struct Run<'r> {
    connection: &'r Connection,
    publication: &'r Publication,
    lake_tables: HashMap<String, LakeTable>,
    time_ms: i64,
}

impl Run<'_> {
    /// Writes the files for the next state of one name. Returns `None` if it is unchanged.
    fn table(
        &self,
        storage: &Storage,
        before: &TableState,
        relation: Option<&Relation>,
    ) -> Result<Option<Commit>> {
        let mut commit = Commit::new(before, self.time_ms);
        let snapshot = before.history.next_key();
        let table = before
            .history
            .table
            .as_ref()
            .filter(|table| table.continues_at(&storage.location()));
        let previous = before
            .entries()
            .filter(|_| table.is_some())
            .map(|entry| (&*entry.source, entry))
            .collect();
        let builder = Builder {
            storage,
            previous,
            snapshot,
        };
        let files = relation.and_then(|relation| self.lake_tables.get(&relation.name));
        match (relation, files.filter(|files| !files.has_foreign_files)) {
            (None, _) => commit.drop_table(),
            (
                Some(Relation {
                    rows: Rows::Lake(version),
                    ..
                }),
                Some(files),
            ) => {
                commit.add_snapshot(storage, snapshot, builder.in_place(files, *version)?)?;
            }
            (Some(relation), _) if self.publication.has_changes => {
                commit.add_snapshot(
                    storage,
                    snapshot,
                    builder.copied(self.connection, relation)?,
                )?;
            }
            (Some(_), _) => {}
        }
        let retention_ms =
            i64::try_from(self.publication.retention.as_millis()).unwrap_or(i64::MAX);
        commit.finish(storage, self.time_ms - retention_ms)
    }
}

fn in_transaction<T>(connection: &Connection, work: impl FnOnce() -> Result<T>) -> Result<T> {
    connection.begin()?;
    let outcome = work();
    let ended = connection.end(outcome.is_ok());
    outcome.and_then(|value| ended.map(|()| value))
}

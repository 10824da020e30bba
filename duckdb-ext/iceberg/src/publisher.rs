//! Runs the publications of one mirror.
//!
//! A [`Publication`] writes new files under unique names, and then commits them in the lake's
//! catalog. The version hints are written after that commit. The files of an interrupted
//! publication are found and discarded when the state is next read.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{Kind, Version};
use maniac_model::error::{Error, Result};
use maniac_model::source::now_ms;
use maniac_sink::{Connection, FilePins, TransactionEnd, state};

use crate::catalog_rows::{CatalogRows, LastPublication, is_published};
use crate::commit::{Commit, TableState};
use crate::contents::{Builder, Relation, Rows};
use crate::lake::{Lake, LakeTable};
use crate::listing::{Listing, PublishedTable};
use crate::storage::{FileLocation, Storage, list_own_files};
use crate::table::History;

/// What a publication shows.
///
/// A *publication* writes Iceberg metadata for the current state of a mirror's tables. It adds
/// [`FilePins`] for the files that it refers to, so that DuckLake's cleanup spares them.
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
    last_publication: LastPublication,
    tables: BTreeMap<String, TableState>,
    /// The tables whose version hints may be outdated.
    stale_hints: BTreeSet<String>,
}

impl Publisher {
    /// Returns the publisher of a mirror, or `None` unless it is in a lake and publishes.
    /// `requested` switches publishing on or off, and that choice is stored in the lake.
    ///
    /// # Errors
    /// Fails if the lake cannot be published, or if its catalog cannot be read or written.
    pub fn open(
        connection: &Connection,
        requested: Option<bool>,
        listing: Arc<Listing>,
    ) -> Result<Option<Publisher>> {
        let Connection {
            session, target, ..
        } = connection;
        let Some(lake) = target.as_lake() else {
            return Ok(None);
        };
        // A lake without a table of pins has never been published.
        let was_published = match FilePins::find(session, target) {
            Some(catalog) => is_published(session, &catalog, &target.schema)?,
            None => false,
        };
        let publishes = requested.unwrap_or(was_published);

        if publishes != was_published {
            let lake = Lake::find(session, lake)?;
            let catalog_rows = CatalogRows {
                session,
                lake: &lake,
            };
            if publishes {
                in_transaction(connection, || catalog_rows.create())?;
            } else {
                let (_, tables) = in_transaction(connection, || catalog_rows.read())?;
                in_transaction(connection, || catalog_rows.remove())?;
                // Without a history, the hint is made to name no file, so that readers get no stale
                // rows.
                for name in current(&tables) {
                    write_hint(&Storage::new(session, &lake, name), None)?;
                }
            }
        }
        if !publishes {
            return Ok(None);
        }

        // An empty update creates the status, which shows that the mirror publishes.
        listing.update(|_| ());
        Ok(Some(Publisher {
            listing,
            state: None,
        }))
    }

    /// Shows in `listing` what another replica has published, and writes nothing.
    ///
    /// # Errors
    /// Fails if the lake's catalog cannot be read.
    pub fn follow(connection: &Connection, listing: &Listing) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        let publishes = match FilePins::find(session, target) {
            Some(catalog) => is_published(session, &catalog, &target.schema)?,
            None => false,
        };
        let (Some(lake), true) = (target.as_lake(), publishes) else {
            listing.clear();
            return Ok(());
        };
        // The errors of this replica's own publications are over.
        listing.update(|status| status.error = None);

        let lake = Lake::find(session, lake)?;
        let catalog_rows = CatalogRows {
            session,
            lake: &lake,
        };
        let listed_ms = listing.status().unwrap_or_default().published_ms;
        if catalog_rows.last_publication()?.time_ms == listed_ms {
            return Ok(());
        }
        let (last_publication, tables) = session.in_transaction(|| catalog_rows.read())?;
        let published = Published {
            lake,
            last_publication,
            tables,
            stale_hints: BTreeSet::new(),
        };
        published.list(connection, listing);
        Ok(())
    }

    /// Publishes the relations that have changed, expires old snapshots, and updates the listing.
    ///
    /// # Errors
    /// A table that fails keeps its last snapshot, and the error names it. The other tables are
    /// published nevertheless. After any other error, calling again is safe.
    pub fn publish(&mut self, connection: &Connection, publication: &Publication) -> Result<()> {
        // The state is taken out, so that it is read again if the publication fails halfway.
        let mut state = match self.state.take() {
            Some(state) => state,
            None => self.read(connection)?,
        };
        // An interrupted publication must leave no gap in the numbers of the metadata files, so its
        // hints are written first. A lasting failure is reported by the second call below.
        drop(state.write_hints(connection));
        let failures = state.publish(connection, publication)?;
        let state = self.state.insert(state);

        state.list(connection, &self.listing);
        let pins = FilePins {
            session: &connection.session,
            catalog: &state.lake.catalog,
        };
        // Postpone the scheduled deletions of the files that are pinned now.
        pins.hold()?;
        state.write_hints(connection)?;

        let Some(first) = failures.first() else {
            return Ok(());
        };
        let messages: Vec<String> = failures.iter().map(Error::to_string).collect();
        Err(Error::with_kind(first.kind(), messages.join("; ")))
    }

    /// Forgets all publications, and schedules their own files for deletion. The next publication
    /// writes new tables.
    ///
    /// # Errors
    /// Fails if the catalog cannot be written, or if the mirror has another owner.
    pub fn start_over(&mut self, connection: &Connection) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        self.state = None;
        state::check_owner(connection)?;
        let in_lake = target.as_lake().expect("only a lake has a publisher");
        let lake = &Lake::find(session, in_lake)?;
        let catalog_rows = CatalogRows { session, lake };
        in_transaction(connection, || {
            catalog_rows.remove()?;
            catalog_rows.create()
        })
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
        match &outcome {
            Ok(()) => self.listing.update(|status| status.error = None),
            // The exit of the process is no failure, and the next attach publishes again.
            Err(error) if error.kind() == Kind::Interrupted => {}
            Err(error) => self.record_failure(error),
        }
        outcome
    }

    fn record_failure(&self, error: &Error) {
        self.listing.update(|status| {
            // Only the first of consecutive failures is logged as an error.
            if status.error.is_none() {
                tracing::error!(
                    kind = ?error.kind(),
                    "publishing to Iceberg has stopped; see maniac_status()"
                );
            }
            status.error = Some((error.kind(), error.to_string()));
            status.errors += 1;
        });
    }

    /// Reads the committed state, and discards the files of interrupted publications.
    fn read(
        &self,
        connection @ Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<Published> {
        let in_lake = target.as_lake().expect("only a lake has a publisher");
        let lake = Lake::find(session, in_lake)?;
        let catalog_rows = CatalogRows {
            session,
            lake: &lake,
        };
        let (last_publication, tables) = in_transaction(connection, || catalog_rows.read())?;
        let mut state = Published {
            stale_hints: current(&tables).cloned().collect(),
            lake,
            last_publication,
            tables,
        };
        state.list(connection, &self.listing);

        // List the files before checking the owner. In the other order, the list could include a
        // new owner's files, which would then be discarded as orphans.
        let files = list_own_files(session, &state.lake)?;
        state::check_owner(connection)?;
        let catalog_rows = CatalogRows {
            session,
            lake: &state.lake,
        };
        // If a published file is missing, the catalog's rows are reset, so that the next
        // publication starts over.
        if state.lacks_files(&files) {
            tracing::warn!("published files are missing; publishing all tables again");
            in_transaction(connection, || {
                catalog_rows.remove()?;
                catalog_rows.create()
            })?;
            state.last_publication = LastPublication::default();
            state.tables = BTreeMap::new();
        }
        in_transaction(connection, || catalog_rows.discard(files))?;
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
                .map(FileLocation::file_pin)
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
        // The time must rise with each publication, because it also detects a concurrent one.
        let time_ms = now_ms().max(self.last_publication.time_ms + 1);
        let run = PublicationRun {
            connection,
            publication,
            lake_tables,
            time_ms,
        };

        // Visit the published names too. One that has no relation any more is dropped.
        let mut relations: BTreeMap<&str, Option<&Relation>> =
            self.tables.keys().map(|name| (&**name, None)).collect();
        for relation in &publication.relations {
            relations.insert(&relation.name, Some(relation));
        }

        // Write each table's files.
        let mut commits = Vec::new();
        let mut failures = Vec::new();
        let mut garbage = Vec::new();
        let empty = TableState::default();
        for (name, relation) in relations {
            let storage = Storage::new(session, &self.lake, name);
            let before = self.tables.get(name).unwrap_or(&empty);
            match run.table(&storage, before, relation) {
                Ok(Some(commit)) => {
                    commits.push((name.to_string(), storage.version_hint(), commit))
                }
                // The table has nothing new to commit.
                Ok(None) => {}
                Err(error) => {
                    failures.push(Error::with_kind(
                        error.kind(),
                        format!("table {name}: {}", error.summary()),
                    ));
                    // The files that a failed table has begun belong to no snapshot.
                    garbage.extend(storage.into_written());
                }
            }
        }
        // The version advances only if all tables have reached it.
        let version = if failures.is_empty() {
            Some(publication.version)
        } else {
            self.last_publication.version
        };
        if commits.is_empty() && garbage.is_empty() && version == self.last_publication.version {
            return Ok(failures);
        }

        // Commit all tables at once. The files that were read have the mirror's version only if no
        // other process has taken over, so check that first.
        state::check_owner(connection)?;
        let catalog_rows = CatalogRows {
            session,
            lake: &self.lake,
        };
        let last_publication = LastPublication { version, time_ms };
        in_transaction(connection, || {
            catalog_rows.advance(self.last_publication, last_publication)?;
            for (name, hint, commit) in &commits {
                catalog_rows.write(name, hint, self.tables.get(name).unwrap_or(&empty), commit)?;
            }
            catalog_rows.discard(garbage)
        })?;
        tracing::info!(
            version = publication.version.0,
            tables = commits.len(),
            "published to Iceberg"
        );

        // Adopt the committed state.
        self.last_publication = last_publication;
        for (name, _, commit) in commits {
            // A dropped table's hint must be rewritten too.
            let has_hint = |state: &TableState| state.history.metadata.is_some();
            if has_hint(&commit.state) || self.tables.get(&name).is_some_and(has_hint) {
                self.stale_hints.insert(name.clone());
            }
            self.tables.insert(name, commit.state);
        }
        // A dropped table is forgotten once its last snapshot has expired.
        self.tables
            .retain(|_, table| !table.history.snapshots.is_empty());
        Ok(failures)
    }

    /// Shows the current tables in the listing. Unchanged metadata is not serialized again.
    fn list(&self, connection: &Connection, listing: &Listing) {
        let listed = listing.status().unwrap_or_default().tables;
        let mut tables = BTreeMap::new();
        for (name, table) in &self.tables {
            // A dropped table has no metadata file.
            let Some(file) = &table.history.metadata else {
                continue;
            };
            let metadata_location = Storage::new(&connection.session, &self.lake, name).uri(file);
            let metadata = match listed.get(name) {
                Some(before) if before.metadata_location == metadata_location => {
                    Some(before.metadata.clone())
                }
                _ => table.history.metadata_json().map(Arc::from),
            };
            if let Some(metadata) = metadata {
                tables.insert(
                    name.clone(),
                    PublishedTable {
                        metadata_location,
                        metadata,
                    },
                );
            }
        }

        let tables = Arc::new(tables);
        listing.update(|status| {
            status.tables = tables;
            status.version = self.last_publication.version;
            status.published_ms = self.last_publication.time_ms;
        });
    }

    /// Rewrites the outdated hints. After a failure, the remaining ones stay due.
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
    let Some(json) = history.and_then(History::metadata_json) else {
        // The hint of a dropped table names no file, so that a reader fails. After a hint that is
        // no number, Java's readers would search the directory and return stale rows.
        return storage.write(&storage.version_hint(), b"0");
    };
    let Some(number) = history.and_then(|history| history.metadata_number) else {
        // A table of format 1 keeps its hint until it is published again.
        return Ok(());
    };
    storage.write(&storage.numbered_metadata(number), json.as_bytes())?;
    storage.write(&storage.version_hint(), number.to_string().as_bytes())
}

/// The inputs that all tables of one publication share.
struct PublicationRun<'r> {
    connection: &'r Connection,
    publication: &'r Publication,
    lake_tables: HashMap<String, LakeTable>,
    time_ms: i64,
}

impl PublicationRun<'_> {
    /// Writes the files for the next state of one name. Returns `None` if it is unchanged.
    fn table(
        &self,
        storage: &Storage,
        before: &TableState,
        relation: Option<&Relation>,
    ) -> Result<Option<Commit>> {
        let mut commit = Commit::new(before, self.time_ms);
        match relation {
            Some(relation) => self.add_snapshot(&mut commit, storage, before, relation)?,
            None => commit.drop_table(),
        }
        let retention_ms =
            i64::try_from(self.publication.retention.as_millis()).unwrap_or(i64::MAX);
        commit.finish(storage, self.time_ms - retention_ms)
    }

    /// Adds a snapshot that refers to the lake's files if possible, and otherwise to a copy.
    fn add_snapshot(
        &self,
        commit: &mut Commit,
        storage: &Storage,
        before: &TableState,
        relation: &Relation,
    ) -> Result<()> {
        let mut previous = HashMap::new();
        // The earlier entries can be reused unless the lake has moved or the format has changed.
        if let Some(table) = &before.history.table
            && table.continues_at(&storage.location())
        {
            previous.extend(before.entries().map(|entry| (&*entry.source, entry)));
        }
        let snapshot = before.history.next_key();
        let builder = Builder {
            storage,
            previous,
            snapshot,
        };

        // A view, a relation in the hot tier, and a table with files that the mirror has not
        // written must be copied. That is skipped while the mirror is unchanged.
        let contents = if let Rows::Lake(version) = relation.rows
            && let Some(table) = self.lake_tables.get(&relation.name)
            && !table.has_foreign_files
        {
            builder.in_place(table, version)?
        } else if self.publication.has_changes {
            builder.copied(self.connection, relation)?
        } else {
            return Ok(());
        };
        commit.add_snapshot(storage, snapshot, contents)
    }
}

fn in_transaction<T>(connection: &Connection, work: impl FnOnce() -> Result<T>) -> Result<T> {
    connection.begin()?;
    let outcome = work();
    let ended = connection.end(TransactionEnd::after(&outcome));
    // The error of the work takes precedence over that of ending the transaction.
    let value = outcome?;
    ended?;
    Ok(value)
}

//! Writes the metadata files for a table's next state. No reader sees them until `catalog_rows` has
//! committed that state.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use maniac_model::error::Result;

use crate::avro;
use crate::contents::Contents;
use crate::manifest::{Content, Entry, Manifest, SnapshotKey};
use crate::schema::Schema;
use crate::storage::{FileLocation, Storage};
use crate::table::{History, Snapshot, Table};

/// The most live entries in a manifest. It bounds the cost of changing one entry.
const MAX_ENTRIES: usize = 64;

/// Everything that the publisher knows about one name.
#[derive(Clone, Default)]
pub(crate) struct TableState {
    pub history: History,
    /// The manifests of the current snapshot.
    pub manifests: Vec<Arc<Manifest>>,
}

impl TableState {
    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.manifests.iter().flat_map(|manifest| &manifest.entries)
    }
}

/// A table's next state, while its files are written.
pub(crate) struct Commit {
    pub state: TableState,
    /// The new files that only the table's newest snapshot needs.
    pub snapshot_files: Vec<FileLocation>,
    is_changed: bool,
    time_ms: i64,
}

impl Commit {
    /// Begins a change of `state` that is published at `time_ms`.
    pub(crate) fn new(state: &TableState, time_ms: i64) -> Commit {
        Commit {
            state: state.clone(),
            snapshot_files: Vec::new(),
            is_changed: false,
            time_ms,
        }
    }

    /// Removes the table from the catalog. Its snapshots remain until they expire.
    pub(crate) fn drop_table(&mut self) {
        let history = &mut self.state.history;
        if history.table.is_none() {
            return;
        }
        history.table = None;
        if let Some(last) = history.snapshots.last_mut() {
            last.superseded_ms = Some(self.time_ms);
        }
        history.metadata = None;
        self.state.manifests = Vec::new();
        self.is_changed = true;
    }

    /// Adds the snapshot `key`, unless the current one has the same contents.
    pub(crate) fn add_snapshot(
        &mut self,
        storage: &Storage,
        key: SnapshotKey,
        contents: Contents,
    ) -> Result<()> {
        let Contents {
            version,
            lake_table,
            fields,
            mut entries,
        } = contents;

        // Continue the published table if Iceberg allows it. Otherwise start a new one, to which
        // every file is new.
        let evolved = match &self.state.history.table {
            Some(table) if table.continues_at(&storage.location()) => {
                table.clone().evolved(lake_table, &fields)
            }
            _ => None,
        };
        let table = match evolved {
            Some(table) => table,
            None => {
                self.drop_table();
                for entry in &mut entries {
                    entry.added = key;
                }
                Table::new(storage.location(), lake_table, fields, key.sequence)
            }
        };

        // Compare the files with those of the current snapshot. A reused entry still has the key of
        // the snapshot that first added it.
        let (kept, added): (Vec<Entry>, _) =
            entries.into_iter().partition(|entry| entry.added != key);
        let kept: HashSet<&FileLocation> = kept.iter().map(|entry| &entry.file).collect();
        let removed: Vec<Entry> = self
            .state
            .entries()
            .filter(|entry| !kept.contains(&entry.file))
            .cloned()
            .collect();
        // No snapshot is needed if the files, the schema and the lake's table are all the same.
        let old = self.state.history.table.as_ref();
        let is_same_table =
            |old: &Table| old.schema == table.schema && old.lake_table == table.lake_table;
        if added.is_empty() && removed.is_empty() && old.is_some_and(is_same_table) {
            return Ok(());
        }
        // The first snapshot of a new table has no parent.
        let parent = match old {
            Some(_) => self.state.history.snapshots.last().map(|last| last.key.id),
            None => None,
        };

        // Write the manifests and their list.
        for content in [Content::Data, Content::Deletes] {
            let of_kind = |entries: &[Entry]| -> Vec<Entry> {
                entries
                    .iter()
                    .filter(|entry| entry.content == content)
                    .cloned()
                    .collect()
            };
            self.replace_entries(
                storage,
                &table.schema,
                content,
                key,
                of_kind(&added),
                of_kind(&removed),
            )?;
        }
        let manifests: Vec<&Manifest> = self
            .state
            .manifests
            .iter()
            .map(|manifest| &**manifest)
            .collect();
        let list_bytes = avro::manifest_list(storage, key, &manifests)?;
        let list = storage.write_metadata("snap", "avro", &list_bytes)?;

        // Make the new snapshot the current one.
        let mut summary = summary(&added, &removed, &self.state);
        summary.insert("maniac.version".to_string(), version.to_string());
        let time_ms = self.time_ms;
        let schema = table.schema.id;
        let manifest_list = storage.uri(&list);
        let history = &mut self.state.history;
        if let Some(last) = history.snapshots.last_mut() {
            // If the table was dropped, its last snapshot keeps that earlier time.
            last.superseded_ms.get_or_insert(time_ms);
        }
        history.snapshots.push(Snapshot {
            key,
            parent,
            time_ms,
            superseded_ms: None,
            schema,
            manifest_list,
            summary,
        });
        history.table = Some(table);
        history.last_sequence = key.sequence;
        self.is_changed = true;
        self.snapshot_files.push(list);
        Ok(())
    }

    /// Rewrites the manifests of one kind that lose entries. They are merged with the new entries
    /// and with the one manifest that is not full. The other manifests are reused.
    fn replace_entries(
        &mut self,
        storage: &Storage,
        schema: &Schema,
        content: Content,
        key: SnapshotKey,
        added: Vec<Entry>,
        removed: Vec<Entry>,
    ) -> Result<()> {
        // A manifest with only DELETED entries is of no use to later snapshots, so it is dropped.
        self.state
            .manifests
            .retain(|manifest| manifest.content != content || !manifest.entries.is_empty());
        if added.is_empty() && removed.is_empty() {
            return Ok(());
        }

        let removed_files: HashSet<&FileLocation> =
            removed.iter().map(|entry| &entry.file).collect();
        let is_live = |entry: &&Entry| !removed_files.contains(&entry.file);
        // A manifest is reused only if it is full and loses no entry.
        let stale = self.state.manifests.extract_if(.., |manifest| {
            manifest.content == content
                && manifest.entries.iter().filter(is_live).count() < MAX_ENTRIES
        });
        let stale: Vec<Arc<Manifest>> = stale.collect();
        let live: Vec<Entry> = stale
            .iter()
            .flat_map(|old| &old.entries)
            .filter(is_live)
            .cloned()
            .chain(added)
            .collect();

        // The first manifest also records the removed entries, so there must be at least one.
        let mut chunks: Vec<&[Entry]> = live.chunks(MAX_ENTRIES).collect();
        if chunks.is_empty() {
            chunks.push(&[]);
        }
        for (index, entries) in chunks.into_iter().enumerate() {
            let removed = if index == 0 { removed.as_slice() } else { &[] };
            let bytes = avro::manifest(storage, schema, content, key, entries, removed)?;
            self.state.manifests.push(Arc::new(Manifest {
                file: storage.write_metadata("manifest", "avro", &bytes)?,
                bytes: bytes.len() as i64,
                content,
                added: key,
                entries: entries.to_vec(),
                removed: (
                    removed.len() as i32,
                    removed.iter().map(|entry| entry.rows).sum(),
                ),
            }));
        }
        Ok(())
    }

    /// Expires the snapshots that were superseded at or before `cutoff_ms`, and writes the metadata
    /// file. Returns `None` if nothing has changed.
    pub(crate) fn finish(mut self, storage: &Storage, cutoff_ms: i64) -> Result<Option<Commit>> {
        let history = &mut self.state.history;
        if !self.is_changed && history.count_expired(cutoff_ms) == 0 {
            return Ok(None);
        }
        history.expire(cutoff_ms);
        // A dropped table has no metadata file.
        if let Some(json) = history.metadata_json() {
            let file = storage.write_metadata(
                &format!("{:05}", history.last_sequence),
                "metadata.json",
                json.as_bytes(),
            )?;
            // Java's readers count up from the hint, so no file of an earlier table may follow. The
            // number therefore exceeds that of every file in the directory.
            let previous = history.metadata_number.max(storage.last_metadata_number()?);
            let number = previous.map_or(history.last_sequence, |previous| previous + 1);
            history.metadata = Some(file.clone());
            history.metadata_number = Some(number);
            self.snapshot_files
                .extend([file, storage.numbered_metadata(number)]);
        }
        Ok(Some(self))
    }
}

/// Returns a snapshot's summary (Iceberg specification, appendix F).
fn summary(added: &[Entry], removed: &[Entry], after: &TableState) -> BTreeMap<String, String> {
    let is_append = removed.is_empty() && added.iter().all(|entry| entry.content == Content::Data);
    let operation = if is_append { "append" } else { "overwrite" };
    let mut summary = BTreeMap::from([("operation".to_string(), operation.to_string())]);
    let mut insert = |key: &str, value: i64| {
        summary.insert(key.to_string(), value.to_string());
    };

    let added_data = Totals::of(added, Content::Data);
    insert("added-data-files", added_data.files);
    insert("added-records", added_data.rows);
    let removed_data = Totals::of(removed, Content::Data);
    insert("deleted-data-files", removed_data.files);
    insert("deleted-records", removed_data.rows);
    let all_data = Totals::of(after.entries(), Content::Data);
    insert("total-data-files", all_data.files);
    insert("total-records", all_data.rows);

    let added_deletes = Totals::of(added, Content::Deletes);
    insert("added-delete-files", added_deletes.files);
    insert("added-position-deletes", added_deletes.rows);
    let removed_deletes = Totals::of(removed, Content::Deletes);
    insert("removed-delete-files", removed_deletes.files);
    insert("removed-position-deletes", removed_deletes.rows);
    let all_deletes = Totals::of(after.entries(), Content::Deletes);
    insert("total-delete-files", all_deletes.files);
    insert("total-position-deletes", all_deletes.rows);

    insert(
        "total-files-size",
        after.entries().map(|entry| entry.bytes).sum(),
    );
    insert("total-equality-deletes", 0);
    summary
}

/// The numbers of files and rows in the entries of one kind.
#[derive(Default)]
struct Totals {
    files: i64,
    rows: i64,
}

impl Totals {
    fn of<'e>(entries: impl IntoIterator<Item = &'e Entry>, content: Content) -> Totals {
        let mut totals = Totals::default();
        for entry in entries {
            if entry.content == content {
                totals.files += 1;
                totals.rows += entry.rows;
            }
        }
        totals
    }
}

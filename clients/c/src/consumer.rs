//! A consumer: one branch's transactions in order, each read row by row.
//!
//! The cursor is a file that records the last acknowledged version, so that a consumer can continue
//! there after a restart.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{Kind, Version};
use maniac_history::{HistoryError, Stream, StreamReader, TableRow, TableRows};
use maniac_store::{Entry, OpenOptions, Store, StoreError, VersionRef};

use crate::cursor::Cursor;

/// A failure of a [`Consumer`].
#[derive(Debug, thiserror::Error)]
#[allow(
    missing_docs,
    reason = "the messages describe the variants and their fields"
)]
pub enum ConsumerError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    History(#[from] HistoryError),
    #[error("{path}: cannot use the cursor file: {source}")]
    Cursor { path: PathBuf, source: io::Error },
    #[error("{0}")]
    Misuse(String),
}

impl ConsumerError {
    /// Returns the category of the error.
    pub fn kind(&self) -> Kind {
        match self {
            ConsumerError::Store(error) => error.kind(),
            ConsumerError::History(error) => error.kind(),
            // `InvalidData` means that the path names a file other than a cursor.
            ConsumerError::Cursor { source, .. } if source.kind() == io::ErrorKind::InvalidData => {
                Kind::Input
            }
            ConsumerError::Cursor { source, .. } => Kind::of_io(source),
            ConsumerError::Misuse(_) => Kind::Input,
        }
    }
}

/// Reads the transactions of a branch in commit order.
pub struct Consumer {
    store: Arc<Store>,
    reader: StreamReader,
    cursor: Option<(PathBuf, Cursor)>,
    /// The current transaction and its remaining rows.
    rows: Option<(Version, TableRows)>,
}

impl Consumer {
    /// Opens a consumer that starts after `from` or after the cursor's version, whichever is newer.
    ///
    /// # Errors
    /// Fails if the store, branch or version does not exist, or the cursor file is invalid.
    pub fn open(
        path: &Path,
        branch: &str,
        cursor: Option<&Path>,
        from: Version,
    ) -> Result<Consumer, ConsumerError> {
        let store = Store::open(
            path,
            OpenOptions {
                create: false,
                ..OpenOptions::default()
            },
        )?;
        let branch = store.refs().branch(branch)?.id;
        let cursor = match cursor {
            Some(path) => {
                let cursor = Cursor::open(path).map_err(|source| ConsumerError::Cursor {
                    path: path.to_owned(),
                    source,
                })?;
                Some((path.to_owned(), cursor))
            }
            None => None,
        };

        let after = cursor
            .as_ref()
            .map_or(from, |(_, cursor)| cursor.version().max(from));
        // A version after the head must belong to another store. Resolving it rejects it.
        store.refs().resolve(branch, VersionRef::Version(after))?;
        Ok(Consumer {
            // `catch_up` positions a reader so that it delivers the commits after this version.
            reader: Stream::new(&store, branch).catch_up(after)?,
            store,
            cursor,
            rows: None,
        })
    }

    /// Returns the head of the branch.
    ///
    /// # Errors
    /// Fails if the branch was dropped, or a cluster cannot confirm its last commit.
    pub fn head(&self) -> Result<Version, ConsumerError> {
        // In a cluster, fail if this store is a copy of a node that may hide commits. Then wait for
        // the commits that were acknowledged early, and are not visible yet.
        self.store.cluster_node().check_confirmed()?;
        self.store.cluster_node().wait_for_pending()?;
        Ok(self.reader.stream().head()?)
    }

    /// Returns the next transaction, if there is one. [`Consumer::next_row`] returns its rows.
    ///
    /// # Errors
    /// Fails if the transaction cannot be read or is no longer retained.
    pub fn next_transaction(&mut self) -> Result<Option<Entry>, ConsumerError> {
        self.rows = None;
        // `None` means that the consumer has reached the head.
        let Some((entry, rows)) = self.reader.poll()? else {
            return Ok(None);
        };
        self.rows = Some((entry.version, rows));
        Ok(Some(entry))
    }

    /// Returns the next changed row of the current transaction.
    ///
    /// # Errors
    /// Fails if the changeset is corrupt.
    pub fn next_row(&mut self) -> Result<Option<TableRow>, ConsumerError> {
        // Without a current transaction, there are no rows.
        let Some((version, rows)) = &mut self.rows else {
            return Ok(None);
        };
        let version = *version;
        rows.next()
            .transpose()
            .map_err(|source| HistoryError::Changeset { version, source }.into())
    }

    /// Waits for an undelivered transaction, without a limit if `timeout` is `None`. Returns false
    /// on timeout.
    ///
    /// # Errors
    /// Fails if the branch cannot be read.
    pub fn wait(&self, timeout: Option<Duration>) -> Result<bool, ConsumerError> {
        Ok(self.reader.wait(timeout)?)
    }

    /// Durably records that all transactions up to `version` have been processed.
    ///
    /// # Errors
    /// Fails if the version was not delivered, or there is no writable cursor file.
    pub fn acknowledge(&mut self, version: Version) -> Result<(), ConsumerError> {
        let delivered = self.reader.last_version();
        if version > delivered {
            let message =
                format!("version {version} cannot be acknowledged: {delivered} was delivered last");
            return Err(ConsumerError::Misuse(message));
        }
        let Some((path, cursor)) = &mut self.cursor else {
            return Err(ConsumerError::Misuse(
                "this consumer was opened without a cursor file".into(),
            ));
        };
        cursor
            .advance(version)
            .map_err(|source| ConsumerError::Cursor {
                path: path.clone(),
                source,
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_say_what_can_be_done() {
        let directory = tempfile::tempdir().unwrap();
        let open_error = |path: &Path, branch: &str, cursor: Option<&Path>, from: u64| {
            Consumer::open(path, branch, cursor, Version(from))
                .err()
                .map(|error| error.kind())
        };
        let store = directory.path().join("s.maniac");

        // Neither a missing directory nor one with other files is a store.
        assert_eq!(open_error(&store, "main", None, 0), Some(Kind::NotFound));
        std::fs::create_dir(&store).unwrap();
        std::fs::write(store.join("other"), "no store").unwrap();
        assert_eq!(open_error(&store, "main", None, 0), Some(Kind::NotFound));
        std::fs::remove_file(store.join("other")).unwrap();

        // In a store, the branch and the version must exist.
        let options = OpenOptions {
            create: true,
            ..OpenOptions::default()
        };
        drop(Store::open(&store, options).unwrap());
        assert_eq!(open_error(&store, "main", None, 0), None);
        assert_eq!(open_error(&store, "nowhere", None, 0), Some(Kind::NotFound));
        assert_eq!(open_error(&store, "main", None, 9), Some(Kind::NotFound));

        // An invalid cursor file and an acknowledgement ahead of the consumer are input errors.
        let cursor = directory.path().join("cursor");
        std::fs::write(&cursor, "seven").unwrap();
        assert_eq!(
            open_error(&store, "main", Some(&cursor), 0),
            Some(Kind::Input)
        );
        let mut consumer = Consumer::open(&store, "main", None, Version(0)).unwrap();
        assert_eq!(
            consumer.acknowledge(Version(1)).unwrap_err().kind(),
            Kind::Input
        );
    }
}

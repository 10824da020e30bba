//! The file `NODE`, which lets other local processes connect to a node.

use std::path::PathBuf;
use std::time::Duration;

use maniac_disk::{read_whole, replace_whole};
use maniac_log::LogError;
use maniac_store::{Store, StoreError, Task, TaskLock};
use serde::{Deserialize, Serialize};

use crate::config::{Config, TIMEOUT, cluster_error};

const MAX_BYTES: u64 = 1 << 20;

/// The *node file* `NODE`, which has the settings and the Unix socket of a store's running node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeFile {
    pub config: Config,
    /// The Unix socket of the process that runs the node.
    pub socket: PathBuf,
    /// No standby may take over until `maniac_cluster_start` is called again.
    stopped: bool,
    /// True if the node has ever run at another address.
    #[serde(default)]
    has_moved: bool,
    /// The device and inode of the store's directory. Together with the boot id, this keeps a copy
    /// of the directory from being taken for the running node.
    directory: (u64, u64),
    boot: [u64; 2],
    /// The reason why the node has neither founded nor joined its cluster yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting: Option<String>,
    /// The reason why this copy must never run again.
    #[serde(skip_serializing_if = "Option::is_none")]
    refusal: Option<String>,
}

fn path_of(store: &Store) -> PathBuf {
    store.path().join("NODE")
}

/// Returns the device and inode of the store's directory.
fn directory(store: &Store) -> Result<(u64, u64), StoreError> {
    let stat = store
        .disk()
        .stat(store.path())
        .map_err(LogError::io(store.path(), "look at"))?;
    Ok(stat.identity)
}

/// Fails if another directory has taken the store's path since it was opened.
pub(crate) fn check_in_place(store: &Store) -> Result<(), StoreError> {
    if store.is_in_place() {
        Ok(())
    } else {
        Err(cluster_error(
            "this store has been replaced by another one: open it again",
        ))
    }
}

impl NodeFile {
    pub(crate) fn new(
        store: &Store,
        config: Config,
        socket: PathBuf,
    ) -> Result<NodeFile, StoreError> {
        let boot = store.disk().boot();
        Ok(NodeFile {
            has_moved: NodeFile::has_moved(store, &config),
            config,
            socket,
            stopped: false,
            directory: directory(store)?,
            boot,
            waiting: None,
            refusal: None,
        })
    }

    /// Reads the file, even if it was copied from another directory.
    fn read_anywhere(store: &Store) -> Option<NodeFile> {
        let bytes = read_whole(&**store.disk(), &path_of(store), MAX_BYTES).ok()?;
        serde_json::from_slice(&bytes)
            .inspect_err(|error| tracing::debug!(%error, "ignoring an invalid NODE file"))
            .ok()
    }

    /// Reads the file if it was written in this directory.
    fn read(store: &Store) -> Option<NodeFile> {
        let settings = NodeFile::read_anywhere(store)?;
        let (_, inode) = directory(store).ok()?;
        let (_, recorded_inode) = settings.directory;
        (inode == recorded_inode).then_some(settings)
    }

    /// Returns true if the node has ever run at another address than that of `config`.
    pub(crate) fn has_moved(store: &Store, config: &Config) -> bool {
        NodeFile::read_anywhere(store)
            .is_some_and(|last| last.has_moved || last.config.address() != config.address())
    }

    /// Returns the node id under which the store last ran.
    pub(crate) fn id(store: &Store) -> Option<u64> {
        NodeFile::read_anywhere(store).map(|settings| settings.config.id)
    }

    /// Returns the configuration with which the store was last started.
    pub(crate) fn config(store: &Store) -> Option<Config> {
        NodeFile::read_anywhere(store).map(|settings| settings.config)
    }

    /// Saves the id of a node that has no cluster yet. `None` keeps the last reason.
    pub(crate) fn set_waiting(
        store: &Store,
        config: &Config,
        reason: Option<String>,
    ) -> Result<(), StoreError> {
        let reason = reason
            .or_else(|| NodeFile::read(store)?.waiting)
            .unwrap_or_else(|| "this node is looking for the other members of its cluster".into());
        // The node does not run yet, so it has no socket.
        let mut settings = NodeFile::new(store, config.clone(), PathBuf::new())?;
        settings.waiting = Some(reason);
        settings.write(store)
    }

    pub(crate) fn refusal(store: &Store) -> Option<String> {
        NodeFile::read_anywhere(store)?.refusal
    }

    /// Saves the reason why this copy of the store must never run as a node again.
    pub(crate) fn refuse(store: &Store, config: &Config, reason: &str) -> Result<(), StoreError> {
        let mut settings = NodeFile::new(store, config.clone(), PathBuf::new())?;
        settings.refusal = Some(reason.into());
        settings.write(store)
    }

    /// Fails if the node was refused, or is waiting for its cluster.
    pub(crate) fn check_startable(store: &Store) -> Result<(), StoreError> {
        let Some(NodeFile {
            refusal, waiting, ..
        }) = NodeFile::read_anywhere(store)
        else {
            return Ok(());
        };
        if let Some(reason) = refusal {
            return Err(cluster_error(reason));
        }
        // A seed whose service has ended is an ordinary store, so its reason to wait is obsolete.
        let is_started =
            || TaskLock::is_taken(&**store.disk(), store.path(), Task::Node).unwrap_or(false);
        if let Some(reason) = waiting
            && (store.is_replica() || is_started())
        {
            return Err(cluster_error(reason));
        }
        Ok(())
    }

    /// Reads the file of a node that was started since the last boot and has not been stopped.
    pub(crate) fn current(store: &Store) -> Result<NodeFile, StoreError> {
        let Some(settings) = NodeFile::read(store) else {
            return Err(cluster_error(
                "no process runs this node: run maniac_cluster_start with its settings",
            ));
        };
        if let Some(reason) = settings.refusal.as_ref().or(settings.waiting.as_ref()) {
            return Err(cluster_error(reason));
        }
        if !settings.stopped && settings.boot == store.disk().boot() {
            return Ok(settings);
        }

        // The node is not running, so tell the user how to start it.
        if !settings.config.members.is_empty() {
            return Err(cluster_error(
                "no process runs this node: start its service",
            ));
        }
        // Double the quotes, because the message shows the settings as an SQL string.
        let config = settings.config.to_json()?.replace('\'', "''");
        Err(cluster_error(format!(
            "no process runs this node: run SELECT maniac_cluster_start('{config}')"
        )))
    }

    /// Returns how long a commit waits for a quorum.
    pub(crate) fn timeout(store: &Store) -> Duration {
        NodeFile::read(store).map_or(TIMEOUT, |settings| settings.config.timeout())
    }

    pub(crate) fn write(&self, store: &Store) -> Result<(), StoreError> {
        let disk = store.disk();
        let path = path_of(store);
        let bytes = serde_json::to_vec(self).map_err(cluster_error)?;
        replace_whole(&**disk, &path, |file| {
            file.write_all_at(&bytes, 0)?;
            file.sync_all()
        })
        .map_err(LogError::io(&path, "write"))?;
        disk.sync_directory(store.path())
            .map_err(LogError::io(&path, "write"))?;
        Ok(())
    }

    /// Marks the node as stopped, so that no standby takes over.
    pub(crate) fn stop(store: &Store) -> Result<(), StoreError> {
        let Some(mut settings) = NodeFile::read(store) else {
            return Ok(());
        };
        settings.stopped = true;
        settings.write(store)
    }
}

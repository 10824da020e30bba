//! The file `NODE`, which lets other local processes connect to a node or take it over.

use std::path::PathBuf;
use std::time::Duration;

use maniac_disk::{read_whole, replace_whole};
use maniac_log::LogError;
use maniac_store::{Store, StoreError};
use serde::{Deserialize, Serialize};

use crate::config::{Config, TIMEOUT, cluster_error};

const MAX_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeFile {
    pub config: Config,
    /// The Unix socket of the process that runs the node.
    pub socket: PathBuf,
    /// No process may take over until `maniac_cluster_start` is called again.
    stopped: bool,
    /// The device and inode of the store's directory. Together with the boot id, this keeps a copy
    /// of the directory from being taken for the running node.
    directory: (u64, u64),
    boot: [u64; 2],
}

fn path_of(store: &Store) -> PathBuf {
    store.path().join("NODE")
}

fn directory(store: &Store) -> Result<(u64, u64), StoreError> {
    let stat = store.disk().stat(store.path()).map_err(LogError::io(store.path(), "look at"))?;
    Ok(stat.identity)
}

impl NodeFile {
    pub fn new(store: &Store, config: Config, socket: PathBuf) -> Result<NodeFile, StoreError> {
        let boot = store.disk().boot();
        Ok(NodeFile { config, socket, stopped: false, directory: directory(store)?, boot })
    }

    /// Reads the file, even if it was copied from another directory.
    fn written(store: &Store) -> Option<NodeFile> {
        let bytes = read_whole(&**store.disk(), &path_of(store), MAX_BYTES).ok()?;
        serde_json::from_slice(&bytes)
            .inspect_err(|error| tracing::debug!(%error, "ignoring an invalid NODE file"))
            .ok()
    }

    /// Reads the file if it was written in this directory.
    fn read(store: &Store) -> Option<NodeFile> {
        NodeFile::written(store).filter(|settings| directory(store).is_ok_and(|own| own.1 == settings.directory.1))
    }

    /// Returns the node id under which the store last ran.
    pub fn id(store: &Store) -> Option<u64> {
        NodeFile::written(store).map(|settings| settings.config.id)
    }

    /// Reads the file of a node that was started since the last boot and has not been stopped.
    pub fn current(store: &Store) -> Result<NodeFile, StoreError> {
        let settings = NodeFile::read(store);
        let is_current = |settings: &NodeFile| !settings.stopped && settings.boot == store.disk().boot();
        match settings {
            Some(settings) if is_current(&settings) => Ok(settings),
            Some(NodeFile { config, .. }) => {
                let config = config.to_json()?.replace('\'', "''");
                Err(cluster_error(format!("no process runs this node: run SELECT maniac_cluster_start('{config}')")))
            }
            None => Err(cluster_error("no process runs this node: run maniac_cluster_start with its settings")),
        }
    }

    /// Returns how long a commit waits for a quorum.
    pub fn timeout(store: &Store) -> Duration {
        NodeFile::read(store).map_or(TIMEOUT, |settings| settings.config.timeout())
    }

    pub fn write(&self, store: &Store) -> Result<(), StoreError> {
        let (disk, path) = (store.disk(), path_of(store));
        let bytes = serde_json::to_vec(self).map_err(cluster_error)?;
        let written = replace_whole(&**disk, &path, |file| file.write_all_at(&bytes, 0).and_then(|()| file.sync_all()));
        Ok(written.map_err(LogError::io(&path, "write"))?)
    }

    /// Marks the node as stopped, so that no standby takes over.
    pub fn stop(store: &Store) -> Result<(), StoreError> {
        NodeFile::read(store).map_or(Ok(()), |settings| NodeFile { stopped: true, ..settings }.write(store))
    }
}

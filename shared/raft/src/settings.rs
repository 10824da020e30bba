//! The file `NODE`: how a store is run as a node, so that another process of the machine can go on with it.

use std::path::PathBuf;
use std::time::Duration;

use maniac_disk::{read_whole, replace_whole};
use maniac_log::LogError;
use maniac_store::{Store, StoreError};
use serde::{Deserialize, Serialize};

use crate::config::{Config, TIMEOUT, refused};

/// A longer file is none.
const MOST: u64 = 1 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settings {
    pub config: Config,
    /// Where the process that runs the node listens for others on its machine.
    pub socket: PathBuf,
    /// Nobody may run the node before `maniac_cluster_start` is called again.
    stopped: bool,
    /// The directory of the store (device and inode), and the run of the machine: a copy of the store is another node's, or
    /// nobody's, and must not pass for this one.
    directory: (u64, u64),
    boot: [u64; 2],
}

fn path_of(store: &Store) -> PathBuf {
    store.path().join("NODE")
}

fn directory(store: &Store) -> Result<(u64, u64), StoreError> {
    let stat = store.log().disk().stat(store.path()).map_err(LogError::io(store.path(), "look at"))?;
    Ok(stat.identity)
}

impl Settings {
    pub fn new(store: &Store, config: Config, socket: PathBuf) -> Result<Settings, StoreError> {
        let boot = store.log().disk().boot();
        Ok(Settings { config, socket, stopped: false, directory: directory(store)?, boot })
    }

    /// What was written last, if it can be read: here, or where the directory was copied from.
    fn written(store: &Store) -> Option<Settings> {
        serde_json::from_slice(&read_whole(&**store.log().disk(), &path_of(store), MOST).ok()?).ok()
    }

    /// The same if it was written in this directory.
    fn read(store: &Store) -> Option<Settings> {
        Settings::written(store).filter(|settings| directory(store).is_ok_and(|own| own.1 == settings.directory.1))
    }

    /// The node that the store was run as.
    pub fn id(store: &Store) -> Option<u64> {
        Settings::written(store).map(|settings| settings.config.id)
    }

    /// How the node is run now, or by whoever comes first.
    pub fn current(store: &Store) -> Result<Settings, StoreError> {
        let settings = Settings::read(store);
        let is_current = |settings: &Settings| !settings.stopped && settings.boot == store.log().disk().boot();
        match settings {
            Some(settings) if is_current(&settings) => Ok(settings),
            Some(Settings { config, .. }) => {
                let config = config.to_json()?.replace('\'', "''");
                Err(refused(format!("no process runs this node: run SELECT maniac_cluster_start('{config}')")))
            }
            None => Err(refused("no process runs this node: run maniac_cluster_start with its settings")),
        }
    }

    /// How long a commit waits for a majority.
    pub fn timeout(store: &Store) -> Duration {
        Settings::read(store).map_or(TIMEOUT, |settings| settings.config.timeout())
    }

    pub fn write(&self, store: &Store) -> Result<(), StoreError> {
        let (disk, path) = (store.log().disk(), path_of(store));
        let bytes = serde_json::to_vec(self).map_err(refused)?;
        let written = replace_whole(&**disk, &path, |file| file.write_all_at(&bytes, 0).and_then(|()| file.sync_all()));
        Ok(written.map_err(LogError::io(&path, "write"))?)
    }

    /// Keeps others from running the node.
    pub fn stop(store: &Store) -> Result<(), StoreError> {
        Settings::read(store).map_or(Ok(()), |settings| Settings { stopped: true, ..settings }.write(store))
    }
}

//! What a node is told when it starts: a JSON object.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use maniac_store::StoreError;
use serde::{Deserialize, Serialize};

use crate::tls::{Tls, read_tls};

/// How long a commit waits for a majority, unless the node was told.
pub const TIMEOUT: Duration = Duration::from_secs(5);

const CATCH_UP_MB: u64 = 1000;
/// Four heartbeats; no less is taken.
const ELECTION_MS: u64 = 400;
const LONGEST_ELECTION_MS: u64 = 60_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// No other node of the cluster has it, nor ever had.
    pub id: u64,
    pub listen: SocketAddr,
    /// Where the others reach this node; where it listens, without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    advertise: Option<String>,
    /// Any node of a cluster whose store this one is to become a copy of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join: Option<String>,
    /// This node's certificate, its key, and the authority that has signed those of all nodes: files in PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    authority: Option<PathBuf>,
    /// How long a commit waits for a majority.
    #[serde(skip_serializing_if = "Option::is_none")]
    timeout_ms: Option<u64>,
    /// It stands for election after three to four times as long without a leader's word.
    #[serde(skip_serializing_if = "Option::is_none")]
    election_ms: Option<u64>,
    /// Megabytes of log beyond the retention that the leader keeps for nodes that lag.
    #[serde(skip_serializing_if = "Option::is_none")]
    catch_up_mb: Option<u64>,
}

pub fn refused(reason: impl ToString) -> StoreError {
    StoreError::Cluster { reason: reason.to_string() }
}

pub fn misconfigured(reason: impl ToString) -> StoreError {
    StoreError::BadNode { reason: reason.to_string() }
}

/// Whether nothing that is sent there leaves the machine.
pub fn is_local(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

impl Config {
    pub fn parse(text: &str) -> Result<Config, StoreError> {
        let mut config: Config = serde_json::from_str(text)
            .map_err(|error| misconfigured(format!("a cluster can't start with {text}: {error}")))?;
        // Another process may have to find them.
        for file in [&mut config.certificate, &mut config.key, &mut config.authority].into_iter().flatten() {
            *file = std::path::absolute(&*file).map_err(misconfigured)?;
        }
        if config.listen.ip().is_unspecified() && config.advertise.is_none() {
            return Err(misconfigured(format!(
                "{} is no address that others can reach: set \"advertise\" too",
                config.listen
            )));
        }
        if !(ELECTION_MS..=LONGEST_ELECTION_MS).contains(&config.election_ms()) {
            let asked = config.election_ms();
            return Err(misconfigured(format!(
                "\"election_ms\" is from {ELECTION_MS} to {LONGEST_ELECTION_MS}, not {asked}"
            )));
        }
        if config.timeout_ms == Some(0) {
            return Err(misconfigured("\"timeout_ms\" is at least 1, not 0"));
        }
        let addresses = [Some(config.address()), Some(config.listen.to_string()), config.join.clone()];
        let far = addresses.into_iter().flatten().find(|address| !is_local(address));
        match far {
            Some(address) if config.certificate.is_none() => Err(misconfigured(format!(
                "{address} is not on this machine: nodes need a certificate, a key and an authority to talk to each other"
            ))),
            _ => Ok(config),
        }
    }

    pub fn to_json(&self) -> Result<String, StoreError> {
        serde_json::to_string(self).map_err(misconfigured)
    }

    /// Whether the same node runs with both. What a node has joined, it does not join again.
    pub fn is_same_node(&self, other: &Config) -> bool {
        Config { join: None, ..self.clone() } == Config { join: None, ..other.clone() }
    }

    pub fn address(&self) -> String {
        self.advertise.clone().unwrap_or_else(|| self.listen.to_string())
    }

    pub fn timeout(&self) -> Duration {
        self.timeout_ms.map_or(TIMEOUT, Duration::from_millis)
    }

    pub fn election_ms(&self) -> u64 {
        self.election_ms.unwrap_or(ELECTION_MS)
    }

    pub fn catch_up_bytes(&self) -> u64 {
        self.catch_up_mb.unwrap_or(CATCH_UP_MB).saturating_mul(1_000_000)
    }

    /// Nothing for a cluster on one machine that goes without.
    pub fn tls(&self) -> Result<Option<Tls>, StoreError> {
        read_tls(self.certificate.as_deref(), self.key.as_deref(), self.authority.as_deref())
    }
}

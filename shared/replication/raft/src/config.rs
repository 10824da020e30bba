//! The configuration of a node, which the user gives as a JSON object.
//!
//! With `members`, which names all nodes with their addresses, they found or join the cluster by
//! themselves. With `join`, a node is given the address of any member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::duration;
use maniac_store::StoreError;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::membership::MemberRecord;
use crate::transport::tls::Tls;

/// The default time that a commit waits for a quorum.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

const MAX_NAME_BYTES: usize = 255;
const CATCH_UP_BYTES: u64 = 1_000_000_000;
/// The default and minimum election timeout: four heartbeats.
const ELECTION_MS: u64 = 400;
const MAX_ELECTION_MS: u64 = 60_000;
/// An ordinary failover takes three or four election timeouts, so this leaves a margin.
const ELECTIONS_PER_FAILOVER: u64 = 5;
/// The part of the bound on reads that does not depend on the election timeout.
const MIN_READ_BOUND: Duration = Duration::from_secs(2);

/// The options of `maniac_cluster_create` and `maniac_cluster_start`. The comments of the fields
/// are their entries in `docs/reference/options.md`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The node's number, which is required unless `members` is given. Never reuse the number of a
    /// node whose disk was lost.
    pub id: u64,
    /// The address and port on which the node accepts connections. It is required unless `members`
    /// is given. The default is then the member's port on all interfaces, or its loopback address
    /// if it has one.
    pub listen: SocketAddr,
    /// The address at which other nodes reach this one. The default is `listen`, so this setting is
    /// required if the node listens on all interfaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) advertise: Option<String>,
    /// The address of any member of the cluster that this empty store joins. It matters only at the
    /// first start, and at a new address if the other nodes have moved too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join: Option<String>,
    /// The address of each member by its name, such as `{"a": "10.0.0.1:5001"}`. The nodes then
    /// found or join the cluster by themselves. This setting replaces `id`, `advertise` and `join`,
    /// and must be the same on all nodes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) members: BTreeMap<String, String>,
    /// This node's name among the `members`, which is required with them. `maniac serve` takes a
    /// missing name from the environment variable `MANIAC_NODE`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// The name of the one member whose store may already have data when the cluster is founded. By
    /// default, all stores must be empty then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seed: Option<String>,
    /// The node that leads whenever it is healthy, by its name among the `members` or else by its
    /// `id`. Choose the one beside the writers if the nodes are far apart. By default, a leader
    /// stays until it fails or stops.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) preferred_leader: Option<String>,
    /// The URL and options of the bucket that must be empty then. They may contain credentials.
    #[serde(skip_serializing)]
    pub(crate) bucket: Option<(String, String)>,
    /// The PEM file with this node's certificate. The three TLS files are required as soon as an
    /// address is not on this machine. Without them, every user of the machine can read and write
    /// the store through the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// The PEM file with the private key of this node's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_key: Option<PathBuf>,
    /// The PEM file of the authority that has signed the certificates of all nodes. Any holder of a
    /// certificate from this authority has the full rights of a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// How long a commit waits for a majority of the nodes, and a read for a node that has not
    /// caught up. The default is five seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timeout: Option<Millis>,
    /// A follower starts an election after three to four times this long without a heartbeat, so
    /// that is how long a failover takes. It ranges from 400 ms, the default, to one minute. Raise
    /// it for slow networks and disks. A default read may be two seconds plus five times this long
    /// out of date.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) election_timeout: Option<Millis>,
    /// The amount of log beyond the retention that the leader keeps for nodes that lag. The default
    /// is 1 GB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) catch_up_size: Option<Bytes>,
}

/// A duration in milliseconds, written with a unit: `"5 seconds"`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Millis(u64);

impl TryFrom<String> for Millis {
    type Error = String;

    fn try_from(text: String) -> Result<Millis, String> {
        Ok(Millis(
            duration::parse_option("a timeout", &text, Duration::ZERO)?.as_millis() as u64,
        ))
    }
}

impl From<Millis> for String {
    fn from(Millis(ms): Millis) -> String {
        duration::format(Duration::from_millis(ms))
    }
}

/// A size in bytes, written with a decimal unit: `"500 MB"`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Bytes(u64);

impl TryFrom<String> for Bytes {
    type Error = String;

    fn try_from(text: String) -> Result<Bytes, String> {
        maniac_base::size::parse(&text).map(Bytes)
    }
}

impl From<Bytes> for String {
    fn from(Bytes(bytes): Bytes) -> String {
        maniac_base::size::format(bytes)
    }
}

pub(crate) fn cluster_error(reason: impl ToString) -> StoreError {
    StoreError::Cluster {
        reason: reason.to_string(),
    }
}

pub(crate) fn misconfigured(reason: impl ToString) -> StoreError {
    StoreError::BadNode {
        reason: reason.to_string(),
    }
}

/// Returns true if `address` is a loopback address.
pub(crate) fn is_local(address: &str) -> bool {
    let host = address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Checks `members`, and derives the settings that it replaces. The id is chosen at the start.
fn expand_members(settings: &mut Map<String, Value>) -> Result<(), String> {
    let first_given = |names: &[&'static str]| {
        names
            .iter()
            .copied()
            .find(|name| settings.contains_key(*name))
    };
    let Some(members) = settings.get("members") else {
        if let Some(name) = first_given(&["name", "seed"]) {
            return Err(format!("`{name}` needs `members`"));
        }
        return Ok(());
    };
    if let Some(name) = first_given(&["id", "join", "advertise"]) {
        return Err(format!("`members` replaces `{name}`: remove that setting"));
    }

    let members = BTreeMap::<String, String>::deserialize(members)
        .map_err(|error| format!("`members` must map names to addresses: {error}"))?;
    let port = |address: &str| address.rsplit_once(':')?.1.parse::<u16>().ok();
    let mut seen = BTreeSet::new();
    for (name, address) in &members {
        if name.is_empty() || name.len() > MAX_NAME_BYTES {
            return Err(format!(
                "the name of the member at {address} must have 1 to {MAX_NAME_BYTES} bytes"
            ));
        }
        if port(address).is_none() || !seen.insert(address) {
            return Err(format!(
                "member {name} needs an address of its own, as host:port; got {address:?}"
            ));
        }
    }

    let address_of = |setting: &str| {
        let address = settings
            .get(setting)
            .and_then(|name| members.get(name.as_str()?));
        address.ok_or_else(|| {
            format!(
                "`{setting}` must be one of the `members`: {:?}",
                members.keys()
            )
        })
    };
    for setting in ["seed", "preferred_leader"] {
        if settings.get(setting).is_some_and(|name| !name.is_null()) {
            address_of(setting)?;
        }
    }
    let address = address_of("name")?;

    // By default, a member on another machine listens on all interfaces.
    let listen = if is_local(address) {
        address.replace("localhost", "127.0.0.1")
    } else {
        let any_host = if address.starts_with('[') {
            "[::]"
        } else {
            "0.0.0.0"
        };
        format!("{any_host}:{}", port(address).unwrap_or(0))
    };
    settings.entry("listen").or_insert(listen.into());
    // The 0 only satisfies the parser, until the start replaces it.
    settings.insert("id".into(), 0.into());
    settings.insert("advertise".into(), address.clone().into());
    Ok(())
}

impl Config {
    /// Parses and validates a JSON configuration.
    ///
    /// # Errors
    /// `BadNode` if an option is unknown or invalid, or a non-loopback address is used without TLS.
    pub fn parse(text: &str) -> Result<Config, StoreError> {
        let invalid = |error| {
            misconfigured(format!(
                "a cluster can't start with these settings: {error}"
            ))
        };
        let mut settings: Map<String, Value> = serde_json::from_str(text).map_err(invalid)?;
        if let Some(id) = settings.get_mut("preferred_leader")
            && id.is_u64()
        {
            *id = id.to_string().into();
        }
        expand_members(&mut settings).map_err(misconfigured)?;
        let mut config: Config = serde_json::from_value(settings.into()).map_err(invalid)?;

        // The files are read again later, when the working directory may have changed, so make
        // their paths absolute.
        for file in [
            &mut config.tls_cert,
            &mut config.tls_key,
            &mut config.tls_ca,
        ]
        .into_iter()
        .flatten()
        {
            *file = std::path::absolute(&*file).map_err(misconfigured)?;
        }

        if config.listen.ip().is_unspecified() && config.advertise.is_none() {
            return Err(misconfigured(format!(
                "{} is not an address that other nodes can reach: set \"advertise\" too",
                config.listen
            )));
        }
        if !(ELECTION_MS..=MAX_ELECTION_MS).contains(&config.election_ms()) {
            let given = config.election_ms();
            return Err(misconfigured(format!(
                "election_timeout must be from {ELECTION_MS} to {MAX_ELECTION_MS} ms; got {given} ms"
            )));
        }
        if let Some(node) = &config.preferred_leader
            && config.members.is_empty()
            && node.parse::<u64>().is_err()
        {
            return Err(misconfigured(format!(
                "without `members`, preferred_leader must be the id of a node; got {node:?}"
            )));
        }
        if config.timeout().is_zero() {
            return Err(misconfigured("timeout must be at least 1 ms"));
        }

        let addresses = [
            Some(config.address()),
            Some(config.listen.to_string()),
            config.join.clone(),
        ];
        let remote = addresses
            .into_iter()
            .flatten()
            .chain(config.members.values().cloned())
            .find(|address| !is_local(address));
        if let Some(address) = remote
            && config.tls_cert.is_none()
        {
            return Err(misconfigured(format!(
                "{address} is not on this machine: nodes need a certificate to connect over TLS; \
                 set tls_cert, tls_key and tls_ca"
            )));
        }
        Ok(config)
    }

    /// Checks the TLS files without starting a node.
    ///
    /// # Errors
    /// `BadNode` if one cannot be read, or other nodes would refuse the certificate.
    pub fn check_files(&self) -> Result<(), StoreError> {
        if let Some(tls) = self.tls()?
            && let Some(defect) = tls.defect()
        {
            return Err(misconfigured(format!("other nodes would refuse {defect}")));
        }
        Ok(())
    }

    /// Returns how old a default read may be. It covers the time between two confirmations, and an
    /// ordinary failover.
    pub(crate) fn read_bound(&self) -> Duration {
        MIN_READ_BOUND + self.failover_time()
    }

    /// Returns how long a read waits for a node that has not caught up.
    pub(crate) fn read_timeout(&self) -> Duration {
        self.timeout().max(self.failover_time())
    }

    /// Returns a time within which the fit nodes replace a leader, if they can.
    pub(crate) fn failover_time(&self) -> Duration {
        Duration::from_millis(ELECTIONS_PER_FAILOVER * self.election_ms())
    }

    /// Returns the name that `members` gives to an address.
    pub(crate) fn name_at(&self, address: &str) -> Option<String> {
        let member = self.members.iter().find(|(_, other)| *other == address);
        member.map(|(name, _)| name.clone())
    }

    /// Returns what the cluster's log should record about this node.
    pub(crate) fn record(&self) -> MemberRecord {
        MemberRecord {
            address: self.address(),
            name: self.name.clone(),
        }
    }

    /// Returns true if `preferred_leader` names this node.
    pub(crate) fn is_preferred(&self) -> bool {
        let own_name = self.name.clone().unwrap_or_else(|| self.id.to_string());
        self.preferred_leader == Some(own_name)
    }

    pub(crate) fn to_json(&self) -> Result<String, StoreError> {
        serde_json::to_string(self).map_err(misconfigured)
    }

    /// Compares two configurations, ignoring what matters only on the first start.
    pub(crate) fn is_same_node(&self, other: &Config) -> bool {
        let lasting_part = |config: &Config| Config {
            join: None,
            bucket: None,
            ..config.clone()
        };
        lasting_part(self) == lasting_part(other)
    }

    pub(crate) fn address(&self) -> String {
        self.advertise
            .clone()
            .unwrap_or_else(|| self.listen.to_string())
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
            .map_or(TIMEOUT, |Millis(ms)| Duration::from_millis(ms))
    }

    pub(crate) fn election_ms(&self) -> u64 {
        self.election_timeout.map_or(ELECTION_MS, |Millis(ms)| ms)
    }

    pub(crate) fn catch_up_bytes(&self) -> u64 {
        self.catch_up_size
            .map_or(CATCH_UP_BYTES, |Bytes(bytes)| bytes)
    }

    /// Loads the TLS files, if any are configured.
    pub(crate) fn tls(&self) -> Result<Option<Arc<Tls>>, StoreError> {
        // Only `members` tells for certain at which address the other nodes connect.
        let address = if self.members.is_empty() {
            None
        } else {
            self.advertise.as_deref()
        };
        Tls::open([&self.tls_cert, &self.tls_key, &self.tls_ca], address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_configuration_keeps_its_values() {
        let parse = |options: &str| {
            Config::parse(&format!(
                r#"{{"id": 1, "listen": "127.0.0.1:1", {options}}}"#
            ))
        };
        let options = r#""timeout": "1m", "election_timeout": "1.5s", "catch_up_size": "2 GB", "tls_key": "/k""#;
        let config = parse(options).unwrap();

        assert_eq!(Config::parse(&config.to_json().unwrap()).unwrap(), config);
        assert_eq!(config.timeout().as_secs(), 60);
        assert_eq!(config.catch_up_bytes(), 2_000_000_000);
    }
}

//! Parses the URL with which a read replica names a cluster.
//!
//! ```text
//!   maniac://host:port,host:port/branch?tls_cert=file&tls_key=file&tls_ca=file&cache_dir=directory
//! ```

use std::path::PathBuf;
use std::sync::Arc;

use maniac_base::{SourceKind, SourceName};
use maniac_disk::Disk;
use maniac_disk::os::cache_directory;
use maniac_store::StoreError;

use crate::config::{cluster_error, is_local, misconfigured};
use crate::transport::tls::Tls;

/// A parsed `maniac://` URL. The option values may be percent-encoded.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterUrl {
    /// The addresses of one or more nodes, as `host:port`.
    pub addresses: Vec<String>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    tls_ca: Option<PathBuf>,
    /// The directory for read replicas.
    cache_dir: Option<PathBuf>,
}

impl ClusterUrl {
    /// Parses a URL. Returns `None` if `text` does not start with `maniac://`.
    ///
    /// # Errors
    /// `BadNode` if the URL is invalid, or has a non-loopback address without TLS.
    pub fn parse(text: &str) -> Result<Option<ClusterUrl>, StoreError> {
        if SourceKind::of(text) != SourceKind::Cluster {
            return Ok(None);
        }
        let invalid = |reason: String| {
            misconfigured(format!(
                "{text} is not a valid cluster URL ({reason}): write maniac://host:port,host:port/branch?setting=value"
            ))
        };
        let url = SourceName::parse(text).map_err(invalid)?;
        let mut location = ClusterUrl {
            addresses: url.location.split(',').map(str::to_owned).collect(),
            ..ClusterUrl::default()
        };
        for (name, value) in url.settings {
            let option = match name.as_str() {
                "tls_cert" => &mut location.tls_cert,
                "tls_key" => &mut location.tls_key,
                "tls_ca" => &mut location.tls_ca,
                "cache_dir" => &mut location.cache_dir,
                _ => return Err(invalid(format!("there is no setting {name}"))),
            };
            *option = Some(value.into());
        }
        let has_port = |address: &&String| {
            address
                .rsplit_once(':')
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        if let Some(address) = location.addresses.iter().find(|address| !has_port(address)) {
            return Err(invalid(format!("\"{address}\" has no port")));
        }
        if location.tls_cert.is_none()
            && let Some(address) = location.addresses.iter().find(|address| !is_local(address))
        {
            return Err(invalid(format!(
                "{address} is not on this machine, so tls_cert, tls_key and tls_ca are needed"
            )));
        }
        Ok(Some(location))
    }

    pub(crate) fn tls(&self) -> Result<Option<Arc<Tls>>, StoreError> {
        // A read replica accepts no connections, so its certificate need not name a host.
        Tls::open([&self.tls_cert, &self.tls_key, &self.tls_ca], None)
    }

    /// Returns the directory for read replicas, creating it if necessary.
    pub(crate) fn cache(&self, disk: &dyn Disk) -> Result<PathBuf, StoreError> {
        let directory = self.cache_dir.clone().or_else(cache_directory);
        let directory = directory.ok_or_else(|| {
            cluster_error(
                "no cache directory is configured for the read replica: add ?cache_dir=directory",
            )
        })?;
        disk.create_directories(&directory).map_err(|error| {
            cluster_error(format!("cannot create {}: {error}", directory.display()))
        })?;
        Ok(directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_distinguished_from_paths() {
        assert_eq!(ClusterUrl::parse("data/shop.maniac").unwrap(), None);
        let location = ClusterUrl::parse("maniac://127.0.0.1:1,[::1]:2/dev/x?cache_dir=/tmp/c")
            .unwrap()
            .unwrap();
        assert_eq!(location.addresses, ["127.0.0.1:1", "[::1]:2"]);
        assert_eq!(location.cache_dir, Some("/tmp/c".into()));
    }

    #[test]
    fn the_values_are_percent_decoded() {
        let location = ClusterUrl::parse("maniac://localhost:1/a%3Fb?tls_key=/x%20%26+100%")
            .unwrap()
            .unwrap();
        assert_eq!(location.tls_key, Some("/x &+100%".into()));
    }

    #[test]
    fn errors_name_the_invalid_part() {
        for (text, reason) in [
            ("maniac://", "\"\" has no port"),
            ("maniac://localhost:1/%ff", "%ff does not decode"),
            ("maniac://localhost/main", "\"localhost\" has no port"),
            (
                "maniac://db.example:5001/main",
                "db.example:5001 is not on this machine",
            ),
            ("maniac://localhost:1/main?tls=no", "no setting tls"),
        ] {
            let error = ClusterUrl::parse(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}

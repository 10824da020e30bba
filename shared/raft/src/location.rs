//! Parses the URL with which a read replica names a cluster.
//!
//! ```text
//!   maniac://host:port,host:port/branch?tls_cert=file&tls_key=file&tls_ca=file&cache_dir=directory
//! ```

use std::path::PathBuf;

use maniac_disk::Disk;
use maniac_disk::os::cache_directory;
use maniac_store::StoreError;
use percent_encoding::percent_decode_str;

use crate::config::{cluster_error, is_local, misconfigured};
use crate::transport::tls::{Tls, read_tls};

const SCHEME: &str = "maniac://";

/// A parsed `maniac://` URL. The branch and the option values may be percent-encoded.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Location {
    /// The addresses of one or more nodes, as `host:port`.
    pub addresses: Vec<String>,
    /// The branch, if the URL names one.
    pub branch: Option<String>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    tls_ca: Option<PathBuf>,
    /// The directory for read replicas.
    cache_dir: Option<PathBuf>,
}

impl Location {
    /// Parses a URL. Returns `None` if `text` does not start with `maniac://`.
    ///
    /// # Errors
    /// `BadNode` if the URL is invalid, or has a non-loopback address without TLS.
    pub fn parse(text: &str) -> Result<Option<Location>, StoreError> {
        let Some(rest) = text.strip_prefix(SCHEME) else { return Ok(None) };
        let invalid = |reason: String| {
            misconfigured(format!(
                "{text} is not a valid cluster URL ({reason}): write maniac://host:port,host:port/branch?setting=value"
            ))
        };
        let decode = |part: &str| match percent_decode_str(part).decode_utf8() {
            Ok(decoded) => Ok(decoded.into_owned()),
            Err(_) => Err(invalid(format!("{part} does not decode to UTF-8"))),
        };
        let (rest, settings) = rest.split_once('?').unwrap_or((rest, ""));
        let (addresses, branch) = rest.split_once('/').unwrap_or((rest, ""));
        let mut location = Location {
            addresses: addresses.split(',').map(str::to_owned).collect(),
            branch: Some(decode(branch)?).filter(|branch| !branch.is_empty()),
            ..Location::default()
        };
        for setting in settings.split('&').filter(|setting| !setting.is_empty()) {
            let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
            let option = match name {
                "tls_cert" => &mut location.tls_cert,
                "tls_key" => &mut location.tls_key,
                "tls_ca" => &mut location.tls_ca,
                "cache_dir" => &mut location.cache_dir,
                _ => return Err(invalid(format!("there is no setting {name}"))),
            };
            *option = Some(decode(value)?.into());
        }
        let has_port =
            |address: &&String| address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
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

    pub(crate) fn tls(&self, disk: &dyn Disk) -> Result<Option<Tls>, StoreError> {
        read_tls(disk, self.tls_cert.as_deref(), self.tls_key.as_deref(), self.tls_ca.as_deref())
    }

    /// Returns the directory for read replicas, creating it if necessary.
    pub(crate) fn cache(&self, disk: &dyn Disk) -> Result<PathBuf, StoreError> {
        let directory = self.cache_dir.clone().or_else(cache_directory);
        let directory = directory.ok_or_else(|| {
            cluster_error("no cache directory is configured for the read replica: add ?cache_dir=directory")
        })?;
        disk.create_directories(&directory)
            .map_err(|error| cluster_error(format!("cannot create {}: {error}", directory.display())))?;
        Ok(directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_distinguished_from_paths() {
        assert_eq!(Location::parse("data/shop.maniac").unwrap(), None);
        let location = Location::parse("maniac://127.0.0.1:1,[::1]:2/dev/x?cache_dir=/tmp/c").unwrap().unwrap();
        assert_eq!(location.addresses, ["127.0.0.1:1", "[::1]:2"]);
        assert_eq!(location.branch.as_deref(), Some("dev/x"));
        assert_eq!(location.cache_dir, Some("/tmp/c".into()));
        assert_eq!(Location::parse("maniac://localhost:1").unwrap().unwrap().branch, None);
    }

    #[test]
    fn the_branch_and_the_values_are_percent_decoded() {
        let location = Location::parse("maniac://localhost:1/a%3Fb?tls_key=/x%20%26+100%").unwrap().unwrap();
        assert_eq!(location.branch.as_deref(), Some("a?b"));
        assert_eq!(location.tls_key, Some("/x &+100%".into()));
    }

    #[test]
    fn errors_name_the_invalid_part() {
        for (text, reason) in [
            ("maniac://", "\"\" has no port"),
            ("maniac://localhost:1/%ff", "%ff does not decode"),
            ("maniac://localhost/main", "\"localhost\" has no port"),
            ("maniac://db.example:5001/main", "db.example:5001 is not on this machine"),
            ("maniac://localhost:1/main?tls=no", "no setting tls"),
        ] {
            let error = Location::parse(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}

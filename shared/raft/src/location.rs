//! Where a cluster is, for those who read a copy of it.
//!
//! ```text
//!   maniac://host:port,host:port/branch?certificate=file&key=file&authority=file&cache=directory
//! ```

use std::env::var_os;
use std::path::PathBuf;

use maniac_store::StoreError;

use crate::config::{is_local, misconfigured, refused};
use crate::tls::{Tls, read_tls};

const SCHEME: &str = "maniac://";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Location {
    /// Some of the cluster's nodes.
    pub addresses: Vec<String>,
    /// A branch, if it names one.
    pub branch: Option<String>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    authority: Option<PathBuf>,
    /// Where copies are.
    cache: Option<PathBuf>,
}

impl Location {
    /// Nothing if the text is the path of a store.
    pub fn parse(text: &str) -> Result<Option<Location>, StoreError> {
        let Some(rest) = text.strip_prefix(SCHEME) else { return Ok(None) };
        let wrong = |reason: String| {
            misconfigured(format!(
                "{text} is no cluster ({reason}): write maniac://host:port,host:port/branch?setting=value"
            ))
        };
        let (rest, settings) = rest.split_once('?').unwrap_or((rest, ""));
        let (addresses, branch) = rest.split_once('/').unwrap_or((rest, ""));
        let mut location = Location {
            addresses: addresses.split(',').map(str::to_owned).collect(),
            branch: Some(branch.to_owned()).filter(|branch| !branch.is_empty()),
            ..Location::default()
        };
        for setting in settings.split('&').filter(|setting| !setting.is_empty()) {
            let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
            let place = match name {
                "certificate" => &mut location.certificate,
                "key" => &mut location.key,
                "authority" => &mut location.authority,
                "cache" => &mut location.cache,
                _ => return Err(wrong(format!("there is no setting {name}"))),
            };
            *place = Some(value.into());
        }
        let has_port =
            |address: &&String| address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if let Some(address) = location.addresses.iter().find(|address| !has_port(address)) {
            return Err(wrong(format!("\"{address}\" has no port")));
        }
        if location.certificate.is_none()
            && let Some(address) = location.addresses.iter().find(|address| !is_local(address))
        {
            return Err(wrong(format!(
                "{address} is not on this machine, so that a certificate, a key and an authority are needed"
            )));
        }
        Ok(Some(location))
    }

    pub(crate) fn tls(&self) -> Result<Option<Tls>, StoreError> {
        read_tls(self.certificate.as_deref(), self.key.as_deref(), self.authority.as_deref())
    }

    /// The directory for copies, which is made if it isn't there.
    pub fn cache(&self) -> Result<PathBuf, StoreError> {
        let of_user = || var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
        let ambient = || var_os("XDG_CACHE_HOME").map(PathBuf::from).or_else(of_user).map(|cache| cache.join("maniac"));
        let directory = self.cache.clone().or_else(ambient);
        let directory = directory.ok_or_else(|| refused("there is no place for a copy: add ?cache=directory"))?;
        std::fs::create_dir_all(&directory)
            .map_err(|error| refused(format!("cannot create {}: {error}", directory.display())))?;
        Ok(directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_are_told_from_paths() {
        assert_eq!(Location::parse("data/shop.maniac").unwrap(), None);
        let location = Location::parse("maniac://127.0.0.1:1,[::1]:2/dev/x?cache=/tmp/c").unwrap().unwrap();
        assert_eq!(location.addresses, ["127.0.0.1:1", "[::1]:2"]);
        assert_eq!(location.branch.as_deref(), Some("dev/x"));
        assert_eq!(location.cache, Some("/tmp/c".into()));
        assert_eq!(Location::parse("maniac://localhost:1").unwrap().unwrap().branch, None);
    }

    #[test]
    fn what_cannot_be_is_named() {
        for (text, reason) in [
            ("maniac://", "\"\" has no port"),
            ("maniac://localhost/main", "\"localhost\" has no port"),
            ("maniac://db.example:5001/main", "db.example:5001 is not on this machine"),
            ("maniac://localhost:1/main?tls=no", "no setting tls"),
        ] {
            let error = Location::parse(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}

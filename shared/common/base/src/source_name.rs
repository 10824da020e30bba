//! Parses the paths and URLs that name a source. All commands and functions use this parser.

use percent_encoding::percent_decode_str;

/// The kinds of sources that a name can tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceKind {
    /// A store or a plain file on this machine.
    Path,
    /// A prefix in object storage.
    Bucket,
    /// The nodes of a cluster.
    Cluster,
}

impl SourceKind {
    /// Classifies a name by its scheme, without validating it.
    pub fn of(text: &str) -> SourceKind {
        match scheme_of(text) {
            Some("s3" | "gs" | "az" | "file") => SourceKind::Bucket,
            Some("maniac") => SourceKind::Cluster,
            _ => SourceKind::Path,
        }
    }

    /// Returns true if the source is read through a replica in the local cache.
    pub fn is_remote(self) -> bool {
        self != SourceKind::Path
    }
}

/// Returns the scheme of a text that begins with one and with `://` (RFC 3986, section 3.1).
pub fn scheme_of(text: &str) -> Option<&str> {
    let (scheme, _) = text.split_once("://")?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
    let is_valid = scheme.starts_with(|first: char| first.is_ascii_alphabetic())
        && scheme.bytes().all(is_allowed);
    is_valid.then_some(scheme)
}

/// The parts of the name of a source: the store, plain file, bucket or cluster from which data is
/// read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceName<'a> {
    /// The kind of the source.
    pub kind: SourceKind,
    /// The path, the bucket's URL, or the comma-separated addresses of the cluster.
    pub location: &'a str,
    /// The branch, if the URL of a cluster names one.
    pub branch: Option<String>,
    /// The decoded names and values after the question mark of a URL.
    pub settings: Vec<(String, String)>,
}

impl<'a> SourceName<'a> {
    /// Parses a path or a URL.
    ///
    /// # Errors
    /// Returns the reason and the way out for a URI of SQLite, an unknown scheme, or an escape that
    /// is not UTF-8.
    pub fn parse(text: &'a str) -> Result<SourceName<'a>, String> {
        let kind = SourceKind::of(text);
        let (base, query) = text.split_once('?').unwrap_or((text, ""));
        let pairs = query.split('&').filter(|pair| !pair.is_empty());

        // `file:` also names a bucket in a local folder. With `vfs=`, or without `//`, it is a URI
        // that was meant for SQLite.
        if let Some(path) = base.strip_prefix("file:")
            && (kind == SourceKind::Path || pairs.clone().any(|pair| pair.starts_with("vfs=")))
        {
            let path =
                percent_decode_str(path.strip_prefix("//").unwrap_or(path)).decode_utf8_lossy();
            return Err(format!(
                "{base} is a URI for SQLite: give only {path}, and name a branch or a key separately"
            ));
        }

        let (location, branch) = match (kind, scheme_of(text)) {
            // A plain path is taken as it is, even if it contains a question mark.
            (SourceKind::Path, None) => {
                return Ok(SourceName {
                    kind,
                    location: text,
                    branch: None,
                    settings: vec![],
                });
            }
            (SourceKind::Path, Some(scheme)) => {
                return Err(format!(
                    "a source cannot have the scheme {scheme}: give a path, a bucket (s3, gs, az or file), or a \
                     cluster (maniac)"
                ));
            }
            (SourceKind::Bucket, _) => (base.trim_end_matches('/'), ""),
            // The form is `maniac://ADDRESSES/BRANCH`, and the branch is optional.
            (SourceKind::Cluster, _) => {
                let rest = &base["maniac://".len()..];
                rest.split_once('/').unwrap_or((rest, ""))
            }
        };

        let mut settings = Vec::new();
        for pair in pairs {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            settings.push((name.to_owned(), decode(value)?));
        }
        Ok(SourceName {
            kind,
            location,
            branch: Some(decode(branch)?).filter(|name| !name.is_empty()),
            settings,
        })
    }

    /// Returns the last part of the path, such as `shop.maniac`. A cluster has none.
    pub fn file_name(&self) -> Option<&'a str> {
        if self.kind == SourceKind::Cluster {
            return None;
        }
        self.location.trim_end_matches('/').rsplit('/').next()
    }

    /// Returns the requested branch, or else that of the URL, or else `main`.
    pub fn branch_or(&self, requested: Option<&str>) -> String {
        requested
            .or(self.branch.as_deref())
            .unwrap_or("main")
            .to_owned()
    }
}

fn decode(part: &str) -> Result<String, String> {
    let decoded = percent_decode_str(part).decode_utf8();
    decoded
        .map(Into::into)
        .map_err(|_| format!("the URL's part {part} does not decode to UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_split() {
        for (text, kind, file_name, branch) in [
            (
                "a/what?.maniac/",
                SourceKind::Path,
                Some("what?.maniac"),
                "main",
            ),
            ("./s3://a", SourceKind::Path, Some("a"), "main"),
            (
                "s3://bucket/shop/?cache_dir=/var/cache",
                SourceKind::Bucket,
                Some("shop"),
                "main",
            ),
            (
                "file:///backups/shop",
                SourceKind::Bucket,
                Some("shop"),
                "main",
            ),
            (
                "maniac://a:1,b:2/dev/x%3F?tls_ca=/ca",
                SourceKind::Cluster,
                None,
                "dev/x?",
            ),
        ] {
            let name = SourceName::parse(text).unwrap();
            assert_eq!(
                (name.kind, name.file_name(), &*name.branch_or(None)),
                (kind, file_name, branch),
                "{text}"
            );
        }
    }

    #[test]
    fn a_refusal_has_the_way_out() {
        for (text, advice) in [
            ("file:a%20b.maniac?vfs=maniac", "give only a b.maniac,"),
            (
                "file:///data/shop.maniac?mode=ro&vfs=maniac",
                "give only /data/shop.maniac,",
            ),
            (
                "postgres://user:secret@host/shop",
                "the scheme postgres: give a path",
            ),
        ] {
            let reason = SourceName::parse(text).unwrap_err();

            assert!(reason.contains(advice), "{reason}");
            assert!(!reason.contains("secret"), "{reason}");
        }
    }
}

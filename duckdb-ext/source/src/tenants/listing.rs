//! Lists the stores, files or branches that match a pattern, and derives the tenants' names.

use std::path::{Path, PathBuf};

use glob::{MatchOptions, Pattern};
use maniac_base::{Kind, SourceName};
use maniac_follow::is_plain_file;
use maniac_model::error::{Error, Result};
use maniac_model::source::{Source, TenantAddress};
use parking_lot::Mutex;

use crate::store::{LocalSource, of_store};
use maniac_model::source::store_name;

/// The files that SQLite keeps beside a database.
const SIBLINGS: [&str; 3] = ["-wal", "-shm", "-journal"];
const WILDCARDS: [char; 3] = ['*', '?', '['];

/// The rule that says which tenants exist.
pub struct TenantListing {
    /// The pattern of branch names, or of paths below the directory.
    pattern: Pattern,
    scope: ListingScope,
}

enum ListingScope {
    Directory(PathBuf),
    Store(Mutex<LocalSource>),
}

impl TenantListing {
    /// Lists the stores and plain files whose paths match `pattern`. A relative pattern refers to
    /// the present working directory.
    ///
    /// # Errors
    /// Returns `Input` for a URL, and for a pattern that is malformed or has no wildcard.
    pub fn of_paths(pattern: &str) -> Result<TenantListing> {
        let kind = SourceName::parse(pattern).map_err(Error::input)?.kind;
        let refuse = |why: &str| Err(Error::input(format!("{pattern} {why}")));
        let Some(wildcard) = pattern.find(WILDCARDS) else {
            return refuse(
                "has no wildcard: give a pattern such as 'tenants/*.maniac', or branches := '*' for a tenant per branch",
            );
        };
        // The directory is the part of the pattern before the name with the first wildcard.
        let (directory, rest) =
            pattern.split_at(pattern[..wildcard].rfind('/').map_or(0, |slash| slash + 1));
        let rest = rest.trim_end_matches('/');
        if kind.is_remote() {
            return refuse(
                "is a URL, and only local paths can be listed: call maniac_attach for each store",
            );
        }
        if rest.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return refuse(
                "has an empty name, . or .. after a wildcard: give the path without them",
            );
        }
        let directory =
            std::path::absolute(Path::new(".").join(directory)).map_err(Error::source)?;
        Ok(TenantListing {
            pattern: parse(rest)?,
            scope: ListingScope::Directory(directory),
        })
    }

    /// Lists the branches of a store whose names match `pattern`. The store stays open.
    ///
    /// # Errors
    /// Fails if the pattern is malformed, or if the store cannot be opened.
    pub fn of_branches(
        location: &str,
        pattern: &str,
        keyfile: Option<&str>,
    ) -> Result<TenantListing> {
        let pattern = parse(pattern)?;
        let kind = SourceName::parse(location).map_err(Error::input)?.kind;
        let location = if kind.is_remote() {
            location.to_owned()
        } else {
            std::path::absolute(location)
                .map_err(Error::source)?
                .to_string_lossy()
                .into_owned()
        };
        Ok(TenantListing {
            pattern,
            scope: ListingScope::Store(LocalSource::open(&location, "main", keyfile)?.into()),
        })
    }

    /// Returns the directory or the store that contains all tenants.
    pub fn location(&self) -> String {
        match &self.scope {
            ListingScope::Directory(directory) => directory.to_string_lossy().into_owned(),
            ListingScope::Store(source) => source.lock().identity.location.clone(),
        }
    }

    /// Returns the name of that directory or store, if it has one.
    pub fn default_name(&self) -> Option<String> {
        match &self.scope {
            ListingScope::Directory(directory) => {
                directory.file_name()?.to_str().map(str::to_owned)
            }
            ListingScope::Store(_) => store_name(&self.location()).map(str::to_owned),
        }
    }

    /// Waits until the replica of a bucket or a cluster has the branches that exist now. Local
    /// tenants need no wait.
    ///
    /// # Errors
    /// Fails if the source is unreachable.
    pub fn catch_up(&self) -> Result<()> {
        let ListingScope::Store(source) = &self.scope else {
            return Ok(());
        };
        let source = source.lock().clone();
        // A replica that has been removed is opened again by `list`.
        if source.identity.kind().is_remote() && source.is_in_place() {
            source.catch_up(std::time::Duration::ZERO)
        } else {
            Ok(())
        }
    }

    /// Returns the present tenants.
    ///
    /// # Errors
    /// Fails if the directory or the store cannot be read, which does not mean that it is empty.
    pub fn list(&self) -> Result<Vec<TenantAddress>> {
        match &self.scope {
            ListingScope::Directory(directory) => self.paths(directory),
            ListingScope::Store(source) => {
                let mut source = source.lock();
                // Each tenant decides for itself whether a new store continues its history, so a
                // replaced store is simply opened again.
                if !source.is_in_place() {
                    *source = LocalSource::open(
                        &source.identity.location,
                        "main",
                        source.keyfile.as_deref(),
                    )?;
                }
                let branches = source.store().refs().branches().map_err(of_store)?;
                let names = branches.into_iter().map(|branch| branch.name);
                let address = |branch: String| TenantAddress {
                    name: tenant_name(self.pattern.as_str(), &branch).to_owned(),
                    location: source.identity.location.clone(),
                    branch: Some(branch),
                };
                Ok(names
                    .filter(|name| self.pattern.matches(name))
                    .map(address)
                    .collect())
            }
        }
    }

    /// Lists the stores and plain files that match the pattern in a directory.
    fn paths(&self, directory: &Path) -> Result<Vec<TenantAddress>> {
        let pattern =
            Path::new(&Pattern::escape(&directory.to_string_lossy())).join(self.pattern.as_str());
        // A missing directory has no matches, which must not pass for an empty one.
        check_listable(directory)?;
        let paths = glob::glob_with(&pattern.to_string_lossy(), MatchOptions::new())
            .map_err(Error::source)?;
        let paths = paths.collect::<std::result::Result<Vec<_>, _>>();
        let paths = paths.map_err(|error| {
            Error::with_kind(Kind::Unavailable, format!("cannot list tenants: {error}"))
        })?;
        // The directory may have been moved meanwhile, so check it again.
        check_listable(directory)?;

        // A path that is not valid UTF-8 is no tenant.
        let address = |path: &PathBuf| {
            let location = path.to_str()?;
            let relative = path.strip_prefix(directory).ok()?.to_str()?;
            let is_hidden = relative.split('/').any(|part| part.starts_with('.'));
            let is_sibling =
                SIBLINGS.iter().any(|suffix| location.ends_with(suffix)) && !path.is_dir();
            // The store `app.db.maniac` of a matching file `app.db` belongs to that tenant, and is
            // no second one.
            let file = relative
                .strip_suffix(".maniac")
                .filter(|file| self.pattern.matches(file));
            let is_derived = file.is_some_and(|file| is_store_of(path, &directory.join(file)));
            // Opening a FIFO or a device could block forever, so they are no tenants.
            let is_special = path
                .metadata()
                .is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir());
            if is_hidden || is_sibling || is_derived || is_special {
                return None;
            }
            Some(TenantAddress {
                name: tenant_name(self.pattern.as_str(), relative).to_owned(),
                location: location.to_owned(),
                branch: None,
            })
        };
        Ok(paths.iter().filter_map(address).collect())
    }
}

fn check_listable(directory: &Path) -> Result<()> {
    let Err(error) = directory.read_dir() else {
        return Ok(());
    };
    let kind = if directory.exists() {
        Kind::Unavailable
    } else {
        Kind::NotFound
    };
    Err(Error::with_kind(
        kind,
        format!(
            "cannot list the tenants in {}: {error}",
            directory.display()
        ),
    ))
}

/// Returns true if `store` belongs to the plain file beside it, even if that has been deleted.
fn is_store_of(store: &Path, file: &Path) -> bool {
    // `SOURCE` has the path of the followed file (docs/format.md).
    let followed = || std::fs::read_to_string(store.join("SOURCE"));
    is_plain_file(file)
        || followed().is_ok_and(|path| Path::new(&path).file_name() == file.file_name())
}

fn parse(pattern: &str) -> Result<Pattern> {
    Pattern::new(pattern)
        .map_err(|error| Error::input(format!("{pattern} is not a valid pattern: {}", error.msg)))
}

/// Returns the part of `matched` from the first wildcard to the last, or all of it if that is
/// empty.
fn tenant_name<'a>(pattern: &str, matched: &'a str) -> &'a str {
    let prefix = &pattern[..pattern.find(WILDCARDS).unwrap_or(0)];
    let suffix = pattern
        .rfind(['*', '?', ']'])
        .map_or("", |last| &pattern[last + 1..]);
    let name = matched
        .strip_prefix(prefix)
        .and_then(|rest| rest.strip_suffix(suffix));
    name.filter(|name| !name.is_empty()).unwrap_or(matched)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_must_match_local_paths() {
        for (pattern, reason) in [
            ("tenants/a.maniac", "has no wildcard"),
            ("s3://bucket/*", "is a URL"),
            ("tenants/*/../*", "after a wildcard"),
            ("tenants/[a", "not a valid pattern"),
        ] {
            let error = TenantListing::of_paths(pattern).err().expect(pattern);
            assert!(
                error.kind() == Kind::Input && error.to_string().contains(reason),
                "{error}"
            );
        }
    }

    #[test]
    fn a_name_is_the_text_that_the_wildcards_match() {
        for (pattern, matched, name) in [
            ("*.maniac", "acme.v2.maniac", "acme.v2"),
            ("*/app.db", "acme/app.db", "acme"),
            ("shop_[0-9]?.db", "shop_42.db", "42"),
            ("*/*.db", "eu/acme.db", "eu/acme"),
            ("shop*", "shop", "shop"),
            ("main", "main", "main"),
        ] {
            assert_eq!(tenant_name(pattern, matched), name);
        }
    }
}

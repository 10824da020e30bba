//! What a mirror or a set of tenants stores, so that a later call can resume it by its name.
//!
//! `docs/format.md` describes the stored form. Anyone who can write to a lake can change it there.

use std::path::{Component, Path, PathBuf};

use maniac_base::{SourceKind, SourceName};
use serde::{Deserialize, Serialize, Serializer};

use super::options::{Options, is_default};
use crate::error::{Error, Result};

/// The source and the options with which a mirror was last attached.
///
/// A *move* continues a mirror in another database or lake, and leaves its old schema behind.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attachment {
    /// The URL or the absolute path of the source. For a set of tenants, it is their pattern.
    pub source: String,
    /// The number of moves, and of times that tiers were added or left. If several databases have
    /// the mirror, the highest number is current.
    #[serde(skip_serializing_if = "is_default")]
    pub generation: u32,
    /// The database or lake to which the mirror has moved, in the schema that it has left behind.
    #[serde(skip_serializing_if = "is_default")]
    pub moved_to: Option<String>,
    /// True if the mirror belongs to a set of tenants, which has its options.
    #[serde(skip_serializing_if = "is_default")]
    pub is_tenant: bool,
    /// The id of the source's cluster, if it was one.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: Option<u32>,
    /// The options that calls have given, with absolute paths.
    #[serde(serialize_with = "serialize_given")]
    pub options: Options,
}

/// What a set of tenants stores. A *set* is all the [tenants](crate::source::TenantAddress) of one
/// `maniac_attach_all` call.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantDefinition {
    /// The pattern, and the options that calls have given outside a configuration.
    pub attachment: Attachment,
    /// The configuration for new tenants, as TOML in which variables have been replaced.
    pub config: Option<String>,
}

impl Attachment {
    /// Creates an attachment whose paths no longer depend on the working directory.
    ///
    /// # Errors
    /// Fails if the source is not a valid name, or the working directory is unreadable.
    pub fn new(source: &str, options: &Options) -> Result<Attachment> {
        Ok(Attachment {
            source: Attachment::absolute_source(source)?,
            options: options.with_absolute_paths()?,
            ..Attachment::default()
        })
    }

    /// Returns true if the schema is a tier of a tiered mirror. That of a release which stored no
    /// source may be one.
    pub fn may_be_tier(&self) -> bool {
        self.options.is_tiered() || self.source.is_empty()
    }

    /// Returns a source's name in the form in which it is stored.
    ///
    /// # Errors
    /// Fails like [`Attachment::new`].
    pub fn absolute_source(source: &str) -> Result<String> {
        let name = SourceName::parse(source).map_err(Error::input)?;
        if name.kind == SourceKind::Path {
            return absolute(source.strip_suffix('/').unwrap_or(source));
        }
        // A URL without settings contains no local path.
        let Some((base, _)) = source.split_once('?') else {
            return Ok(source.to_owned());
        };
        // Every setting of a URL is the path of a cache or of a file for TLS, so make it absolute.
        let mut settings = Vec::new();
        for (setting, path) in &name.settings {
            // The path returns into the URL's query, where `%` and `&` have meanings.
            let escaped = absolute(path)?.replace('%', "%25").replace('&', "%26");
            settings.push(format!("{setting}={escaped}"));
        }
        Ok(format!("{base}?{}", settings.join("&")))
    }

    /// Returns true if `source`, in its stored form, names this source, also through a symbolic
    /// link. The settings of a URL do not count.
    pub fn has_source(&self, source: &str) -> bool {
        // A name that cannot be parsed names no source.
        let (Ok(stored), Ok(other)) = (SourceName::parse(&self.source), SourceName::parse(source))
        else {
            return false;
        };
        if stored.location == other.location {
            return true;
        }
        let are_paths = stored.kind == SourceKind::Path && other.kind == SourceKind::Path;
        are_paths && is_same_file(Path::new(&self.source), Path::new(source))
    }
}

impl Options {
    /// Returns the options with paths that do not depend on the working directory.
    ///
    /// # Errors
    /// Fails if the working directory is unreadable.
    pub fn with_absolute_paths(&self) -> Result<Options> {
        let mut options = self.clone();
        let paths = [
            &mut options.mirror.keyfile,
            &mut options.mirror.store_dir,
            &mut options.tenants.tenant_config,
            &mut options.duckdb.temp_directory,
        ];
        for path in paths.into_iter().flatten() {
            *path = absolute(path)?;
        }
        Ok(options)
    }
}

/// An empty path stays empty, because it stands for no file at all.
fn absolute(path: &str) -> Result<String> {
    if path.is_empty() {
        return Ok(String::new());
    }
    match std::path::absolute(Path::new(path)) {
        Ok(absolute) => Ok(without_parent_steps(&absolute)
            .to_string_lossy()
            .into_owned()),
        Err(error) => Err(Error::input(format!("{path}: {error}"))),
    }
}

/// Resolves each `..`, so that the path still works after the working directory has been deleted.
/// Symbolic links after the last one stay, because a deployment may point them elsewhere.
fn without_parent_steps(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        resolved.push(component);
        if component == Component::ParentDir
            && let Ok(real) = resolved.canonicalize()
        {
            resolved = real;
        }
    }
    resolved
}

/// Returns true if both paths exist, and are equal after symbolic links have been resolved.
fn is_same_file(first: &Path, second: &Path) -> bool {
    match (first.canonicalize(), second.canonicalize()) {
        (Ok(first), Ok(second)) => first == second,
        _ => false,
    }
}

/// Leaves out the options that are not given, which a release that lacks one would refuse.
fn serialize_given<S: Serializer>(
    options: &Options,
    serializer: S,
) -> std::result::Result<S::Ok, S::Error> {
    let given = toml::Table::try_from(options).map_err(serde::ser::Error::custom)?;
    given.serialize(serializer)
}

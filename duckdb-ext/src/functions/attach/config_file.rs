//! Reads the `config` option of `maniac_attach`, and applies it to a mirror that runs.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_mirror::Mirror;
use maniac_mirror::call::ConfigFile;
use maniac_mirror::tiers::commit_definition;
use maniac_model::config::{Document, ViewConfig};
use maniac_model::error::{Error, Result};

use crate::functions::map::configure;
use crate::functions::materialized_views::make_view;
use crate::instance::Instance;

/// How long to wait for a mirror to reach the source's latest schema.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Reads a configuration from its text or its path. A path must be one that DuckDB may read.
pub(crate) fn read(instance: &Instance, given: &str) -> Result<ConfigFile> {
    if Document::is_path(given) {
        crate::functions::access::check(instance, given)?;
    }
    ConfigFile::parse(Document::open(given)?)
}

/// If the mirror started at an older schema than the configuration was validated against, waits
/// for it to catch up and applies the configuration again. Does nothing if the mirror fails
/// meanwhile. `began` is the version at which the mirror started. A served mirror keeps the
/// mappings that the file lacks.
pub(crate) fn catch_up(
    file: &ConfigFile,
    mirror: &Arc<Mirror>,
    began: Version,
    is_served: bool,
) -> Result<()> {
    let source = &mirror.source;
    let head = source.head()?;
    let is_behind = source.tables(began).ok().as_ref() != Some(&file.schema);
    if !is_behind {
        return Ok(());
    }
    let has_caught_up = mirror.wait(head, TIMEOUT).is_ok();
    let mut mappings = file.config.tables.clone();
    if is_served {
        mappings = mappings.over(mirror.report().mappings);
    }
    // A mirror that is behind keeps the old mappings of tables that are yet to be renamed or
    // altered, so its mappings may differ from the configured ones.
    if !has_caught_up || mirror.report().mappings == mappings {
        return Ok(());
    }

    // A table that was renamed since would lose its mapping, so refuse a changed schema.
    if source.tables(source.head()?)? != file.schema {
        return Err(Error::input(
            "the source's schema has changed while the mirror caught up: attach it again",
        ));
    }
    configure(mirror, |applier, progress| {
        applier.configure(mappings, progress)
    })
    .map_err(|error| file.locate(error))?;
    Ok(())
}

/// Creates or replaces the configured views. An unchanged view that has stopped is not an
/// error.
pub(crate) fn make_views(
    file: &ConfigFile,
    instance: &Arc<Instance>,
    mirror: &Mirror,
) -> Result<()> {
    let existing_views = mirror.report().materialized_views;
    for (name, config @ ViewConfig { query, .. }) in &file.config.views.0 {
        let mut views = existing_views.iter();
        let unchanged = views.find(|view| view.name == *name && view.sql == *query);
        if unchanged.is_some() && !mirror.is_writer() {
            continue;
        }
        mirror.check_writer()?;
        let has_stopped = unchanged.is_some_and(|view| !view.is_live);
        match make_view(instance, mirror, name, config) {
            Err(Error::Input(_)) if has_stopped => {}
            Err(Error::Input(message)) => {
                return Err(file.document.error_at(&format!("views.{name}"), &message));
            }
            Err(error) => return Err(error),
            Ok(_) => {}
        }
    }
    commit_definition(mirror)
}

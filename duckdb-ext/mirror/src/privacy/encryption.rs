//! Keeps the rows of an encrypted store from reaching a disk as plain text.

use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{literal, sql};
use maniac_sink::Target;

use crate::mirror::Mirror;

/// Fails if a mirror that is new in its target would write an encrypted store's rows as plain text.
pub(crate) fn check_new_mirror(session: &Session, mirror: &Mirror) -> Result<()> {
    let allows_plaintext = mirror.attachment.options.mirror.allow_plaintext == Some(true);
    if !mirror.source.identity().is_encrypted || allows_plaintext {
        return Ok(());
    }
    // A hot tier is a cache, which a mirror that has a plain lake already may create again.
    if let Some((link, _)) = mirror.tiers()
        && is_plain(session, &link.lake)?
    {
        return Ok(());
    }

    let hot = mirror.role.lake_tier_link().map(|link| &link.hot);
    for target in [&mirror.target].into_iter().chain(hot) {
        if is_plain(session, target)? {
            let remedy = match target.as_lake() {
                Some(_) => "a lake that was created with the option ENCRYPTED",
                None => "a database in memory, or one that is attached with ENCRYPTION_KEY",
            };
            return Err(Error::input(format!(
                "the store is encrypted, and {} would have its rows as plain text: mirror it into {remedy}, or \
                 accept that with allow_plaintext := true",
                target.catalog
            )));
        }
    }
    Ok(())
}

/// Returns true if a target writes files that are not encrypted.
fn is_plain(session: &Session, target: &Target) -> Result<bool> {
    let query = match target.as_lake() {
        Some(lake) => sql!(
            "SELECT (count(*) = 0)::VARCHAR FROM {} WHERE option_name = 'encrypted' AND value = 'true'",
            lake.options()
        ),
        None => sql!(
            "SELECT (path IS NOT NULL AND NOT encrypted)::VARCHAR FROM duckdb_databases() WHERE database_name = {}",
            literal(&target.catalog)
        ),
    };
    Ok(session.parsed_value(&query)?.unwrap_or(true))
}

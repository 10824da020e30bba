//! The subcommand `migrate`.
//!
//! docs/design/migrations.md describes the steps of a migration, up to its cutover.

use std::path::Path;

use serde_json::json;

use crate::args::Migrate;
use crate::context::Context;
use crate::failure::{Result, at_path};
use crate::output::conflicts::list_conflicts;

pub(crate) fn run(context: &Context, args: &Migrate) -> Result {
    let session = context.write(&args.store, args.branch.as_deref())?;
    if let Some(name) = &args.rollback {
        let advice = "nothing was rolled back, because the old schema cannot hold these rows";
        let version = session.value("SELECT maniac_migration_rollback(?)", [name]);
        // If conflicts have caused the failure, they are printed first.
        let version =
            version.or_else(|failure| list_conflicts(context, &session, failure, advice))?;
        return context.output.done(
            &format!("Rolled back {name}: version {version}."),
            &json!({"name": name, "version": version}),
        );
    }
    if let Some(name) = &args.drop {
        session.value("SELECT maniac_migration_drop(?)", [name])?;
        return context.output.done(
            &format!("Dropped migration {name}."),
            &json!({"name": name}),
        );
    }
    let Some(path) = &args.script else {
        let sql = "SELECT name, branch, state, percent, lag_versions, cutover_version, error FROM maniac_migrations";
        return session.print(context.output, sql, []);
    };

    let (script, default_name) = read_script(path).map_err(at_path(path))?;
    let name = args.name.clone().unwrap_or(default_name);
    session
        .connection()
        .pragma_update(None, "foreign_keys", args.foreign_keys)?;
    let state = session.value("SELECT maniac_migration_start(?, ?)", [&name, &script])?;
    // A migration that an earlier run has completed has no cutover left to omit.
    if args.no_cutover && state != "Completed" {
        let text =
            format!("Migration {name} is ready. Run it again without --no-cutover to finish it.");
        return context
            .output
            .done(&text, &json!({"name": name, "state": state}));
    }

    let version = session.value("SELECT maniac_migration_cutover(?)", [&name])?;
    let text = format!(
        "Migrated: version {version}. --rollback {name} undoes it, and --drop {name} frees the old data."
    );
    context.output.done(
        &text,
        &json!({"name": name, "state": "Completed", "version": version}),
    )
}

/// Returns the script, and a name that is the same whenever it is run.
fn read_script(path: &Path) -> std::io::Result<(String, String)> {
    if path == Path::new("-") {
        // A script on standard input has no name, so its checksum identifies it.
        let script = std::io::read_to_string(std::io::stdin())?;
        let name = format!("script-{:016x}", maniac_base::checksum(script.as_bytes()));
        return Ok((script, name));
    }
    let stem = path.file_stem().unwrap_or_default();
    let absolute = std::path::absolute(path)?;
    // Prisma and Diesel give each migration a folder, and all scripts the same name. Such a script
    // is named after its folder.
    let name = match absolute.parent().and_then(Path::file_name) {
        Some(folder) if stem == "migration" || stem == "up" => folder,
        _ => stem,
    };
    let script = std::fs::read_to_string(path)?;
    Ok((script, name.to_string_lossy().into_owned()))
}

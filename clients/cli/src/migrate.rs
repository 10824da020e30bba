//! The subcommand `migrate`.

use serde_json::json;

use crate::args::Migrate;
use crate::context::Context;
use crate::failure::{Result, at_path};
use crate::merge::list_conflicts;

pub fn run(context: &Context, args: &Migrate) -> Result {
    let session = context.write(&args.store, args.branch.as_deref())?;
    if let Some(name) = &args.rollback {
        let advice = "nothing was rolled back, because the old schema cannot hold these rows";
        let version = session.value("SELECT maniac_migration_rollback(?)", [name]);
        let version = version.or_else(|failure| list_conflicts(context, &session, failure, advice))?;
        return context
            .output
            .done(&format!("Rolled back {name}: version {version}."), &json!({"name": name, "version": version}));
    } else if let Some(name) = &args.drop {
        session.value("SELECT maniac_migration_drop(?)", [name])?;
        return context.output.done(&format!("Dropped migration {name}."), &json!({"name": name}));
    }
    let Some(path) = &args.script else {
        let sql = "SELECT name, branch, state, percent, lag_versions, cutover_version, error FROM maniac_migrations";
        return session.print(context.output, sql, []);
    };
    let script = std::fs::read_to_string(path).map_err(at_path(path))?;
    let name = args.name.clone().unwrap_or_else(|| path.file_stem().unwrap_or_default().to_string_lossy().into_owned());
    let state = session.value("SELECT maniac_migration_start(?, ?)", [&name, &script])?;
    if args.no_cutover && state != "Completed" {
        let text = format!("Migration {name} is ready. Run it again without --no-cutover to finish it.");
        return context.output.done(&text, &json!({"name": name, "state": state}));
    }
    let version = session.value("SELECT maniac_migration_cutover(?)", [&name])?;
    let text =
        format!("Migrated: version {version}. --rollback {name} undoes it, and --drop {name} frees the old data.");
    context.output.done(&text, &json!({"name": name, "state": "Completed", "version": version}))
}

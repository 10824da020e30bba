//! The subcommands that read and change branches: `sql`, `branch`, `tag`.

use maniac_base::Kind;
use serde_json::json;
use sqlite_maniac::rusqlite::fallible_iterator::FallibleIterator;
use sqlite_maniac::rusqlite::{Batch, Statement};

use crate::args::{Branch, Selection, Sql, Tag};
use crate::context::{Context, Session, is_placeholder, source_name};
use crate::extensions::{self, IndexGuard};
use crate::failure::{Failure, Result};
use crate::times;

pub(crate) fn sql(context: &Context, args: Sql) -> Result {
    let script = match args.sql {
        Some(script) => script,
        None => std::io::read_to_string(std::io::stdin())?,
    };
    let is_absent = !args.store.exists() && !source_name(&args.store)?.kind.is_remote();
    // A placeholder is an empty file with the name of a store, which a new store may replace.
    let session = if args.create && (is_absent || is_placeholder(&args.store)) {
        Session::new(context.database(&args.store).create()?)
    } else {
        context.open(&args.store, &args.selection)?
    };
    // The user's statements need the whole schema, which a session otherwise reads leniently.
    let session = session.with_schema()?;
    // If `--at` is a time, log the version that it has chosen.
    times::report_selection(context, &args.store, &args.selection);

    // The bundled SQLite enforces foreign keys by default. Turn that off, because scripts for
    // `sqlite3` do not expect that dropping a table deletes the rows of other tables.
    session
        .connection()
        .pragma_update(None, "foreign_keys", false)?;
    extensions::load(session.connection(), &args.load)?;

    let mut indexes = IndexGuard::default();
    let mut statements = Batch::new(session.connection(), &script);
    while let Some(statement) = statements.next().map_err(|error| session.explain(error))? {
        // Refuse a statement that would read an index which this SQLite cannot evaluate.
        indexes.check(&session, &statement)?;
        // `routed` replaces a large query by one that may run in a mirror.
        session.run(context.output, routed(&session, statement)?)?;
    }
    if !session.connection().is_autocommit() {
        return Err(Failure::new(
            Kind::Input,
            "the script ends inside a transaction, which was rolled back: add COMMIT",
        ));
    }
    Ok(())
}

/// Replaces a large query by one that may run in a mirror. Other statements are not prepared again,
/// because preparing a pragma can already execute it.
fn routed<'s>(session: &'s Session, statement: Statement<'s>) -> Result<Statement<'s>> {
    // Only a query is routed, and only one that has no parameters to bind.
    if statement.column_count() == 0 || statement.parameter_count() > 0 {
        return Ok(statement);
    }
    let routed = session.value("SELECT maniac_route_sql(?)", [statement.expanded_sql()])?;
    match routed.as_str() {
        Some(rewritten) => session
            .connection()
            .prepare(rewritten)
            .map_err(|error| session.explain(error)),
        // NULL means that the statement should simply run in SQLite.
        None => Ok(statement),
    }
}

pub(crate) fn branch(context: &Context, args: &Branch) -> Result {
    // While two branches exchange their names, there may be no `main`. A rename therefore opens the
    // branch that it renames.
    let branch = if args.rename.is_some() {
        args.name.clone()
    } else {
        None
    };
    let session = context.open(&args.store, &Selection { branch, at: None })?;
    // Without a name, the command lists the branches.
    let Some(name) = &args.name else {
        let sql =
            "SELECT name, parent, fork_version, head_version, created_at FROM maniac_branches";
        return session.print(context.output, sql, []);
    };
    if args.delete {
        session.value("SELECT maniac_branch_drop(?)", [name])?;
        context
            .output
            .done(&format!("Deleted branch {name}."), &json!({"branch": name}))
    } else if let Some(new_name) = &args.rename {
        session.value("SELECT maniac_branch_rename(?, ?)", [name, new_name])?;
        context.output.done(
            &format!("Renamed branch {name} to {new_name}."),
            &json!({"branch": new_name}),
        )
    } else {
        let version = session.value(
            "SELECT maniac_branch_create(?, ?, ?)",
            (name, &args.from, &args.at),
        )?;
        let fork = Selection {
            branch: Some(args.from.clone()),
            at: args.at.clone(),
        };
        // If `--at` is a time, log the version that it has chosen.
        times::report_selection(context, &args.store, &fork);
        let text = format!(
            "Created branch {name} from version {version} of {}.",
            args.from
        );
        context
            .output
            .done(&text, &json!({"branch": name, "version": version}))
    }
}

pub(crate) fn tag(context: &Context, args: &Tag) -> Result {
    let selection = Selection {
        branch: args.branch.clone(),
        at: None,
    };
    let session = context.open(&args.store, &selection)?;
    // Without a name, the command lists the tags.
    let Some(name) = &args.name else {
        return session.print(context.output, "SELECT * FROM maniac_tags", []);
    };
    if args.delete {
        session.value("SELECT maniac_untag(?)", [name])?;
        return context
            .output
            .done(&format!("Deleted tag {name}."), &json!({"tag": name}));
    }
    let version = session.value("SELECT maniac_tag(?, ?)", (name, &args.at))?;
    let tagged = Selection {
        branch: args.branch.clone(),
        at: args.at.clone(),
    };
    // If the version was given as a time, log the version that it has chosen.
    times::report_selection(context, &args.store, &tagged);
    context.output.done(
        &format!("Tagged version {version} as {name}."),
        &json!({"tag": name, "version": version}),
    )
}

//! The subcommands that copy data into and out of a store: `import`, `export` and `backup`.
//! `histories` lists the copies in a bucket.

use std::path::Path;

use maniac_base::Kind;
use serde_json::{Value, json};
use sqlite_maniac::default_store;

use crate::args::{Backup, Export, Histories, Import, Selection};
use crate::context::{Context, Session, is_placeholder, is_url, utf8};
use crate::context::{committed_version, options_text};
use crate::failure::{Failure, Result};
use crate::monitoring::is_node;
use crate::times;

pub(crate) fn import(context: &Context, args: &Import) -> Result {
    let is_new = !args.store.exists() && args.branch.is_none();
    // A placeholder is an empty file with the name of a store, which a new store may replace.
    let session = if is_placeholder(&args.store) {
        Session::new(context.database(&args.store).create()?)
    } else if is_new {
        context.create_for(&args.file, &args.store)?
    } else {
        context.write(&args.store, args.branch.as_deref())?
    };

    let version = session.value("SELECT maniac_import(?)", [utf8(&args.file)?]);
    // A failed import must not leave behind the empty store that was created for it.
    if is_new && version.is_err() {
        session.discard_if_empty(&args.store);
    }
    let version = version?;
    context.output.done(
        &format!("Imported {} as version {version}.", args.file.display()),
        &json!({"version": version}),
    )
}

/// Waits until a cluster's node has caught up, unless the selection is a version that it has.
/// Any other store passes.
pub(super) fn check_node_is_current(
    context: &Context,
    path: &Path,
    selection: &Selection,
) -> Result {
    if !is_node(path) {
        return Ok(());
    }
    let head = context
        .open(path, selection)
        .and_then(|session| session.head());
    match head {
        Ok(_) => Ok(()),
        Err(mut failure) if failure.is(Kind::Unavailable) => {
            failure.message += ". To copy the node as it is, pass --local";
            Err(failure)
        }
        Err(failure) => Err(failure),
    }
}

pub(crate) fn export(context: &Context, args: &Export) -> Result {
    if !args.local {
        check_node_is_current(context, &args.store, &args.selection)?;
    }
    let source = Session::for_copying(&context.locate_current(&args.store)?, &args.selection)?;
    if args.selection.at.is_some() {
        // This fails if the version precedes the first transaction, whose export would be empty.
        committed_version(&source, utf8(&args.store)?)?;
        times::report_selection(context, &args.store, &args.selection);
    }
    let bytes = source.value("SELECT maniac_export(?)", [utf8(&args.file)?])?;
    context.output.done(
        &format!("Wrote {bytes} bytes to {}.", args.file.display()),
        &json!({"bytes": bytes}),
    )
}

pub(crate) fn backup(context: &Context, args: &Backup) -> Result {
    if (args.options.is_some() || args.replace) && !is_url(&args.destination) {
        return Err(Failure::new(
            Kind::Input,
            "--options and --replace are for a bucket, and the destination is a directory",
        ));
    }

    // A plain file that has never been followed gets a store first.
    let beside = default_store(&args.store)?;
    if args.store.is_file() && !beside.exists() {
        context
            .create_for(&args.store, &beside)?
            .follow(&args.store)?;
    }

    let session = context.open(&args.store, &Selection::default())?;
    let version = if is_url(&args.destination) {
        upload(&session, args)?
    } else {
        session.value("SELECT maniac_backup(?)", [&args.destination])?
    };
    context.output.done(
        &format!("{} has version {version}.", args.destination),
        &json!({"version": version}),
    )
}

/// Uploads the store, unless that would silently end its uploads to another bucket.
fn upload(session: &Session, args: &Backup) -> Result<Value> {
    let url = &args.destination;
    let other = session.value(
        "SELECT (SELECT url FROM maniac_remote WHERE rtrim(url, '/') <> rtrim(?, '/'))",
        [url],
    )?;
    if let Some(other) = other.as_str() {
        let message = format!(
            "the store is uploaded to {other}, and can have one bucket: to change it, call maniac_remote"
        );
        return Err(Failure::new(Kind::Exists, message));
    }
    let sql = if args.replace {
        "SELECT maniac_remote(?, ?, 'replace')"
    } else {
        "SELECT maniac_remote(?, ?)"
    };
    session.value(sql, (url, options_text(args.options.as_ref())))?;
    session.wait_for_upload()
}

pub(crate) fn histories(context: &Context, args: &Histories) -> Result {
    let session = Session::without_store(context)?;
    let options = options_text(args.options.as_ref());
    if args.acknowledge {
        session.value(
            "SELECT _maniac_remote_acknowledge(?, ?)",
            (&args.url, &options),
        )?;
    }
    let columns = [
        "kind",
        "version",
        "committed_at",
        "key_id",
        "acknowledged",
        "url",
    ]
    .map(|name| format!("value ->> '{name}' AS {name}"));
    let sql = format!(
        "SELECT {} FROM json_each(_maniac_remote_histories(?, ?))",
        columns.join(", ")
    );
    session.print(context.output, &sql, (&args.url, &options))
}

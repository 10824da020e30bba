//! `maniac restore`, which makes a store or a plain file from a bucket or a backup.

use maniac_base::Kind;
use serde_json::{Value, json};
use sqlite_maniac::default_store;

use super::transfer::check_node_is_current;
use crate::args::{Restore, Selection};
use crate::context::{Context, Session, source_name, utf8};
use crate::database::restore::{Bucket, StagedFile, discard_staging, restore_file};
use crate::failure::{Failure, Result};

pub(crate) fn run(context: &Context, args: &Restore) -> Result {
    let target = args.target.display();
    // This does not follow links, so that a dangling one counts as an existing target too.
    if args.target.symlink_metadata().is_ok() {
        if !args.if_missing {
            return Err(Failure::new(
                Kind::Exists,
                format!("{target} exists: choose another name, or pass --if-missing"),
            ));
        }
        // The target is complete, so the leftovers of an interrupted restore are useless.
        discard_staging(&args.target, &default_store(&args.target)?);
        return context.output.done(
            &format!("{target} exists, so nothing was restored."),
            &json!({"version": null}),
        );
    }

    let is_store = args
        .target
        .extension()
        .is_some_and(|extension| extension == "maniac");
    let is_bucket = source_name(args.source.as_ref())?.kind == maniac_base::SourceKind::Bucket;
    if !args.local {
        let selection = Selection {
            branch: None,
            at: args.at.clone(),
        };
        check_node_is_current(context, args.source.as_ref(), &selection)?;
    }
    let version = match (is_bucket, is_store) {
        (true, true) => Bucket { context, args }.download(&args.target, args.at.as_deref())?,
        // A plain file gets a store beside it, so that it can continue the bucket's history.
        (true, false) => restore_file(context, args, &default_store(&args.target)?)?,
        (false, true) => copy_backup(context, args)?,
        (false, false) => export_backup(context, args)?,
    };
    context.output.done(
        &format!("Restored version {version} to {target}."),
        &json!({"version": version}),
    )
}

/// Copies a backup directory to a new store, and returns its version.
fn copy_backup(context: &Context, args: &Restore) -> Result<Value> {
    if args.at.is_some() {
        let message = "a backup directory is restored with all its versions: omit --at, or restore to a plain file";
        return Err(Failure::new(Kind::Input, message));
    }
    let backup = context.locate(args.source.as_ref())?;
    let session = Session::for_copying(&backup, &Selection::default())?;
    session.value("SELECT maniac_backup(?)", [utf8(&args.target)?])
}

/// Writes one version of a backup directory to a new plain file, and returns that version.
fn export_backup(context: &Context, args: &Restore) -> Result<Value> {
    // The file is written under a temporary name, and `install` gives it the final one.
    let file = StagedFile::begin(context, &args.target)?;
    let version = file.export(
        context.locate(args.source.as_ref())?.path(),
        args.at.clone(),
        &args.source,
    )?;
    file.install()?;
    Ok(version)
}

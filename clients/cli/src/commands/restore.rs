//! `maniac restore`, which makes a store or a plain file from a bucket or a backup.

use maniac_base::Kind;
use serde_json::json;
use sqlite_maniac::default_store;

use crate::args::{Restore, Selection};
use crate::context::{Context, Session, source_name, utf8};
use crate::database::restore::{Bucket, StagedFile, discard_staging, restore_file};
use crate::failure::{Failure, Result};

pub(crate) fn run(context: &Context, args: &Restore) -> Result {
    let target = args.target.display();
    if args.target.symlink_metadata().is_ok() {
        if !args.if_missing {
            return Err(Failure::new(
                Kind::Exists,
                format!("{target} exists: choose another name, or pass --if-missing"),
            ));
        }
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
    let version = match (
        source_name(args.source.as_ref())?.kind == maniac_base::SourceKind::Bucket,
        is_store,
    ) {
        (true, true) => Bucket { context, args }.download(&args.target, args.at.as_deref())?,
        (true, false) => restore_file(context, args, &default_store(&args.target)?)?,
        (false, true) if args.at.is_some() => {
            let message = "a backup directory is restored with all its versions: omit --at, or restore to a plain file";
            return Err(Failure::new(Kind::Input, message));
        }
        (false, true) => Session::for_copying(
            &context.locate(args.source.as_ref())?,
            &Selection::default(),
        )?
        .value("SELECT maniac_backup(?)", [utf8(&args.target)?])?,
        (false, false) => {
            let file = StagedFile::begin(context, &args.target)?;
            let version = file.export(
                context.locate(args.source.as_ref())?.path(),
                args.at.clone(),
                &args.source,
            )?;
            file.publish().map(|()| version)?
        }
    };
    context.output.done(
        &format!("Restored version {version} to {target}."),
        &json!({"version": version}),
    )
}

//! `maniac restore`, which makes a store or a plain file from a bucket or a backup.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use maniac_base::Kind;
use maniac_disk::Disk;
use maniac_disk::os::{Os, hand_over};
use serde_json::{Value, json};
use sqlite_maniac::default_store;

use crate::args::{Restore, Selection};
use crate::context::{Context, Session, is_url, utf8};
use crate::failure::{Failure, Result, at_path};
use crate::transfer::{committed_version, options_text};

pub fn run(context: &Context, args: &Restore) -> Result {
    let target = args.target.display();
    if args.target.symlink_metadata().is_ok() {
        return match args.if_missing {
            true => {
                context.output.done(&format!("{target} exists, so nothing was restored."), &json!({"version": null}))
            }
            false => {
                Err(Failure::new(Kind::Exists, format!("{target} exists: choose another name, or pass --if-missing")))
            }
        };
    }
    let version = match args.target.extension().is_some_and(|extension| extension == "maniac") {
        true => restore_store(context, args, &args.target)?,
        false => restore_file(context, args)?,
    };
    context.output.done(&format!("Restored version {version} to {target}."), &json!({"version": version}))
}

fn restore_store(context: &Context, args: &Restore, directory: &Path) -> Result<Value> {
    if is_url(&args.source) {
        let parameters = (&args.source, utf8(directory)?, &args.at, options_text(args.options.as_ref()));
        return Session::without_store(context)?.value("SELECT maniac_restore(?, ?, ?, ?)", parameters);
    } else if args.at.is_some() {
        let message = "a backup directory is restored with all its versions: omit --at, or restore to a plain file";
        return Err(Failure::new(Kind::Input, message));
    }
    Session::for_copying(&context.locate(args.source.as_ref())?, &Selection::default())?
        .value("SELECT maniac_backup(?)", [utf8(directory)?])
}

/// Writes the plain file. From a bucket, its store is restored too, unless it exists or `--at` is
/// given, so that `maniac follow` can continue the bucket's history.
fn restore_file(context: &Context, args: &Restore) -> Result<Value> {
    for suffix in ["-wal", "-shm", "-journal"] {
        let leftover = PathBuf::from(format!("{}{suffix}", utf8(&args.target)?));
        if leftover.exists() {
            let message = format!(
                "{} would corrupt the restored file: stop the application, and move it away",
                leftover.display()
            );
            return Err(Failure::new(Kind::Exists, message));
        }
    }
    let parent = args.target.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(".".as_ref());
    let staging = tempfile::Builder::new().prefix(".maniac-restore-").tempdir_in(parent).map_err(at_path(parent))?;
    // The mode of an export depends on its directories, and this one must not count.
    fs::set_permissions(&staging, Permissions::from_mode(0o711)).map_err(at_path(parent))?;
    let (file, store) = (staging.path().join("file"), staging.path().join("store"));
    let (source, at) = match is_url(&args.source) {
        true => restore_store(context, args, &store).map(|_| (context.database(&store), None))?,
        false => (context.locate(args.source.as_ref())?, args.at.clone()),
    };
    let source = Session::for_copying(&source, &Selection { branch: None, at })?;
    let version = committed_version(&source, &args.source)?;
    source.value("SELECT maniac_export(?)", [utf8(&file)?])?;
    drop(source);

    let beside = default_store(&args.target)?;
    let keeps_store = is_url(&args.source) && args.at.is_none() && !beside.exists();
    if keeps_store {
        // The store is marked as following before it gets its name, which is before the file does.
        assign(context, &store, &file)?;
        Os.stat(&file).and_then(|file| hand_over(&store, file.access)).map_err(at_path(&beside))?;
        fs::rename(&store, &beside).map_err(at_path(&beside))?;
    }
    // Unlike a rename, a link does not replace a file that an application has just created.
    fs::hard_link(&file, &args.target).map_err(at_path(&args.target))?;
    File::open(parent).and_then(|directory| directory.sync_all()).map_err(at_path(parent))?;
    if keeps_store {
        assign(context, &beside, &args.target)?;
    }
    Ok(version)
}

/// Makes a store follow the file that was exported from it, without comparing the two.
fn assign(context: &Context, store: &Path, file: &Path) -> Result {
    let session = Session::new(context.database(store).branch("main")?);
    session.value("SELECT maniac_follow(?, 'replace later')", [utf8(file)?]).map(drop)
}

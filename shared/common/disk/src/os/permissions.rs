//! Keeps a copy as private as its source, and usable by its owner.
//!
//! The top directory of a copy decides who may read it, so the files inside have ordinary modes.
//! What root creates inside gets the owner of its directory. Owners change only through open
//! descriptors and never through links, because another user may control the names.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::Path;

use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::process::{getegid, geteuid};

use super::process::avoid_standard_streams;
use crate::Access;

const STICKY: u32 = 0o1000;
const WITHOUT_LINKS: OFlags = OFlags::NOFOLLOW
    .union(OFlags::NONBLOCK)
    .union(OFlags::CLOEXEC);

/// Returns the user and the group of this process, with a mode that restricts nothing.
pub fn process_access() -> Access {
    Access {
        user: geteuid().as_raw(),
        group: getegid().as_raw(),
        mode: 0o777,
    }
}

pub(super) fn access_of(metadata: &fs::Metadata) -> Access {
    Access {
        user: metadata.uid(),
        group: metadata.gid(),
        mode: metadata.mode() & 0o777,
    }
}

pub(super) fn parent_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Returns the access for a copy of the file or directory `source` at `copy`.
///
/// # Errors
/// Fails if `source` cannot be examined.
pub fn access_for_copy(source: &Path, copy: &Path) -> io::Result<Access> {
    let metadata = fs::metadata(source)?;
    let mut access = access_of(&metadata);
    // Only those who may enter a directory can read its contents.
    if metadata.is_dir() {
        access = access.inside(access);
    }
    Ok(limit_by_directories(access, source, copy))
}

/// Limits `access` by the directories that enclose `source`, but not `copy`. A file with the mode
/// 0644 in a private directory is private. Neither path need exist.
pub fn limit_by_directories(access: Access, source: &Path, copy: &Path) -> Access {
    // Resolve the nearest ancestor that exists.
    let resolve = |path: &Path| {
        let path = std::path::absolute(path).unwrap_or_default();
        path.ancestors()
            .find_map(|path| path.canonicalize().ok())
            .unwrap_or_default()
    };
    let source = resolve(source);
    let copy = resolve(copy);
    let mut access = access;
    for ancestor in source.ancestors() {
        // From here up, the directories protect the copy as well.
        if copy.starts_with(ancestor) {
            break;
        }
        if let Ok(metadata) = fs::metadata(ancestor)
            && metadata.is_dir()
        {
            access = access.inside(access_of(&metadata));
        }
    }
    access
}

/// Returns the bits of `access` that the directories of `path` keep users from using.
pub fn blocked_bits(access: Access, path: &Path) -> u32 {
    access.mode & !limit_by_directories(access, path, Path::new("/")).mode_for(access.group)
}

/// Returns true if a user who cannot read the source has permissions on the path.
///
/// # Errors
/// Fails if the path cannot be examined.
pub fn is_exposed(path: &Path, source: Access) -> io::Result<bool> {
    fs::metadata(path).map(|metadata| metadata.mode() & source.forbidden_for(metadata.gid()) != 0)
}

/// Closes a file or directory to the users who cannot read the source. It adds no permission bits.
///
/// # Errors
/// Fails if that is necessary, and the process does not own the path, or the path is a shared
/// directory such as `/tmp`.
pub fn restrict(path: &Path, source: Access) -> io::Result<()> {
    if !is_exposed(path, source)? {
        return Ok(());
    }
    let change = || {
        let file = File::open(path)?;
        if file.metadata()?.mode() & STICKY != 0 {
            return Err(io::Error::other("it is a shared directory"));
        }
        // If the source's group may read it, let that group keep its access to the copy.
        if source.mode & 0o040 != 0 {
            try_chown(&file, None, source.group);
        }
        let metadata = file.metadata()?;
        file.set_permissions(Permissions::from_mode(
            metadata.mode() & !source.forbidden_for(metadata.gid()),
        ))
    };
    change().map_err(unrestricted)
}

/// Like [`restrict`], for a file on which this process holds POSIX locks. Closing any descriptor of
/// the file would release them.
///
/// # Errors
/// Fails if the file is exposed, and the process does not own it.
pub fn restrict_unopened(path: &Path, source: Access) -> io::Result<()> {
    if !is_exposed(path, source)? {
        return Ok(());
    }
    // If the source's group may read it, let that group keep its access to the copy.
    if source.mode & 0o040 != 0 {
        let _ = lchown(path, None, Some(source.group));
    }
    let metadata = fs::metadata(path)?;
    let mode = metadata.mode() & !source.forbidden_for(metadata.gid());
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(unrestricted)
}

/// Creates an empty file with the access of `source`, or restricts the file that exists.
///
/// # Errors
/// Fails if the file can be neither created nor restricted.
pub fn create_like(path: &Path, source: Access) -> io::Result<()> {
    let mut options = OpenOptions::new();
    match options.write(true).create_new(true).mode(0o600).open(path) {
        Ok(file) => assign(&file, source),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            restrict_unopened(path, source)
        }
        Err(error) => Err(error),
    }
}

fn unrestricted(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "users who cannot read the database could read this copy, and its mode cannot be changed: {error}. Choose \
         a new path that this user can create, or have the owner run chmod go= on it"
    ))
}

/// Implements [`crate::Disk::create_directory_for`].
pub(super) fn create_directory_for(path: &Path, source: Access) -> io::Result<()> {
    if let Err(error) = fs::create_dir(path) {
        if error.kind() != io::ErrorKind::AlreadyExists {
            return Err(error);
        }
        let is_empty_directory =
            fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
        if !is_empty_directory {
            return Ok(());
        }
    }
    restrict(path, source)?;
    hand_over(path, source)
}

/// If this process is root, gives a file or a directory tree of root to `owner`. Links, shared
/// directories and the files of other users stay as they are.
///
/// # Errors
/// Fails if a directory cannot be read.
pub fn hand_over(path: &Path, owner: Access) -> io::Result<()> {
    fn visit(opened: rustix::io::Result<std::os::fd::OwnedFd>, owner: Access) -> io::Result<()> {
        // Skip a link, a socket, or a file that has been removed meanwhile.
        let Ok(file) = opened.map(File::from) else {
            return Ok(());
        };
        let metadata = file.metadata()?;
        // Skip other users' files, shared directories, and files that have another name too.
        if metadata.uid() != 0
            || metadata.mode() & STICKY != 0
            || (!metadata.is_dir() && metadata.nlink() > 1)
        {
            return Ok(());
        }
        // The owner must not be able to add entries before they have all been visited, so the
        // directory itself comes last.
        if metadata.is_dir() {
            for entry in Dir::read_from(&file)? {
                let entry = entry?;
                if ![c".", c".."].contains(&entry.file_name()) {
                    let child = openat(&file, entry.file_name(), WITHOUT_LINKS, Mode::empty());
                    visit(child, owner)?;
                }
            }
        }
        try_chown(&file, Some(owner.user), owner.group);
        Ok(())
    }
    // Only root can give files away, and root's own files need no new owner.
    if owner.user == 0 || !geteuid().is_root() {
        return Ok(());
    }
    // `components` drops a trailing slash, with which the kernel would follow a link.
    visit(
        rustix::fs::open(path.components().as_path(), WITHOUT_LINKS, Mode::empty()),
        owner,
    )
}

/// If this process is root, gives a file or directory that it has just created to the owner of the
/// enclosing directory.
///
/// # Errors
/// As for [`hand_over`].
pub fn inherit_owner(path: &Path) -> io::Result<()> {
    match foreign_owner(path) {
        Some(owner) => hand_over(path, owner),
        None => Ok(()),
    }
}

/// Opens a file with options that may create it, and then acts as [`inherit_owner`] does.
pub(super) fn create(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let Some(owner) = foreign_owner(path) else {
        return options.open(path).and_then(avoid_standard_streams);
    };
    // The directory belongs to another user, whose link must not redirect a write by root.
    let file = options
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)
        .and_then(avoid_standard_streams)?;
    let metadata = file.metadata()?;
    // Give away only what looks newly created: an empty file of root that has no other name.
    if metadata.uid() == 0 && metadata.len() == 0 && metadata.nlink() == 1 {
        try_chown(&file, Some(owner.user), owner.group);
    }
    Ok(file)
}

/// Gives a private file the mode of its source, and where permitted its group and owner.
pub(super) fn assign(file: &File, source: Access) -> io::Result<()> {
    try_chown(file, None, source.group);
    let Access { group, mode, .. } = access_of(&file.metadata()?);
    match file.set_permissions(Permissions::from_mode(source.mode_for(group))) {
        // Some file systems have one mode for all files, which will do if it exposes nothing.
        Err(error) if mode & source.forbidden_for(group) != 0 => return Err(error),
        _ => try_chown(file, Some(source.user), group),
    }
    Ok(())
}

/// Returns the owner of the enclosing directory, if this process is root and the owner is not.
fn foreign_owner(path: &Path) -> Option<Access> {
    if !geteuid().is_root() {
        return None;
    }
    let owner = access_of(&fs::metadata(parent_of(path)).ok()?);
    (owner.user != 0).then_some(owner)
}

/// Changes a file's owner, and only logs a failure: even root may lack the right, in a container or
/// on a network drive.
fn try_chown(file: &File, user: Option<u32>, group: u32) {
    if let Err(error) = fchown(file, user, Some(group)) {
        tracing::debug!(?user, group, %error, "cannot change the owner of a file");
    }
}

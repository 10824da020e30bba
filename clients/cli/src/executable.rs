//! Starts this program again as a child process.

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use maniac_disk::os::end_with_parent;

/// Prepares a child that runs this program, gets no signals from a terminal, and is killed if the
/// thread that starts it ends.
pub(crate) fn own_command() -> Command {
    let mut command = Command::new(own_program());
    end_with_parent(command.process_group(0));
    command
}

/// Returns a path that starts this program. If an upgrade has replaced its file, that is
/// `/proc/self/exe`, and without `/proc` the name under which it was started.
pub(crate) fn own_program() -> OsString {
    if let Ok(path) = env::current_exe()
        && path.exists()
    {
        return path.into();
    }
    let link = Path::new("/proc/self/exe");
    if link.exists() {
        return link.into();
    }
    env::args_os().next().unwrap_or_default()
}

//! Starts this program again as a child process.

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use maniac_disk::os::end_with_parent;

/// Prepares a child that runs this program, gets no signals from a terminal, and is killed if the
/// thread that starts it ends.
pub(crate) fn own_command() -> Command {
    let mut command = Command::new(own_program());
    end_with_parent(command.process_group(0));
    command
}

/// An upgrade may have replaced the file. Without /proc, the name that has started it must do.
pub(crate) fn own_program() -> OsString {
    let found = env::current_exe()
        .into_iter()
        .chain(["/proc/self/exe".into()])
        .find(|path| path.exists());
    found
        .map(OsString::from)
        .or_else(|| env::args_os().next())
        .unwrap_or_default()
}

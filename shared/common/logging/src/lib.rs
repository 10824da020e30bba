//! Configures diagnostic logging from `MANIAC_LOG` and `MANIAC_LOG_FILE`. See
//! docs/reference/logging.md.
//!
//! Each shared library links its own copy of `tracing`, so the subscriber that is installed here
//! does not affect the host or the other extension.
//!
//! A host calls [`init`] once. All other crates only use the macros of `tracing`.
//!
//! ```
//! maniac_logging::init();
//!
//! // This line is written only if `MANIAC_LOG` enables it, as `MANIAC_LOG=info` does.
//! tracing::info!(target: "maniac_example", rows = 7, "table loaded");
//! ```

#![warn(missing_docs)]

mod filter;
mod output;
mod subscriber;

use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use maniac_disk::os::duplicate_stderr;

use crate::filter::Filter;
use crate::output::Output;
use crate::subscriber::LineSubscriber;

/// Starts logging, by default only of errors. Only the first call has an effect.
///
/// An invalid setting is reported on standard error and leaves logging off. It never prevents the
/// host from opening its databases.
pub fn init() {
    // This is a flag, because `Once` would block forever in a child that was forked during the
    // first call.
    static STARTED: AtomicBool = AtomicBool::new(false);
    if !STARTED.swap(true, Ordering::Relaxed)
        && let Err(reason) = install()
    {
        let message = format!("maniac: logging is off: {reason}\n");
        // Without a standard error, the failure cannot be reported anywhere.
        let _ = duplicate_stderr().and_then(|mut stderr| stderr.write_all(message.as_bytes()));
    }
}

/// Installs the subscriber that the environment describes, or returns why that is impossible.
fn install() -> Result<(), String> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let directives = variable("MANIAC_LOG").unwrap_or_else(|| "error".into());
    // `None` means that nothing is enabled, so no subscriber is needed.
    let Some(filter) = Filter::parse(&directives.to_string_lossy())? else {
        return Ok(());
    };
    let path = variable("MANIAC_LOG_FILE").map(PathBuf::from);
    let output = Output::open(path.as_deref()).map_err(|error| match &path {
        Some(path) => format!("cannot open MANIAC_LOG_FILE {}: {error}", path.display()),
        None => error.to_string(),
    })?;
    tracing::subscriber::set_global_default(LineSubscriber::new(filter, output))
        .map_err(|error| error.to_string())
}

//! A read-only HTTP server that is safe to run inside another program's process.
//!
//! ```text
//!   client --> server   TLS, limits on connections, header size and time
//!          --> access   the Host header, the token, GET and HEAD only
//!          --> handler  a function from a `Request` to a `Response`, which may block
//! ```

#![warn(missing_docs)]

mod access;
mod message;
mod options;
mod server;

pub use message::{Request, Response};
pub use options::{ListenError, ListenOptions, read_token};
pub use server::Server;

//! A read-only HTTP server that is safe to run inside another program's process.
//!
//! ```text
//!   client --> server   TLS, limits on connections, header size and time
//!          --> access   the Host header, the token, GET and HEAD only
//!          --> handler  a function from a `Request` to a `Response`, which may block
//! ```
//!
//! Start from [`Server::start`], which takes [`ListenOptions`] and the handler. The paths and their
//! content are left to that handler, such as the dashboard of `maniac-monitor`.
//!
//! ```no_run
//! use maniac_http::{ListenOptions, Request, Response, Server};
//!
//! // By default, the server listens on a free port of 127.0.0.1.
//! let options = ListenOptions::default();
//! let echo = |request: &Request| Response::text(200, request.target());
//! let server = Server::start(&options, echo)?;
//! println!("listening at {}", server.url());
//! # Ok::<(), maniac_http::ListenError>(())
//! ```

#![warn(missing_docs)]

mod access;
mod message;
mod options;
mod server;

pub use message::{Request, Response};
pub use options::{ListenError, ListenOptions, read_token};
pub use server::Server;

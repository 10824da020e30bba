//! The C library, which reads the changes of a branch. [`Consumer`] implements it, and the module
//! `ffi` exports it to C.
//!
//! Start from [`Consumer::open`]. Then call [`Consumer::next_transaction`], read that transaction
//! with [`Consumer::next_row`], and record the progress with [`Consumer::acknowledge`].
//! `examples/follow.c` shows such a loop in C. The header `maniac.h` is generated from `ffi`.
//!
//! The library needs no SQLite. `maniac_store` opens the store, and `maniac_history` reads and
//! decodes its transactions. This crate adds only the cursor file and the C interface.

#![warn(missing_docs)]

mod consumer;
mod cursor;
mod ffi;

pub use consumer::{Consumer, ConsumerError};

//! The C library, which reads the changes of a branch. [`Consumer`] implements it, and the module
//! `ffi` exports it to C.

#![warn(missing_docs)]

mod consumer;
mod cursor;
mod ffi;

pub use consumer::{Consumer, ConsumerError};

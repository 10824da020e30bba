//! The examples and the reference of the manual.

mod pages;
mod reference;

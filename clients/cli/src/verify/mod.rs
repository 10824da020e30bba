//! `maniac verify`, and its schedule in `maniac serve`. See docs/design/services.md#verification.

pub mod drill;

pub use drill::run;

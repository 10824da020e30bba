//! `maniac verify`, and its schedule in `maniac serve`. See docs/design/services.md#verification.

pub(crate) mod drill;

pub(crate) use drill::run;

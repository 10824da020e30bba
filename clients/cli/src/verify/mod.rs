//! `maniac verify`, and its schedule in `maniac serve`. See docs/design/services.md#verification.

mod drill;
mod schedule;

pub use drill::run;
pub use schedule::Schedule;

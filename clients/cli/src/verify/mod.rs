//! `maniac verify`, and its schedule in `maniac serve`. See docs/design/117-verification.md.

mod drill;
mod schedule;

pub use drill::run;
pub use schedule::Schedule;

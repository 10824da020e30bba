//! Derives metrics, health and a dashboard from the rows of Maniac's status tables.
//!
//! ```text
//!   DuckDB, `maniac serve` --Observer--> Observation --+--> metrics    /metrics, maniac_metrics
//!                                                      +--> problems   /healthz
//!                                                      '--> dashboard  /
//! ```
//!
//! The rows are the structs of `maniac-status`, so this crate depends on neither host nor on the
//! store. See docs/design/services.md#monitoring.
//!
//! A host implements [`Observer`], and a [`StoreReader`] for each store. It then passes requests to
//! a [`Dashboard`], or turns an [`Observation`] into [`samples`]. Listening on a port is left to
//! `maniac-http`.
//!
//! ```
//! use maniac_status::{MirrorRow, ReportedState};
//!
//! let status = MirrorRow {
//!     mirror: Some("shop".into()),
//!     state: ReportedState::Error,
//!     ..MirrorRow::default()
//! };
//! let problems = maniac_monitor::mirror_problems(&status);
//!
//! assert_eq!(problems.len(), 1);
//! assert_eq!(problems[0].subject, "shop");
//! ```

#![warn(missing_docs)]

mod dashboard;
mod lag_history;
mod metrics;
mod observation;
mod problems;
mod versions;

pub use dashboard::{DEFAULT_PORT, Dashboard};
pub use metrics::{Sample, samples};
pub use observation::{Failure, Observation, Observer, Query, StoreReader, StoreStatus};
pub use problems::{Problem, mirror_problems, store_problems};

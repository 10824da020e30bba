//! Where a mirror lives, and how rows get there: what native tables and lakes share, and what each needs.
//!
//! ```text
//!   place       the database and schema, and the statements that both kinds take
//!   writer      what an applier asks of its target; open decides which kind answers
//!   state       the row that says which version is shown and who applies (owner); the columns
//!   netting     a batch as one change per key
//!   upsert      netted changes as statements; key_filter finds the rows of many keys
//!   rows_job    the rows of a batch as a table that statements read
//!   wal         DuckDB's write-ahead log of the file that is committed to
//!   ranges      sets of rowids or of times
//!   delta       tables of rows that differ from another table's
//!   fork        a table of a mirror as it stays for another branch's
//!   shared/     how forks are kept, and branches stand on them
//!   native/     primary keys, bloat, compression
//!   lake/       the applied version, the catalog and what is written into it directly, inlining, maintenance
//!   hot/        native tables that stand on a lake
//!   tiering/    what those and the lake tell each other
//! ```
//!
//! Nothing here knows an applier.

mod connection;
mod costs;
pub mod delta;
mod fork;
mod hot;
mod key_filter;
mod lake;
mod maintenance;
mod native;
pub mod netting;
mod open;
mod owner;
mod place;
mod ranges;
mod rows_job;
mod shared;
pub mod state;
pub mod tiering;
pub mod upsert;
mod wal;
mod writer;

pub use connection::Connection;
pub use costs::{Costs, LAKE, NATIVE};
pub use fork::Fork;
pub use hot::PROBE;
pub use key_filter::{KEY_FILTER, KeyFilter};
pub use lake::{Catalogued, history, marked_by, shown_time, shown_version, snapshot_showing};
pub use maintenance::{Done, MaintenanceChange, MaintenanceSettings, MaintenanceStep, Order};
pub use open::open;
pub use owner::{Owner, is_alive, may_live, new_owner};
pub use place::Target;
pub use ranges::Ranges;
pub use rows_job::RowsJob;
pub use wal::Wal;
pub use writer::{Batch, Committed, Damage, Prepared, Writer, versions};

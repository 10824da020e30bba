//! Converts source names, types and values to DuckDB's, and resolves mappings.
//!
//! A [`Mapping`] is the user's rule that selects, renames or computes a table's columns, and
//! filters its rows. Resolved against those columns, it is the table's [`Projection`]. It may also
//! ask for a [history table](History).
//!
//! SQLite lets any column hold any value, whereas a column in DuckDB has one type. A value that
//! does not fit that type is a *mismatch*, and [`OnMismatch`] says what a mirror does with it:
//!
//! - To *widen* a column is to give it a type that holds all its values, which needs a reload of
//!   its table.
//! - *Rejects* are mismatches for which the mirror has NULL, and which it lists in
//!   `_maniac_rejects`.

mod conversion;
mod layout;
mod lineage;
mod literal;
mod mapped_table;
mod mapping;
mod mirror_table;
mod mismatch;
mod names;
mod projection;
mod representation;
mod selection;
mod step;
mod tables;
mod time_format;
mod time_zone;
mod widen;

pub use convert::{
    Cell, Fitted, Store, cast_text, fit, fit_into, is_exact, is_plain, is_utf8, show,
};
pub use layout::partition_keys;
pub use lineage::{AdmissionRules, Lineage, NextSchema};
pub use literal::typed_literal;
pub use maniac_types::{ColumnType, Element, time};
use maniac_types::{convert, decimal};
pub use mapped_table::map_table;
pub use mapping::{History, HistoryKind, HistoryValues, Mapping, MappingError, Mappings, Pairs};
pub use mirror_table::{
    BACKUP_TABLE, COLUMNS_TABLE, COMPARISONS_TABLE, CONFIG_TABLE, EVOLUTIONS_TABLE, FORKS_TABLE,
    MirrorColumn, MirrorTable, OVERLAYS_TABLE, REJECTS_TABLE, RENAMES_TABLE, STATE_TABLE,
    TENANTS_TABLE, TIERS_TABLE, VIEWS_TABLE,
};
pub use mismatch::{OnMismatch, class, reason};
pub use names::Names;
pub use projection::{KEY_COLUMN, OutputColumn, Projection, null_on_error};
pub use representation::{ColumnProfile, Representation};
pub use selection::Selection;
pub use step::{Step, keep_widened, renew};
pub use tables::Tables;
pub use time_format::TimeFormat;
pub use time_zone::TimeZone;
pub use widen::ValueProfile;

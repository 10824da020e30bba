//! What tables become in DuckDB: names, types, values, and how a changed schema is followed. Nothing here touches a
//! database.

mod convert;
mod decimal;
mod json;
mod jsonb;
mod layout;
mod lineage;
mod mapped_table;
mod mapping;
mod mirror_table;
mod mismatch;
mod names;
mod plan;
mod projection;
mod selection;
mod tables;
pub mod time;
mod types;
mod widen;

pub use crate::literals::{quote_text, quote_texts};
pub use convert::{Cell, Fitted, Store, cast_text, fit, fit_into, is_exact, is_plain, is_utf8, literal, show};
pub use decimal::{SHOWN, has_short_text};
pub use lineage::Lineage;
pub use mapped_table::map_table;
pub use mapping::{Complaint, History, Mapping, Mappings, Pairs};
pub use mirror_table::{
    BACKUP_TABLE, COLUMNS_TABLE, CONFIG_TABLE, EVOLUTIONS_TABLE, FORKS_TABLE, MirrorColumn, MirrorTable,
    OVERLAYS_TABLE, REJECTS_TABLE, RENAMES_TABLE, STATE_TABLE, TIERS_TABLE, VIEWS_TABLE, names_of,
};
pub use mismatch::{OnMismatch, class, reason};
pub use names::{Names, quote};
pub use plan::{Step, keep_widened, plan, renew};
pub use projection::{KEY_COLUMN, Projection, tried};
pub use selection::Selection;
pub use tables::Tables;
pub use types::ColumnType;
pub use widen::Census;

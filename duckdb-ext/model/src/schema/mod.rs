//! Converts source names, types and values to DuckDB's, and resolves mappings.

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
mod widen;

pub use convert::{
    Cell, Fitted, Store, cast_text, fit, fit_into, is_exact, is_plain, is_utf8, show,
};
pub use layout::partition_keys;
pub use lineage::{Lineage, masks};
pub use literal::typed_literal;
pub use maniac_types::{ColumnType, Element, time};
use maniac_types::{convert, decimal};
pub use mapped_table::map_table;
pub use mapping::{History, Mapping, MappingError, Mappings, Pairs};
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
pub use widen::ValueProfile;

//! The schema: which tables a database has, and how their rows are laid out.

mod affinity;
mod changes;
mod column;
mod compare;
mod create_table;
mod default;
mod elements;
mod lexer;
mod module;
mod read;
mod row;
mod table;

pub use affinity::Affinity;
pub use changes::{Changed, SchemaChanges};
pub use column::{Collation, Column, Generated, KeyPart, Selection};
pub use compare::{has_keyword, merged_statement, same_statement};
pub use elements::{ColumnText, TableText};
pub use lexer::{Kind as TokenKind, Token, column_list, quote_identifier, quote_literal, tokens};
pub use module::{ModuleArgument, ModuleCall};
pub use read::Schema;
pub use row::{InvalidSchemaRow, SchemaRow};
pub use table::{KeyForm, ROWID_NAMES, Table, TableKind};

#[cfg(test)]
mod tests;

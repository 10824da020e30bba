//! `maniac_fsck`: a row per corruption found in the store's files.

use maniac_store::FsckIssue;

use super::{Field, Relation, Rows, Type};

/// The declaration of `maniac_fsck`.
pub const FSCK: Relation = Relation {
    name: "maniac_fsck",
    description: "Checks the store's files and lists any corruption.",
    columns: &[("file", Type::Text), ("byte_offset", Type::Integer), ("problem", Type::Text)],
};

/// Returns the rows of `maniac_fsck`.
pub fn fsck(issues: Vec<FsckIssue>) -> Rows {
    let row = |flaw: FsckIssue| {
        let offset = flaw.offset.map_or(Field::Null, Field::count);
        Ok(vec![Field::text(flaw.file.display().to_string()), offset, Field::Text(flaw.reason)])
    };
    Box::new(issues.into_iter().map(row))
}

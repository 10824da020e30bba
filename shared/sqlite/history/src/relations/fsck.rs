//! `maniac_fsck`: a row per corruption found in the store's files.

use maniac_store::FsckIssue;

use super::{Field, Relation, Rows, Type};

/// The declaration of `maniac_fsck`.
pub const FSCK: Relation = Relation {
    name: "maniac_fsck",
    description: "Checks the store's files and lists any corruption.",
    columns: &[
        ("file", Type::Text),
        ("byte_offset", Type::Integer),
        ("problem", Type::Text),
        ("kind", Type::Text),
    ],
};

/// Returns the rows of `maniac_fsck`.
pub fn fsck(issues: Vec<FsckIssue>) -> Rows {
    let row = |issue: FsckIssue| {
        let offset = issue.offset.map_or(Field::Null, Field::count);
        let kind = Field::text(issue.kind.codes().name);
        Ok(vec![
            Field::text(issue.file.display().to_string()),
            offset,
            Field::Text(issue.reason),
            kind,
        ])
    };
    Box::new(issues.into_iter().map(row))
}

//! Sums up the row changes of a batch's commits, table by table.

use std::collections::BTreeMap;

use maniac_model::source::Commit;
use maniac_sink::netting::Nets;

use crate::plan::{ChangedRows, ChangedTable};

/// The reason why commits lack a table's changes. A later variant overrides an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Undecoded {
    LeftOut,
    /// The pieces cover the whole batch, including the commits that have left the table out.
    InPieces,
    NullKey,
}

/// Returns the tables whose rows the commits change, by their names after the last commit.
pub(crate) fn changed_tables(commits: &[Commit]) -> Vec<ChangedTable> {
    let mut nets = Nets::default();
    let mut undecoded: BTreeMap<&str, Undecoded> = BTreeMap::new();
    for commit in commits {
        // A batch ends before it would alter a table whose rows it has changed (see `Coalesce`). So
        // such a table is dropped here, or will be loaded, and its earlier changes do not matter.
        let schema_changes = commit.schema.iter().flatten();
        for before in schema_changes.filter_map(|change| change.before.as_deref()) {
            nets.discard(before);
            undecoded.remove(before);
        }

        for changes in &commit.tables {
            nets.add(changes);
        }
        for (tables, reason) in [
            (&commit.left_out, Undecoded::LeftOut),
            (&commit.in_pieces, Undecoded::InPieces),
            (&commit.unkeyed, Undecoded::NullKey),
        ] {
            for table in tables {
                let strongest = undecoded.entry(table).or_insert(reason);
                *strongest = reason.max(*strongest);
            }
        }
    }

    let mut changed = Vec::new();
    for (source, changes) in nets.finish() {
        if !undecoded.contains_key(source.as_str()) {
            let rows = ChangedRows::Decoded(changes);
            changed.push(ChangedTable { source, rows });
        }
    }
    for (source, reason) in undecoded {
        let rows = match reason {
            Undecoded::LeftOut => ChangedRows::LeftOut,
            Undecoded::InPieces => ChangedRows::InPieces,
            Undecoded::NullKey => ChangedRows::NullKey,
        };
        let source = source.into();
        changed.push(ChangedTable { source, rows });
    }
    changed
}

//! Keeps the values that triggers count right, although a merge runs without triggers.
//!
//! The sum of both sides' differences is right if the merge makes every change of both sides
//! exactly once. Otherwise the counter is recomputed from the merged rows, whichever steps have led
//! to them.
//!
//! - `assignments` parses triggers, and `counter` derives queries from them.
//! - `recount` runs those queries, and `tally` decides the value of one row.
//!
//! See docs/design/123-merge-rules.md.

mod assignments;
mod counter;
mod recount;
mod tally;

use std::collections::{BTreeSet, HashSet};

use maniac_sqlite_format::Schema;

use self::counter::Counter;
pub use self::recount::{Recount, Recounter};
use crate::rules::{Rule, Rules};

/// The counters of a merge. A revert or a repair has none.
#[derive(Default)]
pub struct Counters {
    /// The lower-case table and column of each value that a trigger of either side counts.
    columns: BTreeSet<(String, String)>,
    /// The counters that depend on other rows.
    pub recounts: Vec<Recount>,
}

impl Counters {
    /// Finds the counters in the schemas of the base, of ours and of theirs. `edited` has the
    /// tables that we and that they have changed.
    pub fn find(schemas: [&Schema; 3], edited: [&HashSet<String>; 2], rules: &Rules) -> Counters {
        let mut sides = schemas.map(Counter::all);
        let columns: BTreeSet<_> = sides[1..].iter().flat_map(|side| side.keys().cloned()).collect();
        let recounts = columns.iter().filter_map(|name @ (table, column)| {
            let rule = rules.own(table, column);
            let recount = Recount::new(sides.each_mut().map(|side| side.remove(name)), edited, rule.is_some())?;
            let is_shared = !rules.is_local(table) && !recount.counter.sources.iter().any(|name| rules.is_local(name));
            (is_shared && matches!(rule, None | Some(Rule::Sum))).then_some(recount)
        });
        Counters { recounts: recounts.collect(), columns }
    }

    /// Returns true if a trigger counts in the column.
    pub fn has(&self, table: &str, column: &str) -> bool {
        self.columns.contains(&(table.to_ascii_lowercase(), column.to_ascii_lowercase()))
    }

    /// Returns true if the column needs no merged value, because a recount will supply it.
    pub fn supplies(&self, table: &str, column: &str) -> bool {
        self.recounts.iter().any(|recount| recount.counter.is(table, column) && recount.supplies_values())
    }
}

//! Converts the estimated work of a query into its cost in each engine.

use crate::protocol::Tier;

/// SQLite ends a shorter scan before a mirror would have answered.
const LONG_SCAN_ROWS: f64 = 50_000.0;

/// The engine that runs a statement: SQLite on the store, or DuckDB on a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// SQLite, on the store.
    Store,
    /// DuckDB, on a mirror.
    Mirror,
}

impl Engine {
    /// Returns the name that users see.
    pub fn name(self) -> &'static str {
        match self {
            Engine::Store => "store",
            Engine::Mirror => "mirror",
        }
    }
}

/// The estimated numbers of operations in a query.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Work {
    /// Bytecode instructions that SQLite executes.
    pub instructions: f64,
    /// Rows that its loops visit.
    pub visited_rows: f64,
    /// B-tree pages that its searches visit.
    pub searched_pages: f64,
    /// Rows that it sorts or stores in temporary tables.
    pub sorted_rows: f64,
    /// Calls of scalar functions.
    pub calls: f64,
    /// The nanoseconds that costly functions take in SQLite beyond the usual time of a call.
    pub extra_call_ns: f64,
    /// Rows that SQLite visits if too few of them pass a filter to reach a LIMIT.
    pub rows_without_limit: f64,
    /// Values in the result.
    pub result_values: f64,
    /// Values in the columns that the query reads, which a mirror scans.
    pub column_values: f64,
    /// Pairs of rows that a mirror compares, because their join condition is not an equality.
    pub compared_pairs: f64,
    /// The length of the program, which stands for DuckDB's planning time.
    pub program_length: f64,
}

impl Work {
    /// Returns the cost in SQLite, in milliseconds. The weights are assumed nanoseconds per
    /// operation. `bench/routing.py` measures their error, except for lakes and tiers.
    pub fn store_ms(&self) -> f64 {
        let startup_ms = 0.005;
        let reading_ns =
            4.0 * self.instructions + 25.0 * self.visited_rows + 100.0 * self.searched_pages;
        let total_ns = reading_ns
            + 200.0 * self.sorted_rows
            + 60.0 * self.calls
            + self.extra_call_ns
            + 20.0 * self.result_values;
        startup_ms + total_ns / 1e6
    }

    /// Returns the cost in a mirror, in milliseconds, with weights like those of `store_ms`.
    pub(crate) fn mirror_ms(&self, tier: Tier) -> f64 {
        let (startup_ms, scan_ns) = match tier {
            Tier::Native => (1.5, 1.0),
            Tier::Tiered => (8.0, 3.0),
            Tier::Lake => (10.0, 5.0),
        };
        // DuckDB joins equal keys by hashing, so SQLite's nested loops do not multiply its work.
        // The time for computing is therefore capped by the number of scanned values.
        let computing = 2.0 * self.searched_pages + 8.0 * self.sorted_rows + 25.0 * self.calls;
        let per_value = scan_ns * self.column_values + computing.min(50.0 * self.column_values);
        startup_ms
            + 0.025 * self.program_length
            + (per_value + self.compared_pairs + 100.0 * self.result_values) / 1e6
    }

    /// Returns true if the cost assumes that a LIMIT ends a long scan early, which it may not.
    pub fn is_speculative(&self) -> bool {
        self.rows_without_limit > LONG_SCAN_ROWS.max(self.visited_rows)
    }

    /// Runs of one shape are comparable if they have this in common. A class spans a factor of 4.
    pub fn size_class(&self) -> i32 {
        self.store_ms().log(4.0).floor() as i32
    }

    /// Returns the inputs of the learned model: the query's size, and the mix of its operations.
    pub(crate) fn features(&self) -> Vec<f64> {
        let counts = [
            self.instructions,
            self.searched_pages,
            self.sorted_rows,
            self.calls,
            self.result_values,
            self.column_values,
        ];
        let per_row = counts.map(|count| count / (1.0 + self.visited_rows));
        per_row
            .into_iter()
            .chain([self.visited_rows, self.program_length])
            .map(f64::ln_1p)
            .collect()
    }
}

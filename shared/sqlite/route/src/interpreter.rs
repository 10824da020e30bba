//! Estimates how often SQLite executes each instruction of a program, in one pass over it.
//!
//! A loop multiplies the frequency by the rows in its range, a filter reduces it, and a LIMIT ends
//! the enclosing loops early. Constant keys are followed through the registers to size the ranges.
//!
//! The result is the cost by which a query is routed to SQLite or to a mirror. The *frequency* of
//! an [`Instruction`] is its estimated number of executions.

use std::collections::BTreeMap;

use maniac_base::{PageNo, Value};
use maniac_sqlite_format::Database;

use crate::cardinality::Tree;
use crate::program::{EQUALITY, Instruction, Opcode, Program};
use crate::protocol::Cell;
use crate::work::Work;

/// The assumed share of the rows that pass a bound whose value is unknown.
const UNKNOWN_RANGE: f64 = 0.3;
/// The assumed value of a LIMIT that is a parameter without a value.
const UNKNOWN_LIMIT: i64 = 100;
/// The assumed fanout of an interior page.
const FANOUT: f64 = 100.0;
/// Frequencies are capped, so that a deep nesting of loops has a finite cost.
const MAX_FREQUENCY: f64 = 1e15;

/// Estimates the work of a program on a database. Missing parameters count as unknown values.
pub fn estimate_work<'a>(
    program: &'a Program,
    database: &'a Database<'a>,
    parameters: &'a [Cell],
) -> Work {
    let code = program.0.as_slice();
    let mut interpreter = Interpreter {
        code,
        parameters,
        frequency: 1.0,
        ..Interpreter::default()
    };

    // The first instruction jumps to the end of the program, where the constants are loaded, so
    // load those first.
    for instruction in code.iter().skip(code.first().map_or(0, |init| init.p2)) {
        interpreter.load(instruction);
    }

    // A loop ends with a jump back to its start. Outer loops end later, and are entered first.
    let loop_ends: Vec<usize> = (0..code.len())
        .rev()
        .filter(|end| code[*end].ends_loop() && code[*end].p2 < *end)
        .collect();
    for (address, instruction) in code.iter().enumerate() {
        interpreter.change_scopes(address);
        for end in loop_ends.iter().filter(|end| code[**end].p2 == address) {
            interpreter.enter_loop(address, *end);
        }
        interpreter.frequencies.push(interpreter.frequency);
        interpreter.execute(address, instruction, database);
    }
    interpreter.total()
}

/// One end of a key range.
struct Bound<'a> {
    /// The leading values of the key that are known.
    known: Vec<Value<'a>>,
    /// The number of values in the key.
    columns: usize,
    is_lower: bool,
    is_inclusive: bool,
}

#[derive(Default)]
struct Cursor<'a> {
    /// `None` for a sorter or a temporary table.
    tree: Option<Tree<'a>>,
    rows: f64,
    /// The rows that a mirror scans, which skips those outside a range of rowids.
    scanned_rows: f64,
    bounds: Vec<Bound<'a>>,
}

impl Cursor<'_> {
    /// Returns the share of the rows within the bounds.
    fn selectivity(&self) -> Option<f64> {
        let tree = self.tree?;
        let bounds = &self.bounds;
        if bounds
            .iter()
            .all(|bound| bound.known.len() == bound.columns)
        {
            let fraction =
                |is_lower, default| match bounds.iter().find(|bound| bound.is_lower == is_lower) {
                    // The rows with an equal key lie before an inclusive upper bound, and before an
                    // exclusive lower one.
                    Some(bound) => tree.fraction(&bound.known, is_lower != bound.is_inclusive),
                    None => Some(default),
                };
            let up_to_upper = fraction(false, 1.0)?;
            let up_to_lower = fraction(true, 0.0)?;
            return Some((up_to_upper - up_to_lower).abs());
        }

        // Assume that the last column has a range, and that the others are searched for equality.
        let columns = bounds.iter().map(|bound| bound.columns).max()?;
        Some(tree.selectivity(columns.saturating_sub(1))? * UNKNOWN_RANGE)
    }
}

/// A range of addresses after which the frequency returns to its previous value.
struct Scope {
    start: usize,
    end: usize,
    outer_frequency: f64,
    is_loop: bool,
}

#[derive(Default)]
struct Interpreter<'a> {
    code: &'a [Instruction],
    parameters: &'a [Cell],
    frequency: f64,
    /// The frequency of each address that has been passed.
    frequencies: Vec<f64>,
    scopes: Vec<Scope>,
    registers: BTreeMap<usize, Value<'a>>,
    cursors: BTreeMap<usize, Cursor<'a>>,
    /// The rows that each coroutine yields, by its register.
    yielded: BTreeMap<usize, f64>,
    /// The number of calls of each subroutine, by its address.
    calls: BTreeMap<usize, f64>,
    /// See `Work::compared_pairs`.
    compared_pairs: f64,
    /// See `Work::rows_without_limit`.
    rows_without_limit: f64,
}

impl<'a> Interpreter<'a> {
    /// Starts a scope, whose instructions run `frequency` times.
    fn enter(&mut self, (start, end): (usize, usize), frequency: f64, is_loop: bool) {
        self.scopes.push(Scope {
            start,
            end,
            outer_frequency: self.frequency,
            is_loop,
        });
        self.frequency = frequency.min(MAX_FREQUENCY);
    }

    /// Leaves the scopes that end before `address`, and enters the subroutine that starts there.
    fn change_scopes(&mut self, address: usize) {
        while let Some(scope) = self.scopes.pop_if(|scope| scope.end < address) {
            self.frequency = scope.outer_frequency;
        }
        if let Some(calls) = self.calls.remove(&address) {
            let end =
                (address + 2..self.code.len()).find(|end| self.code[*end].opcode == Opcode::Return);
            // The subroutine that emits groups begins with this test. Their number is unknown, so
            // assume the square root of the number of calls.
            let is_group = self.code[address].opcode == Opcode::IfPositive;
            self.enter(
                (address, end.unwrap_or(address)),
                if is_group { calls.sqrt() } else { calls },
                false,
            );
        }
    }

    /// Multiplies the frequency by the rows that the loop from `start` to `end` visits.
    fn enter_loop(&mut self, start: usize, end: usize) {
        let number = self.code[end].p1;
        let last = self.end_of_range(start, end);
        // In a search for equal keys, no instruction loads another value between the two bounds.
        let equal_columns = match (&self.code[start.saturating_sub(1)].opcode, &last) {
            (Opcode::Seek { columns, .. }, Some(last))
                if *columns == last.columns && last.known.len() < *columns =>
            {
                Some(*columns)
            }
            _ => None,
        };

        // Estimate the rows within the bounds.
        let cursor = self.cursors.entry(number).or_default();
        cursor.bounds.extend(last);
        let selectivity = match equal_columns {
            _ if cursor.bounds.is_empty() => Some(1.0),
            Some(columns) => cursor.tree.and_then(|tree| tree.selectivity(columns)),
            None => cursor.selectivity(),
        };
        let rows = match cursor.tree {
            // A temporary table was either filled once, or in each iteration of the enclosing loop.
            None if cursor.bounds.is_empty() => cursor.rows / self.frequency.max(1.0),
            _ => selectivity.map_or(1.0, |share| share * cursor.rows),
        };
        // A tree without sort directions is a table, and a frequency of 1 means an outermost loop.
        // A mirror then scans only this range of rowids too.
        if cursor.tree.is_some_and(|tree| tree.directions.is_empty()) && self.frequency <= 1.0 {
            cursor.scanned_rows = rows;
        }

        // Count the pairs that a mirror would compare, if it cannot join this loop by hashing.
        let has_key =
            equal_columns.is_some() || cursor.bounds.iter().any(|bound| bound.columns > 1);
        cursor.bounds.clear();
        if cursor.tree.is_some()
            && !has_key
            && !self.code[start..end]
                .iter()
                .any(|test| test.opcode == EQUALITY)
        {
            self.compare_all(self.frequency, number);
        } else if cursor.tree.is_none() && rows >= 1.0 {
            // A search for each value of `IN (a.x, a.y)` follows the two instructions that read it.
            if let Some(search) = self.code.get(start + 2)
                && matches!(search.opcode, Opcode::Seek { .. } | Opcode::Lookup)
            {
                self.compare_all(self.frequency, search.p1);
            }
        }
        // Begin the scope of the loop (`true`), whose body runs once for each row.
        self.enter((start, end), self.frequency * rows.max(1.0), true);
    }

    /// Returns the bound at which a loop stops, if its first instructions test for one.
    fn end_of_range(&self, start: usize, end: usize) -> Option<Bound<'a>> {
        let first = &self.code[start];
        let second = &self.code[start + 1];
        match first.opcode {
            Opcode::RangeEnd {
                columns,
                is_lower,
                is_inclusive,
            } => Some(self.bound(first.p3, columns, is_lower, is_inclusive)),
            // A range of rowids ends with a comparison that jumps out of the loop.
            Opcode::Rowid if matches!(second.opcode, Opcode::Filter(_)) && second.p2 > end => {
                let is_lower = self.code[end].opcode == Opcode::Previous;
                // The key is the one rowid in the register `p1`, and counts as inclusive.
                Some(self.bound(second.p1, 1, is_lower, true))
            }
            _ => None,
        }
    }

    /// Records that a mirror would compare each of `outer_rows` with all of a cursor's.
    fn compare_all(&mut self, outer_rows: f64, cursor: usize) {
        // A single outer row needs only the scan, which is counted anyway.
        self.compared_pairs += (outer_rows - 1.0).max(0.0) * self.rows(cursor);
    }

    /// Returns the bound whose key is in the `columns` registers from `register` on.
    fn bound(
        &self,
        register: usize,
        columns: usize,
        is_lower: bool,
        is_inclusive: bool,
    ) -> Bound<'a> {
        let known = (register..register + columns)
            .map_while(|register| self.registers.get(&register).cloned());
        Bound {
            known: known.collect(),
            columns,
            is_lower,
            is_inclusive,
        }
    }

    /// Tracks the constants that an instruction writes to registers.
    fn load(&mut self, Instruction { opcode, p1, p2, p3 }: &'a Instruction) {
        let integer = |register| self.registers.get(register).and_then(Value::as_integer);
        // `None` means that the register's new value is unknown.
        let (register, value) = match opcode {
            Opcode::Constant(cell) => (p2, Some(cell.value())),
            // Parameters are numbered from 1.
            Opcode::Variable => (p2, self.parameters.get(p1.wrapping_sub(1)).map(Cell::value)),
            Opcode::Copy => (p2, self.registers.get(p1).cloned()),
            Opcode::Rowid => (p2, None),
            Opcode::Column | Opcode::Function(_) => (p3, None),
            // The loop must produce the rows of both the LIMIT (`p1`) and the OFFSET (`p3`).
            Opcode::Offset => {
                let sum = integer(p1)
                    .zip(integer(p3))
                    .map(|(limit, offset)| Value::Integer(limit.saturating_add(offset)));
                if let Some(sum) = &sum {
                    self.registers.insert(*p2, sum.clone());
                }
                (p1, sum)
            }
            _ => return,
        };
        match value {
            Some(value) => self.registers.insert(*register, value),
            None => self.registers.remove(register),
        };
    }

    /// Applies the effect of one instruction on cursors, registers and the frequency.
    fn execute(
        &mut self,
        address: usize,
        instruction: &'a Instruction,
        database: &'a Database<'a>,
    ) {
        let &Instruction {
            ref opcode,
            p1,
            p2,
            p3,
        } = instruction;
        // A scope is a range of instructions with one frequency. This one ends before the jump's
        // target. The last argument of `enter` says whether the scope is a loop.
        let until_target = (address, p2.saturating_sub(1));
        match *opcode {
            // `p2` is the root page.
            Opcode::OpenRead(ref directions) => {
                let tree = Tree {
                    database,
                    root: PageNo(p2 as u32),
                    directions: directions.as_deref().unwrap_or_default(),
                };
                let rows = tree.rows().unwrap_or(0.0);
                self.cursors.insert(
                    p1,
                    Cursor {
                        tree: Some(tree),
                        rows,
                        scanned_rows: rows,
                        bounds: Vec::new(),
                    },
                );
            }
            Opcode::OpenDuplicate => self.cursors.entry(p1).or_default().rows = self.rows(p2),
            Opcode::Seek {
                columns,
                is_lower,
                is_inclusive,
            } => {
                self.cursors.entry(p1).or_default().bounds =
                    vec![self.bound(p3, columns, is_lower, is_inclusive)];
            }
            // A plan for OR searches once for each of its terms, and removes the duplicates. The
            // previous instruction reads the rowid from the cursor that this term searches.
            Opcode::Deduplicate if address > 0 => {
                let cursor = self.code[address - 1].p1;
                let own_loop = self.scopes.last().filter(|scope| scope.end == p2);
                let searches = own_loop.map_or(self.frequency, |scope| scope.outer_frequency);
                self.compare_all(searches, cursor);
            }
            Opcode::Insert => self.cursors.entry(p1).or_default().rows += self.frequency,
            // A jump to the end of an enclosing loop skips a row.
            Opcode::Filter(share)
                if self
                    .scopes
                    .iter()
                    .any(|scope| scope.is_loop && scope.end == p2) =>
            {
                // The test that ends a range of rowids jumps past its own loop, and is no filter.
                if self
                    .scopes
                    .last()
                    .is_some_and(|scope| scope.end == p2 || scope.start + 1 != address)
                {
                    self.frequency *= share;
                }
            }
            Opcode::Limit => {
                let limit = self
                    .registers
                    .get(&p1)
                    .and_then(Value::as_integer)
                    .unwrap_or(UNKNOWN_LIMIT);
                // A negative LIMIT means that there is none.
                if limit >= 0 {
                    self.limit(limit as f64, p2);
                }
            }
            // `min` and `max` leave their loop after the first row of an index.
            Opcode::Goto
                if address > 0 && self.code[address - 1].opcode == Opcode::AggregateStep =>
            {
                self.limit(1.0, p2)
            }
            // The code up to the target runs only once for the whole statement.
            Opcode::Once => self.enter(until_target, 1.0, false),
            // The coroutine's body lies between this instruction and the target.
            Opcode::InitCoroutine if p2 > address => {
                self.enter(until_target, self.frequency, false)
            }
            // The consumer of a coroutine loops once for each row that it has yielded.
            Opcode::Yield if p2 > address => self.enter(
                until_target,
                self.yielded.get(&p1).copied().unwrap_or(1.0),
                true,
            ),
            // This is the coroutine itself, which produces a row.
            Opcode::Yield => *self.yielded.entry(p1).or_default() += self.frequency,
            Opcode::Gosub if p2 > address => *self.calls.entry(p2).or_default() += self.frequency,
            _ => self.load(instruction),
        }
    }

    /// Lets `rows` rows pass. The loops that end before `target` stop once they have produced them.
    fn limit(&mut self, rows: f64, target: usize) {
        let outermost = self
            .scopes
            .iter()
            .find(|scope| scope.is_loop && scope.end < target);
        // This is the part of the loops' iterations that is needed to produce `rows` rows.
        let share =
            (rows * outermost.map_or(1.0, |scope| scope.outer_frequency) / self.frequency).min(1.0);
        if let Some(scope) = outermost {
            let unfiltered = self.frequencies[scope.start..]
                .iter()
                .copied()
                .filter(|rows| *rows > self.frequency);
            self.rows_without_limit = unfiltered.fold(self.rows_without_limit, f64::max);
            for frequency in &mut self.frequencies[scope.start..] {
                *frequency *= share;
            }
        }
        self.frequency *= share;
    }

    fn rows(&self, cursor: usize) -> f64 {
        self.cursors.get(&cursor).map_or(0.0, |cursor| cursor.rows)
    }

    /// Sums up the work of all instructions, weighted by their frequencies.
    fn total(&self) -> Work {
        let mut work = Work {
            program_length: self.code.len() as f64,
            ..Work::default()
        };
        // A mirror scans each column once, however often SQLite reads it.
        let mut columns = BTreeMap::new();
        for (instruction, frequency) in self.code.iter().zip(&self.frequencies) {
            let Instruction { opcode, p1, p2, .. } = instruction;
            work.instructions += frequency;
            let scanned = || {
                self.cursors
                    .get(p1)
                    .map_or(0.0, |cursor| cursor.scanned_rows)
            };
            match opcode {
                _ if instruction.ends_loop() => {
                    // The loop's first instruction runs once for each visited row.
                    work.visited_rows += self.frequencies.get(*p2).unwrap_or(frequency)
                }
                Opcode::Seek { .. } | Opcode::Lookup => {
                    // A search reads one page for each level of the b-tree.
                    work.searched_pages += frequency * (self.rows(*p1) + 1.0).log(FANOUT).max(1.0);
                    columns.insert((p1, None), scanned());
                }
                Opcode::Column => {
                    columns.insert((p1, Some(p2)), scanned());
                }
                Opcode::Insert => work.sorted_rows += frequency,
                Opcode::Function(extra_ns) => {
                    work.calls += frequency;
                    work.extra_call_ns += frequency * extra_ns;
                }
                Opcode::Count => work.instructions += frequency * self.rows(*p1),
                // `p2` is the number of values in the row.
                Opcode::ResultRow => work.result_values += frequency * *p2 as f64,
                _ => {}
            }
        }
        Work {
            column_values: columns.values().sum(),
            compared_pairs: self.compared_pairs,
            rows_without_limit: self.rows_without_limit,
            ..work
        }
    }
}

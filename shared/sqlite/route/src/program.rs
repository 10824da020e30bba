//! Represents a statement's plan as SQLite's bytecode (<https://sqlite.org/opcode.html>).
//!
//! The router uses it to estimate a query's cost, and to learn the order in which SQLite would
//! produce the rows.

use crate::protocol::{Cell, InputOrder};
use crate::text::TIME_FUNCTIONS;

/// The opcodes that the router distinguishes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Opcode {
    /// Opens a stored b-tree. An index has the direction of each column, which is true for DESC.
    OpenRead(Option<Vec<bool>>),
    OpenDuplicate,
    OpenVirtual,
    OpenAutomaticIndex,
    Constant(Cell),
    Variable,
    Copy,
    Column,
    RealAffinity,
    Rowid,
    /// Positions a cursor at the start of a range, by a key with `columns` values.
    Seek {
        columns: usize,
        is_lower: bool,
        is_inclusive: bool,
    },
    /// Leaves the loop at the end of an index range.
    RangeEnd {
        columns: usize,
        is_lower: bool,
        is_inclusive: bool,
    },
    /// Searches a b-tree for a single row.
    Lookup,
    /// Skips a row that another branch of an OR has found.
    Deduplicate,
    Next,
    Previous,
    SorterNext,
    /// A conditional jump, with the assumed share of the rows that do not take it.
    Filter(f64),
    Insert,
    /// Compares the keys of two groups, with the direction of each key.
    Compare(Vec<bool>),
    /// A call, with the assumed nanoseconds that it takes beyond those of a simple function.
    Function(f64),
    AggregateStep,
    Count,
    Limit,
    Offset,
    Once,
    Goto,
    Gosub,
    Return,
    IfPositive,
    InitCoroutine,
    Yield,
    ResultRow,
    Other,
}

/// The filter for `=` and `IS NULL`.
pub(crate) const EQUALITY: Opcode = Opcode::Filter(0.05);

/// One row of `EXPLAIN`. `p1` to `p4` are its operands. Usually `p1` is a cursor, and `p2` the
/// target of a jump.
#[derive(Clone, Debug)]
pub struct Instruction {
    pub(crate) opcode: Opcode,
    pub(crate) p1: usize,
    pub(crate) p2: usize,
    pub(crate) p3: usize,
}

impl Instruction {
    /// Takes an opcode's name and its operands. An unknown opcode counts as a plain instruction.
    pub fn new<'r>(name: &str, [p1, p2, p3]: [i64; 3], p4: impl Fn() -> &'r str) -> Instruction {
        // The operand `p4` of an index looks like `k(2,-,)`: a minus marks a descending column.
        let directions = || {
            let keys = p4().strip_prefix("k(")?.split(',').skip(1);
            Some(keys.map(|key| key.starts_with('-')).collect())
        };
        let columns = || p4().parse().unwrap_or(1);
        let opcode = match name {
            "OpenRead" | "ReopenIdx" => Opcode::OpenRead(directions()),
            "OpenDup" => Opcode::OpenDuplicate,
            "OpenAutoindex" => Opcode::OpenAutomaticIndex,
            "VOpen" => Opcode::OpenVirtual,
            "Integer" => Opcode::Constant(Cell::Integer(p1)),
            "Int64" | "Real" => Opcode::Constant(p4().parse().map_or(Cell::Null, Cell::Real)),
            "String8" => Opcode::Constant(Cell::Text(p4().into())),
            "Null" => Opcode::Constant(Cell::Null),
            "Variable" => Opcode::Variable,
            "Copy" | "SCopy" => Opcode::Copy,
            "Column" => Opcode::Column,
            "RealAffinity" => Opcode::RealAffinity,
            "Rowid" | "IdxRowid" => Opcode::Rowid,
            "SeekGE" | "SeekGT" | "SeekLE" | "SeekLT" => Opcode::Seek {
                columns: columns(),
                is_lower: name.contains('G'),
                is_inclusive: name.ends_with('E'),
            },
            // These jump out of the loop, so `IdxGT` ends an inclusive upper bound.
            "IdxGE" | "IdxGT" | "IdxLE" | "IdxLT" => Opcode::RangeEnd {
                columns: columns(),
                is_lower: name.contains('L'),
                is_inclusive: name.ends_with('T'),
            },
            "SeekRowid" | "DeferredSeek" | "Found" | "NotFound" | "NotExists" => Opcode::Lookup,
            "RowSetTest" => Opcode::Deduplicate,
            "Next" => Opcode::Next,
            "Prev" => Opcode::Previous,
            "SorterNext" => Opcode::SorterNext,
            // The jump skips the row, so `Ne` implements `=`.
            "Ne" | "NotNull" => EQUALITY,
            // A filter's number is the estimated share of rows that pass it.
            "IfNot" => Opcode::Filter(0.1),
            "Lt" | "Le" | "Gt" | "Ge" => Opcode::Filter(0.4),
            "SorterInsert" | "IdxInsert" | "Insert" => Opcode::Insert,
            "Compare" => Opcode::Compare(directions().unwrap_or_default()),
            "Function" | "PureFunc" => Opcode::Function(extra_nanoseconds(p4())),
            "AggStep" => Opcode::AggregateStep,
            "Count" => Opcode::Count,
            "DecrJumpZero" | "IfNotZero" => Opcode::Limit,
            "OffsetLimit" => Opcode::Offset,
            "Once" => Opcode::Once,
            "Goto" => Opcode::Goto,
            "Gosub" => Opcode::Gosub,
            "Return" => Opcode::Return,
            "IfPos" => Opcode::IfPositive,
            "InitCoroutine" => Opcode::InitCoroutine,
            "Yield" => Opcode::Yield,
            "ResultRow" => Opcode::ResultRow,
            _ => Opcode::Other,
        };
        // A negative operand is no address, cursor or register, and constants were taken above.
        let [p1, p2, p3] = [p1, p2, p3].map(|operand| operand.max(0) as usize);
        Instruction { opcode, p1, p2, p3 }
    }

    /// Returns true if it advances cursor `p1`, and repeats the loop that begins at `p2`.
    pub(crate) fn ends_loop(&self) -> bool {
        matches!(
            self.opcode,
            Opcode::Next | Opcode::Previous | Opcode::SorterNext
        )
    }
}

/// Returns the assumed time of a call, beyond that of a simple function. `function` is a name and
/// its number of arguments, such as `date(-1)`.
fn extra_nanoseconds(function: &str) -> f64 {
    match function.split('(').next().unwrap_or_default() {
        // Django and peewee define these in Python, which makes them slow.
        name if name.starts_with("django_") => 2000.0,
        "date_part" | "date_trunc" => 800.0,
        name if name.starts_with("json") || name == "->>" || TIME_FUNCTIONS.contains(&name) => {
            150.0
        }
        _ => 0.0,
    }
}

/// The instructions of one statement, by address.
#[derive(Clone, Debug)]
pub struct Program(pub Vec<Instruction>);

impl Program {
    /// Returns the reason why no mirror can have the tables that the statement reads.
    pub fn store_rule(&self) -> Option<&'static str> {
        self.0
            .iter()
            .find_map(|instruction| match instruction.opcode {
                Opcode::OpenVirtual => Some("it reads a virtual table"),
                // `p3` is the database, of which 0 is `main`.
                Opcode::OpenRead(_) if instruction.p3 != 0 => {
                    Some("it reads a temporary table or an attached database")
                }
                _ => None,
            })
    }

    /// Returns true if the statement finds all its rows by unique keys.
    pub fn is_point_read(&self) -> bool {
        !self
            .0
            .iter()
            .any(|instruction| instruction.ends_loop() || instruction.opcode == Opcode::Count)
    }

    /// Returns the order in which the plan produces rows, if it is one of the recognized forms.
    pub fn input_order(&self) -> InputOrder {
        let instructions = self.0.iter().enumerate();
        let mut groupings =
            instructions.filter_map(|(address, instruction)| match &instruction.opcode {
                Opcode::Compare(directions) => Some((address, directions)),
                _ => None,
            });
        // Each `Compare` counts as a GROUP BY.
        match (groupings.next(), groupings.next()) {
            (Some((address, directions)), None) => self.order_of_groups(address, directions),
            (None, _) if self.scans_by_rowid() && !self.has(&Opcode::Gosub) => InputOrder::Rowid,
            _ => InputOrder::Unknown,
        }
    }

    /// Returns the order of the plan's only GROUP BY, whose keys are compared at `address`.
    fn order_of_groups(&self, address: usize, directions: &[bool]) -> InputOrder {
        // A backward scan is not one of the recognized forms.
        if self.has(&Opcode::Previous) {
            return InputOrder::Unknown;
        }
        // The last instruction of each loop around the comparison, innermost first.
        let mut loops = self.0.iter().enumerate().filter_map(|(end, next)| {
            (next.ends_loop() && (next.p2..end).contains(&address)).then_some(next)
        });
        let Some(innermost) = loops.clone().next() else {
            return InputOrder::Unknown;
        };
        // The groups come from a sorter, in the directions of the comparison.
        if innermost.opcode == Opcode::SorterNext {
            return InputOrder::Groups(directions.to_vec());
        }

        // The outer `None` means no stored b-tree, and the inner one a table instead of an index.
        let tree_of = |cursor| {
            self.0.iter().find_map(|open| match &open.opcode {
                Opcode::OpenRead(directions) if open.p1 == cursor => Some(directions),
                _ => None,
            })
        };
        let ascends =
            |tree: &Option<Vec<bool>>| tree.as_ref().is_none_or(|keys| !keys.contains(&true));
        if !loops
            .clone()
            .all(|next| tree_of(next.p1).is_some_and(ascends))
        {
            return InputOrder::Unknown;
        }

        // An index may visit several keys in any order of precedence, so their order is known only
        // if they begin with the rowid of the outermost table.
        let is_known = directions.len() == 1
            || loops.next_back().is_some_and(|outermost| {
                tree_of(outermost.p1) == Some(&None) && self.groups_by_row(address, outermost.p1)
            });
        if is_known {
            InputOrder::Groups(vec![false; directions.len()])
        } else {
            InputOrder::Unknown
        }
    }

    /// Returns true if the plan reads a single table, in one loop by ascending rowid.
    pub fn scans_by_rowid(&self) -> bool {
        let mut opened = self
            .0
            .iter()
            .filter(|open| matches!(open.opcode, Opcode::OpenRead(_)));
        let Some(table) = opened.next() else {
            return false;
        };
        // `OpenRead(None)` opens a table, and not an index.
        if table.opcode != Opcode::OpenRead(None) || opened.next().is_some() {
            return false;
        }

        // A plan for OR visits several ranges, and removes the duplicates, which also reorders.
        let is_reordered = [
            Opcode::Previous,
            Opcode::Deduplicate,
            Opcode::OpenAutomaticIndex,
        ]
        .iter()
        .any(|opcode| self.has(opcode));
        let loops = self
            .0
            .iter()
            .filter(|next| next.ends_loop() && next.p1 == table.p1);
        !is_reordered && loops.count() == 1
    }

    /// Returns true if the keys that `address` compares are the rowid of `cursor`, and then only
    /// its columns. Django groups by all columns of a model.
    fn groups_by_row(&self, address: usize, cursor: usize) -> bool {
        // The comparison reads `count` registers from `first` on, which the instructions just
        // before it have loaded.
        let Instruction {
            p2: first,
            p3: count,
            ..
        } = self.0[address];
        let mut loads = self.0[..address]
            .iter()
            .rev()
            .filter(|load| load.opcode != Opcode::RealAffinity);
        let loads_key = |register| {
            loads.next().is_some_and(|load| match load.opcode {
                Opcode::Rowid => (load.p1, load.p2) == (cursor, register),
                Opcode::Column => (load.p1, load.p3) == (cursor, register) && register != first,
                _ => false,
            })
        };
        (first..first + count).rev().all(loads_key)
    }

    fn has(&self, opcode: &Opcode) -> bool {
        self.0
            .iter()
            .any(|instruction| instruction.opcode == *opcode)
    }
}

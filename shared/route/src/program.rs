//! Represents a statement's plan as SQLite's bytecode (<https://sqlite.org/opcode.html>).

use crate::protocol::{Cell, InputOrder};

/// The opcodes that the router distinguishes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Opcode {
    /// Opens a stored b-tree. An index has the direction of each column, which is true for DESC.
    OpenRead(Option<Vec<bool>>),
    OpenDuplicate,
    OpenVirtual,
    Constant(Cell),
    Variable,
    Copy,
    Column,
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
    Function,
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

/// One row of `EXPLAIN`.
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
        let directions = || Some(p4().strip_prefix("k(")?.split(',').skip(1).map(|key| key.starts_with('-')).collect());
        let columns = || p4().parse().unwrap_or(1);
        let opcode = match name {
            "OpenRead" | "ReopenIdx" => Opcode::OpenRead(directions()),
            "OpenDup" => Opcode::OpenDuplicate,
            "VOpen" => Opcode::OpenVirtual,
            "Integer" => Opcode::Constant(Cell::Integer(p1)),
            "Int64" | "Real" => Opcode::Constant(p4().parse().map_or(Cell::Null, Cell::Real)),
            "String8" => Opcode::Constant(Cell::Text(p4().into())),
            "Null" => Opcode::Constant(Cell::Null),
            "Variable" => Opcode::Variable,
            "Copy" | "SCopy" => Opcode::Copy,
            "Column" => Opcode::Column,
            "Rowid" | "IdxRowid" => Opcode::Rowid,
            "SeekGE" | "SeekGT" | "SeekLE" | "SeekLT" => {
                Opcode::Seek { columns: columns(), is_lower: name.contains('G'), is_inclusive: name.ends_with('E') }
            }
            "IdxGE" | "IdxGT" | "IdxLE" | "IdxLT" => {
                Opcode::RangeEnd { columns: columns(), is_lower: name.contains('L'), is_inclusive: name.ends_with('T') }
            }
            "SeekRowid" | "DeferredSeek" | "Found" | "NotFound" | "NotExists" => Opcode::Lookup,
            "RowSetTest" => Opcode::Deduplicate,
            "Next" => Opcode::Next,
            "Prev" => Opcode::Previous,
            "SorterNext" => Opcode::SorterNext,
            "Ne" | "NotNull" => EQUALITY,
            "IfNot" => Opcode::Filter(0.1),
            "Lt" | "Le" | "Gt" | "Ge" => Opcode::Filter(0.4),
            "SorterInsert" | "IdxInsert" | "Insert" => Opcode::Insert,
            "Compare" => Opcode::Compare(directions().unwrap_or_default()),
            "Function" | "PureFunc" => Opcode::Function,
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
        let [p1, p2, p3] = [p1, p2, p3].map(|operand| operand.max(0) as usize);
        Instruction { opcode, p1, p2, p3 }
    }

    /// Returns true if it advances cursor `p1`, and repeats the loop that begins at `p2`.
    pub(crate) fn ends_loop(&self) -> bool {
        matches!(self.opcode, Opcode::Next | Opcode::Previous | Opcode::SorterNext)
    }
}

/// The instructions of one statement, by address.
#[derive(Clone, Debug)]
pub struct Program(pub Vec<Instruction>);

impl Program {
    /// Returns the reason why no mirror can have the tables that the statement reads.
    pub fn store_rule(&self) -> Option<&'static str> {
        self.0.iter().find_map(|instruction| match instruction.opcode {
            Opcode::OpenVirtual => Some("it reads a virtual table"),
            Opcode::OpenRead(_) if instruction.p3 != 0 => Some("it reads a temporary table or an attached database"),
            _ => None,
        })
    }

    /// Returns true if the statement finds all its rows by unique keys.
    pub fn is_point_read(&self) -> bool {
        !self.0.iter().any(|instruction| instruction.ends_loop() || instruction.opcode == Opcode::Count)
    }

    /// Returns the order in which the plan produces rows, if it is one of the recognized forms.
    pub fn input_order(&self) -> InputOrder {
        let all = || self.0.iter().enumerate();
        let tree_of = |cursor| {
            self.0.iter().find_map(|open| match &open.opcode {
                Opcode::OpenRead(directions) if open.p1 == cursor => Some(directions),
                _ => None,
            })
        };
        let mut groupings = all().filter_map(|(address, instruction)| match &instruction.opcode {
            Opcode::Compare(directions) => Some((address, directions)),
            _ => None,
        });
        let is_reversed = self.0.iter().any(|instruction| instruction.opcode == Opcode::Previous);
        let mut opened = self.0.iter().filter(|open| matches!(open.opcode, Opcode::OpenRead(_)));
        match (groupings.next(), groupings.next()) {
            (Some((address, directions)), None) => {
                let mut loops =
                    all().filter(|(end, next)| next.ends_loop() && (next.p2..*end).contains(&address)).peekable();
                let ascends = |tree: &Option<Vec<bool>>| tree.as_ref().is_none_or(|keys| !keys.contains(&true));
                match loops.peek().map(|(_, next)| &next.opcode) {
                    Some(Opcode::SorterNext) => InputOrder::Groups(directions.clone()),
                    // An index may visit several keys in any order of precedence.
                    Some(_)
                        if directions.len() == 1
                            && !is_reversed
                            && loops.all(|(_, next)| tree_of(next.p1).is_some_and(ascends)) =>
                    {
                        InputOrder::Groups(vec![false])
                    }
                    _ => InputOrder::Unknown,
                }
            }
            (None, _) if !is_reversed => match (opened.next(), opened.next()) {
                (Some(Instruction { opcode: Opcode::OpenRead(None), p1: table, .. }), None) => {
                    // A plan for OR visits several ranges, and has a subroutine for their rows.
                    let scans = self.0.iter().filter(|next| next.ends_loop() && next.p1 == *table).count();
                    let has_subroutine = self.0.iter().any(|instruction| instruction.opcode == Opcode::Gosub);
                    if scans == 1 && !has_subroutine { InputOrder::Rowid } else { InputOrder::Unknown }
                }
                _ => InputOrder::Unknown,
            },
            _ => InputOrder::Unknown,
        }
    }
}

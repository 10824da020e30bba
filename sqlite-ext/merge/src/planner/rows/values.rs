//! Merges a row that both sides have written, column by column, and follows the declared rules.
//!
//! The policy decides only the conflicts that no rule does.

use std::cmp::Ordering;

use maniac_base::Value;
use maniac_changeset::{Field, Record, push_value};
use maniac_sqlite_format::{Collation, Column, Table};

use super::shape::Shape;
use crate::conflict::{Policy, Resolution};
use crate::counters::Counters;
use crate::number::Number;
use crate::planner::key::normalize;
use crate::planner::matching::lineages::Lineage;
use crate::planner::schema::columns::MergedTable;
use crate::rules::{Rule, Rules};
use crate::three_way::{Pair, Side};

/// The treatment of a column that both sides have changed.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Method {
    /// Different values conflict.
    Plain,
    /// Equal values conflict too, because they may stand for two increments.
    Counted,
    Sum,
    /// The value that compares in this way with the other one wins.
    Extreme(Ordering),
    /// The side with the larger value in this field wins.
    NewestBy(usize),
    Prefer(Side),
}

/// What a [`Method`] makes of a field that both sides have written.
#[derive(Debug, PartialEq)]
enum Choice {
    /// This side's value is the result, and no loss is reported.
    Keep(Side),
    Sum(Value<'static>),
    /// The value of the side that the rule names supersedes the other.
    Preferred(Side),
    /// The value of the side with the later time supersedes the other.
    Newer(Side),
    Conflict,
}

impl Method {
    /// Decides field `n`, whose value was `start`. `order` compares our value of any field with
    /// theirs, as [`compare`] does.
    fn choose(
        self,
        n: usize,
        Pair { ours, theirs }: Pair<&Field<'_>>,
        start: &Value<'_>,
        order: impl Fn(usize) -> Option<Ordering>,
    ) -> Choice {
        match self {
            Method::Sum | Method::Counted if ours.is_null() && theirs.is_null() => {
                Choice::Keep(Side::Ours)
            }
            Method::Sum => sum(start, ours, theirs).map_or(Choice::Conflict, Choice::Sum),
            // Two counts agree only if neither side has changed its own.
            Method::Counted
                if ours == theirs && ours.value().is_some_and(|value| value == *start) =>
            {
                Choice::Keep(Side::Ours)
            }
            Method::Counted => Choice::Conflict,
            _ if ours == theirs => Choice::Keep(Side::Ours),
            Method::Plain => Choice::Conflict,
            Method::Prefer(side) => Choice::Preferred(side),
            Method::Extreme(winning) => match order(n) {
                Some(order) if order == winning => Choice::Keep(Side::Ours),
                Some(_) => Choice::Keep(Side::Theirs),
                None => Choice::Conflict,
            },
            Method::NewestBy(time) => match order(time) {
                Some(Ordering::Greater) => Choice::Newer(Side::Ours),
                Some(_) => Choice::Newer(Side::Theirs),
                None => Choice::Conflict,
            },
        }
    }
}

/// The rules for the fields of a merged table.
pub(crate) struct ValueRules<'t> {
    table: &'t Table,
    /// `None` for the rowid, and for a column that only one side has.
    fields: Vec<Option<(&'t Column, Method)>>,
}

/// The result for one row.
#[derive(Default)]
pub(crate) struct MergedValues {
    /// The record if our side wins the conflicting columns.
    ours: Vec<u8>,
    /// The record if their side does.
    theirs: Vec<u8>,
    width: usize,
    /// The fields that a policy must decide.
    pub conflicting: Vec<usize>,
    /// How many of them conflict although both sides have written the same number.
    pub equal_numbers: usize,
    /// The reason why a rule has not decided one of them.
    pub reason: Option<String>,
    /// The rules that would decide them.
    pub rules: Vec<String>,
    /// The fields in which a value has lost by a rule.
    pub superseded: Vec<(usize, Resolution)>,
}

impl MergedValues {
    /// Returns the row that results if each side wins the conflicting columns.
    pub(crate) fn rows(&self) -> Pair<Vec<Field<'_>>> {
        let records = Pair {
            ours: &self.ours,
            theirs: &self.theirs,
        };
        records.map(|row| {
            Record::parse(row, self.width)
                .expect("a field for each column")
                .fields()
                .collect()
        })
    }

    /// Appends field `n`, which has no rule or which at most one side has changed. Only the
    /// different values of two inserts, which have no `base`, conflict.
    fn push_without_rule(
        &mut self,
        n: usize,
        base: Option<&Field<'_>>,
        ours: &Field<'_>,
        theirs: &Field<'_>,
    ) {
        let value = if theirs.is_defined() {
            Some(theirs.bytes())
        } else if ours.is_defined() {
            Some(ours.bytes())
        } else {
            base.filter(|base| base.is_defined())
                .map(|base| base.bytes())
        };
        if base.is_none() && ours != theirs {
            self.conflicting.push(n);
            self.ours.extend(ours.bytes());
        } else {
            self.ours.extend(value.unwrap_or(ours.bytes()));
        }
        self.theirs.extend(value.unwrap_or(theirs.bytes()));
    }

    /// Notes that a rule has chosen one side's value of field `n`.
    fn supersede(&mut self, n: usize, winner: Side) {
        let resolution = match winner {
            Side::Ours => Resolution::Omitted,
            Side::Theirs => Resolution::Replaced,
        };
        self.superseded.push((n, resolution));
    }
}

/// What the rules of all tables depend on.
pub(crate) struct RuleContext<'c> {
    pub rules: &'c Rules,
    pub counters: &'c Counters,
    /// See `MergeOptions::may_repeat`.
    pub may_repeat: bool,
}

impl<'t> ValueRules<'t> {
    /// Chooses the method of each field. With `by_rowid`, the records begin with the rowid.
    pub(crate) fn new(
        merged: &'t MergedTable,
        lineage: &Lineage,
        by_rowid: bool,
        context: &RuleContext<'_>,
    ) -> ValueRules<'t> {
        let RuleContext {
            rules,
            counters,
            may_repeat,
        } = context;
        let table = &merged.table.name;
        let columns = || merged.table.changeset_columns();
        // For a column with the rule 'newest by', this is the index of the column that has the
        // time.
        let time_of = |column: &Column| match rules.of_column(table, &column.name) {
            Some(Rule::NewestBy(time)) => columns().position(|(_, other)| other.name == *time),
            _ => None,
        };
        let times: Vec<usize> = columns()
            .filter_map(|(_, column)| time_of(column))
            .collect();
        let fields = columns().enumerate().map(|(at, (n, column))| {
            // A column that one side lacks cannot be changed by both, and needs no method.
            let here = merged.from_ours[n]?;
            merged.from_theirs[n]?;
            // Both sides may have filled a new column with the same migration, so it is not summed.
            let is_new = lineage
                .ours
                .as_ref()
                .and_then(|ours| *ours.columns.as_ref()?.get(here)?)
                .is_none();
            let method = match rules.own(table, &column.name) {
                // A column of the primary key follows no rule.
                _ if merged.table.key_position(n) != 0 => Method::Plain,
                Some(Rule::Sum) if is_new => Method::Plain,
                // Their increments may include ours, as after a restore, so a sum could count them
                // twice.
                Some(Rule::Sum) if *may_repeat => Method::Counted,
                Some(Rule::Sum) => Method::Sum,
                Some(Rule::Max) => Method::Extreme(Ordering::Greater),
                Some(Rule::Min) => Method::Extreme(Ordering::Less),
                _ if let Some(Rule::Prefer(side)) = rules.of_column(table, &column.name) => {
                    if *side == Policy::Ours {
                        Method::Prefer(Side::Ours)
                    } else {
                        Method::Prefer(Side::Theirs)
                    }
                }
                // A column that has the time for others takes the later time itself.
                _ if times.contains(&at) => Method::Extreme(Ordering::Greater),
                // A trigger counts in this column, and no rule says that the increments add up.
                None if !is_new && counters.has(table, &column.name) => Method::Counted,
                _ => time_of(column).map_or(Method::Plain, |time| {
                    Method::NewestBy(time + usize::from(by_rowid))
                }),
            };
            Some((column, method))
        });
        let rowid = if by_rowid { Some(None) } else { None };
        ValueRules {
            table: &merged.table,
            fields: rowid.into_iter().chain(fields).collect(),
        }
    }

    /// Returns the index, the table and the column of each field that no rule or trigger decides.
    pub(crate) fn without_rule(&self) -> impl Iterator<Item = (usize, &'t Table, &'t Column)> {
        let fields = self.fields.iter().enumerate();
        fields.filter_map(|(n, field)| match field {
            Some((column, Method::Plain)) => Some((n, self.table, *column)),
            _ => None,
        })
    }

    /// Returns true if a column is summed, also in two inserts of one key.
    pub(crate) fn has_sums(&self) -> bool {
        let mut methods = self.fields.iter().flatten().map(|(_, method)| method);
        methods.any(|method| *method == Method::Sum)
    }

    /// Merges two inserts of one key, or returns `None` if they may be unrelated rows. That is so
    /// if SQLite may have chosen the key, and a value would be lost.
    pub(crate) fn merge_inserts(
        &self,
        shape: &Shape,
        ours: &[Field<'_>],
        theirs: &[Field<'_>],
    ) -> Option<MergedValues> {
        // Two rows without a key have only a rowid in common.
        if shape.by_rowid {
            return None;
        }
        let merged = self.merge(shape, None, ours, theirs);
        let mut lost = merged
            .conflicting
            .iter()
            .chain(merged.superseded.iter().map(|(n, _)| n));
        let is_distinct = |n: &usize| {
            ours[*n] != theirs[*n] && (shape.key[*n] != 0 || self.table.rowid_alias.is_some())
        };
        (!lost.any(is_distinct)).then_some(merged)
    }

    /// Merges two updates, whose unchanged fields are undefined. Without `base`, merges two
    /// inserts.
    pub(crate) fn merge(
        &self,
        shape: &Shape,
        base: Option<&[Field<'_>]>,
        ours: &[Field<'_>],
        theirs: &[Field<'_>],
    ) -> MergedValues {
        let mut merged = MergedValues {
            width: ours.len(),
            ..MergedValues::default()
        };
        // An update omits its unchanged fields, which have the base's values.
        let value = |side: &[Field<'_>], n: usize| {
            side[n]
                .value()
                .or_else(|| base?[n].value())
                .map(Value::into_owned)
        };
        // Compares our value of a field with theirs.
        let order = |n: usize| {
            compare(
                value(ours, n)?,
                value(theirs, n)?,
                &self.fields[n]?.0.collation,
            )
        };
        for (n, (here, there)) in ours.iter().zip(theirs).enumerate() {
            let (column, method) = match self.fields[n] {
                Some(rule) if here.is_defined() && there.is_defined() => rule,
                _ => {
                    merged.push_without_rule(n, base.map(|base| &base[n]), here, there);
                    continue;
                }
            };

            // Two inserts have no base, so both count from 0.
            let start = base
                .and_then(|base| base[n].value())
                .unwrap_or(Value::Integer(0));
            let fields = Pair {
                ours: here,
                theirs: there,
            };
            let decided = match method.choose(n, fields, &start, order) {
                Choice::Keep(side) => fields[side].value(),
                Choice::Sum(sum) => Some(sum),
                Choice::Preferred(side) => {
                    merged.supersede(n, side);
                    // In a swapped merge, `there` is our value.
                    let holder = if shape.is_swapped { side.other() } else { side };
                    fields[holder].value()
                }
                Choice::Newer(side) => {
                    merged.supersede(n, side);
                    fields[side].value()
                }
                Choice::Conflict => None,
            };

            if let Some(result) = decided {
                push_value(&mut merged.ours, &result);
                push_value(&mut merged.theirs, &result);
            } else {
                merged.ours.extend(here.bytes());
                merged.theirs.extend(there.bytes());
                merged.conflicting.push(n);
                if method == Method::Counted {
                    merged
                        .rules
                        .push(format!("{}.{}=sum", self.table.name, column.name));
                }
                if merged.reason.is_none() {
                    merged.reason = self.reason(&column.name, method);
                }
            }
        }
        merged
    }

    /// Explains why a method has not decided a column.
    fn reason(&self, column: &str, method: Method) -> Option<String> {
        let name = format!("{}.{column}", self.table.name);
        Some(match method {
            Method::Plain | Method::Prefer(_) => return None,
            Method::Counted => {
                format!(
                    "{name} is a counter; maniac_merge_rule('{name}', 'sum') adds independent changes"
                )
            }
            Method::Sum => format!("the sum of {name} overflows, or a value is not a number"),
            Method::Extreme(_) => format!("the values of {name} cannot be ordered"),
            Method::NewestBy(_) => format!("neither value of {name} is newer"),
        })
    }
}

/// Applies both sides' differences to the base. Returns `None` for an overflow or a non-number.
fn sum(base: &Value<'_>, ours: &Field<'_>, theirs: &Field<'_>) -> Option<Value<'static>> {
    let ours = Number::of(&ours.value()?)?;
    let theirs = Number::of(&theirs.value()?)?;
    (ours + theirs - Number::or_zero(base)?).value()
}

/// Returns the side whose value a rule chooses without any other input.
/// Returns `None` if the rule needs more than the two values, or cannot order them.
pub(crate) fn winner(
    rule: &Rule,
    Pair { ours, theirs }: Pair<&Value<'_>>,
    collation: &Collation,
) -> Option<Side> {
    let order = || {
        compare(ours.clone(), theirs.clone(), collation)
            .or((ours == theirs).then_some(Ordering::Equal))
    };
    let theirs_wins = match rule {
        Rule::Prefer(side) => *side == Policy::Theirs,
        Rule::Max => order()?.is_lt(),
        Rule::Min => order()?.is_gt(),
        _ => return None,
    };
    Some(if theirs_wins {
        Side::Theirs
    } else {
        Side::Ours
    })
}

/// Orders two values of one kind. Returns `None` for a tie, for NULL, and for an unknown collation.
fn compare(ours: Value<'_>, theirs: Value<'_>, collation: &Collation) -> Option<Ordering> {
    let is_known = matches!(
        collation,
        Collation::Binary | Collation::NoCase | Collation::Rtrim
    );
    // `normalize` returns a value whose bytes compare as the original does under the collation.
    let order = match (normalize(ours, collation), normalize(theirs, collation)) {
        (Value::Text(ours), Value::Text(theirs)) if is_known => ours.cmp(&theirs),
        (Value::Blob(ours), Value::Blob(theirs)) => ours.cmp(&theirs),
        (ours, theirs) => (Number::of(&ours)? - Number::of(&theirs)?)
            .real()
            .partial_cmp(&0.0)?,
    };
    order.is_ne().then_some(order)
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering::{Greater, Less};

    use super::Choice::{Conflict, Keep, Newer, Preferred};
    use super::Side::{Ours, Theirs};
    use super::{Choice, Method, Record, Value, push_value};
    use crate::three_way::Pair;

    #[test]
    fn each_method_decides_a_value_that_both_sides_have_written() {
        // The value is field 0, and was 5. Field 1 has the later time on their side, and field 2
        // has a tie.
        for (method, ours, theirs, expected) in [
            (Method::Plain, 6, 6, Keep(Ours)),
            (Method::Plain, 6, 7, Conflict),
            (Method::Counted, 5, 5, Keep(Ours)),
            (Method::Counted, 6, 6, Conflict),
            (Method::Sum, 6, 6, Choice::Sum(Value::Integer(7))),
            (Method::Sum, i64::MAX, 6, Conflict),
            (Method::Prefer(Theirs), 6, 7, Preferred(Theirs)),
            (Method::Prefer(Theirs), 6, 6, Keep(Ours)),
            (Method::Extreme(Greater), 6, 7, Keep(Theirs)),
            (Method::Extreme(Less), 6, 7, Keep(Ours)),
            (Method::NewestBy(1), 7, 6, Newer(Theirs)),
            (Method::NewestBy(2), 7, 6, Conflict),
        ] {
            let mut bytes = Vec::new();
            push_value(&mut bytes, &Value::Integer(ours));
            push_value(&mut bytes, &Value::Integer(theirs));
            let fields = Vec::from_iter(Record::parse(&bytes, 2).unwrap().fields());
            let fields = Pair {
                ours: &fields[0],
                theirs: &fields[1],
            };
            let order = |field: usize| [Some(ours.cmp(&theirs)), Some(Less), None][field];
            let choice = method.choose(0, fields, &Value::Integer(5), order);
            assert_eq!(choice, expected, "{method:?} {ours} {theirs}");
        }
    }
}

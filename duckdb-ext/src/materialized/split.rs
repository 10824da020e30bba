//! Sums over a LEFT JOIN without one. Where a row that has no partner adds nothing to any aggregate, it only keeps its group
//! there:
//!
//! ```text
//!   orders LEFT JOIN items   =   orders, with NULL for what is summed   +   orders JOIN items
//! ```
//!
//! Then a changed item need not know the other items of its order, which no index finds.

use serde_json::Value as Json;

use super::column::Column;
use super::plan::Joined;
use super::select::Select;
use super::source::Source;
use super::sums::{Sums, What};
use super::tree::{Outcome, Parser, arguments, columns, qualifier, text};

/// The two parts, if the last join is such a one. `row` are the trees of the joined row's columns, and `kinds` their types.
pub fn split(
    parser: &Parser<'_>,
    select: &Select,
    (joined, sums): (&Joined, &Sums),
    (row, kinds): (&[&Json], &[Column]),
) -> Outcome<Option<Vec<Joined>>> {
    let Some((last, others)) = select.sources.split_last() else { return Ok(None) };
    let keys = sums.keys.len();
    let adds_nothing = sums.parts.iter().all(|part| {
        (part.what == What::Count || part.is_summed()) && part.value.is_some_and(|at| is_null_without(row[at], last))
    });
    let mut reads_others = true;
    for tree in row[..keys].iter().copied().chain(&select.filter_tree) {
        columns(tree, &mut |column| reads_others &= others.iter().any(|source| is_of(column, source)));
    }
    if text(&select.from_tree, "join_type") != "LEFT" || !adds_nothing || !reads_others {
        return Ok(None);
    }
    let mut outer =
        Joined { sources: others.to_vec(), from: parser.tables(&select.from_tree["left"])?, ..joined.clone() };
    for (value, Column { kind, .. }) in outer.row.iter_mut().zip(kinds).skip(keys) {
        *value = format!("CAST(NULL AS {kind})");
    }
    let mut from = select.from_tree.clone();
    from["join_type"] = "INNER".into();
    let sources = [others, &[Source { link: None, ..last.clone() }]].concat();
    Ok(Some(vec![outer, Joined { sources, from: parser.tables(&from)?, ..joined.clone() }]))
}

/// Whether an expression is sure to be NULL where the columns of a source are.
fn is_null_without(tree: &Json, source: &Source) -> bool {
    match text(tree, "class") {
        "COLUMN_REF" => is_of(tree, source),
        "CAST" => is_null_without(&tree["child"], source),
        "FUNCTION" if ["+", "-", "*", "/", "//", "%"].contains(&text(tree, "function_name")) => {
            arguments(tree).into_iter().any(|argument| is_null_without(argument, source))
        }
        _ => false,
    }
}

fn is_of(column: &Json, source: &Source) -> bool {
    qualifier(column).is_some_and(|alias| alias.eq_ignore_ascii_case(&source.alias))
}

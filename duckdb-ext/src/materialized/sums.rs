//! Groups that are kept as counts and sums, to which those of a change are added.
//!
//! ```text
//!   k0, k1 ..   what the view is grouped by
//!   n           joined rows in the group: without any, it is gone
//!   c1          values that are not NULL: without any, their sum is NULL
//!   s1          their sum
//!   q1          their average, so that whoever reads it needs no extension
//!   m2          the least or greatest, as long as that one stays
//! ```

use super::average;
use super::column::{Column, stored_kind};
use super::touched::{Touched, same};
use crate::target::Target;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
    Rows,
    Count,
    Sum,
    Average,
    Least,
    Greatest,
}

/// An aggregate.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    pub what: What,
    /// The place of its argument in a joined row, and that of its FILTER.
    pub value: Option<usize>,
    pub filter: Option<usize>,
    /// The type of the value.
    pub kind: String,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Sums {
    /// The types of the keys.
    pub keys: Vec<String>,
    /// Their places among the view's columns.
    pub places: Vec<usize>,
    pub parts: Vec<Part>,
    /// The view's columns, made of keys and aggregates as `values` calls them.
    pub shown: Vec<String>,
    pub having: Option<String>,
    /// `n` counts the rows of both parts of a `split`.
    pub is_split: bool,
}

/// A column that is kept beside the keys.
pub struct Kept {
    pub name: String,
    pub kind: String,
    /// What one joined row adds to it, if it is a count or a sum; NULL for nothing.
    pub term: Option<String>,
    /// Of joined rows.
    total: String,
    /// Of what is there, `v`, and what a change adds.
    pub merged: String,
    /// The column changes nothing, in a change.
    is_idle: String,
}

impl Part {
    /// What counts of a joined row.
    fn value(&self) -> String {
        let value = self.value.map_or("1".to_string(), |at| format!("r{at}"));
        match self.filter {
            Some(filter) => format!("CASE WHEN r{filter} THEN {value} END"),
            None => value,
        }
    }

    pub fn is_summed(&self) -> bool {
        matches!(self.what, What::Sum | What::Average)
    }

    fn is_extreme(&self) -> bool {
        matches!(self.what, What::Least | What::Greatest)
    }

    fn extreme(&self) -> (&'static str, &'static str, &'static str) {
        match self.what {
            What::Least => ("min", "least", "<="),
            _ => ("max", "greatest", ">="),
        }
    }
}

impl Sums {
    /// Rows of which equal ones become one.
    pub fn of_rows(columns: &[Column]) -> Sums {
        let places = 0..columns.len();
        Sums {
            keys: columns.iter().map(|column| column.kind.clone()).collect(),
            shown: places.clone().map(|at| format!("k{at}")).collect(),
            places: places.collect(),
            parts: Vec::new(),
            having: None,
            is_split: false,
        }
    }

    pub fn key_names(&self) -> Vec<String> {
        (0..self.keys.len()).map(|at| format!("k{at}")).collect()
    }

    /// The columns, where `d` has what a change adds.
    pub fn kept(&self, target: &Target) -> Vec<Kept> {
        self.kept_with(target, &|name| format!("d.{name}"))
    }

    pub fn kept_with(&self, target: &Target, change_of: &dyn Fn(&str) -> String) -> Vec<Kept> {
        let added = |name: String, term: String, total: String, kind: &str| Kept {
            term: Some(term),
            kind: stored_kind(target, kind).to_string(),
            total: format!("CAST(coalesce({total}, 0) AS {})", stored_kind(target, kind)),
            merged: format!("v.{name} + {}", change_of(&name)),
            is_idle: format!("{name} = 0"),
            name,
        };
        let mut kept = vec![added("n".to_string(), "1".to_string(), "sum(w)".to_string(), "BIGINT")];
        for (at, part) in self.parts.iter().enumerate() {
            let value = part.value();
            if part.what == What::Count || part.is_summed() || part.what == What::Rows && part.filter.is_some() {
                let counts = format!("({value}) IS NOT NULL");
                let (term, total) =
                    (format!("CASE WHEN {counts} THEN 1 END"), format!("sum(w) FILTER (WHERE {counts})"));
                kept.push(added(format!("c{at}"), term, total, "BIGINT"));
            }
            if let Some(kind) = sum_of(&part.kind).filter(|_| part.is_summed()) {
                let value = if kind == "HUGEINT" { format!("CAST({value} AS HUGEINT)") } else { value.clone() };
                let total = format!("sum(CASE WHEN w > 0 THEN {value} ELSE -({value}) END)");
                kept.push(added(format!("s{at}"), value, total, &kind));
            }
            if let (What::Average, [.., count, sum]) = (part.what, &kept[..]) {
                kept.push(Kept {
                    name: format!("q{at}"),
                    kind: "DOUBLE".to_string(),
                    term: None,
                    total: average::expression(&part.kind, &sum.total, &count.total),
                    merged: average::expression(&part.kind, &sum.merged, &count.merged),
                    is_idle: "true".to_string(),
                });
            } else if part.is_extreme() {
                let (aggregate, function, _) = part.extreme();
                kept.push(Kept {
                    name: format!("m{at}"),
                    kind: stored_kind(target, &part.kind).to_string(),
                    term: None,
                    total: format!("{aggregate}({value}) FILTER (WHERE w > 0)"),
                    merged: format!("{function}(v.m{at}, {})", change_of(&format!("m{at}"))),
                    is_idle: format!("m{at} IS NULL"),
                });
            }
        }
        kept
    }

    /// The columns of what is kept, for a CREATE TABLE. Large numbers are not compressed: to read one would take longer than
    /// everything else in an update.
    pub fn definition(&self, target: &Target) -> String {
        let keys = self.keys.iter().enumerate().map(|(at, kind)| format!("k{at} {}", stored_kind(target, kind)));
        let kept = self.kept(target).into_iter().map(|Kept { name, kind, .. }| {
            let is_large = kind == "HUGEINT" || kind.starts_with("DECIMAL(38,");
            format!("{name} {kind}{}", if is_large { " USING COMPRESSION uncompressed" } else { "" })
        });
        keys.chain(kept).collect::<Vec<_>>().join(", ")
    }

    /// The groups of joined rows.
    pub fn totals(&self, target: &Target, rows: &str) -> String {
        self.select(rows, self.kept(target).iter().map(|kept| format!("{} AS {}", kept.total, kept.name)))
    }

    fn select(&self, rows: &str, columns: impl Iterator<Item = String>) -> String {
        let keys: Vec<String> = (0..self.keys.len()).map(|at| format!("r{at}")).collect();
        let listed = keys.iter().enumerate().map(|(at, key)| format!("{key} AS k{at}")).chain(columns);
        let groups = if keys.is_empty() { String::new() } else { format!(" GROUP BY {}", keys.join(", ")) };
        format!("SELECT {} FROM {rows}{groups}", listed.collect::<Vec<_>>().join(", "))
    }

    /// Keys and aggregates by the names that `shown` has for them, of what is kept.
    pub fn values(&self) -> String {
        // A lake keeps a HUGEINT as a DECIMAL, with which `//` and others would do something else.
        let typed =
            |name: String, kind: &str| if kind == "HUGEINT" { format!("CAST({name} AS HUGEINT)") } else { name };
        let aggregates = self.parts.iter().enumerate().map(|(at, part)| match part.what {
            What::Rows if part.filter.is_none() => format!("n AS a{at}"),
            What::Rows | What::Count => format!("c{at} AS a{at}"),
            What::Sum => {
                let sum = typed(format!("s{at}"), &sum_of(&part.kind).unwrap_or_default());
                format!("CASE WHEN c{at} > 0 THEN {sum} END AS a{at}")
            }
            What::Average => format!("q{at} AS a{at}"),
            What::Least | What::Greatest => format!("{} AS a{at}", typed(format!("m{at}"), &part.kind)),
        });
        let keys = self.keys.iter().enumerate().map(|(at, kind)| format!("{} AS k{at}", typed(format!("k{at}"), kind)));
        let values = keys.chain(aggregates).collect::<Vec<_>>();
        // A view may have no columns but constants.
        if values.is_empty() { "n".to_string() } else { values.join(", ") }
    }

    /// The statement that adds changed joined rows to what is kept.
    pub fn merge(&self, target: &Target, kept_in: &str, changes: &str, touched: &Touched) -> String {
        let keys = self.key_names();
        let of = |side: &str| keys.iter().map(|key| format!("{side}.{key}")).collect::<Vec<_>>();
        let same = format!("{} AND {}", same(&of("v"), &of("d")), touched.pruning(&of("v")));
        let kept = self.kept(target);
        let idle = kept.iter().map(|kept| kept.is_idle.as_str()).collect::<Vec<_>>().join(" AND ");
        let set = kept.iter().map(|kept| format!("{} = {}", kept.name, kept.merged)).collect::<Vec<_>>().join(", ");
        let names: Vec<&str> =
            keys.iter().map(String::as_str).chain(kept.iter().map(|kept| kept.name.as_str())).collect();
        let new = names.iter().map(|name| format!("d.{name}")).collect::<Vec<_>>().join(", ");
        format!(
            "MERGE INTO {kept_in} AS v USING (SELECT * FROM ({}) WHERE NOT ({idle})) AS d ON {same} \
             WHEN MATCHED THEN UPDATE SET {set} WHEN NOT MATCHED THEN INSERT ({}) VALUES ({new})",
            self.totals(target, changes),
            names.join(", ")
        )
    }

    /// The types of what is kept as it comes: keys, and least and greatest values.
    pub fn kept_values(&self) -> impl Iterator<Item = &String> {
        self.keys.iter().chain(self.parts.iter().filter(|part| part.is_extreme()).map(|part| &part.kind))
    }

    /// Whether least or greatest values are kept.
    pub fn has_extremes(&self) -> bool {
        self.parts.iter().any(Part::is_extreme)
    }

    /// The groups that have lost their least or greatest value, and got no further one, by their keys in joined rows. `None` if no
    /// such value is kept.
    pub fn lost_extremes(&self, kept_in: &str, changes: &str) -> Option<String> {
        let extremes = || self.parts.iter().enumerate().filter(|(_, part)| part.is_extreme());
        if !self.has_extremes() {
            return None;
        }
        let columns = extremes().flat_map(|(at, part)| {
            let ((aggregate, ..), value) = (part.extreme(), part.value());
            ["m", "g"]
                .into_iter()
                .zip([">", "<"])
                .map(move |(name, sign)| format!("{aggregate}({value}) FILTER (WHERE w {sign} 0) AS {name}{at}"))
        });
        let lost = extremes().map(|(at, part)| {
            let (.., beyond) = part.extreme();
            format!("d.g{at} {beyond} v.m{at} AND NOT coalesce(d.m{at} {beyond} d.g{at}, false)")
        });
        let keys = self.key_names();
        let of = |side: &str| keys.iter().map(|key| format!("{side}.{key}")).collect::<Vec<_>>();
        let same = same(&of("v"), &of("d"));
        let listed = of("d").into_iter().enumerate().map(|(at, key)| format!("{key} AS r{at}")).collect::<Vec<_>>();
        let listed = if keys.is_empty() { "1".to_string() } else { listed.join(", ") };
        Some(format!(
            "SELECT {listed} FROM {kept_in} AS v JOIN ({}) AS d ON {same} WHERE {}",
            self.select(changes, columns),
            lost.collect::<Vec<_>>().join(" OR ")
        ))
    }
}

/// The type of a sum, if it is exact.
pub fn sum_of(kind: &str) -> Option<String> {
    const INTEGERS: [&str; 9] =
        ["BOOLEAN", "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "HUGEINT", "UTINYINT", "USMALLINT", "UINTEGER"];
    match kind.strip_prefix("DECIMAL(").and_then(|rest| rest.split_once(',')) {
        Some((_, scale)) => Some(format!("DECIMAL(38,{scale}")),
        None => INTEGERS.contains(&kind).then(|| "HUGEINT".to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::sum_of;

    #[test]
    fn exact_sums_have_duckdbs_types() {
        assert_eq!(sum_of("DECIMAL(10,2)").as_deref(), Some("DECIMAL(38,2)"));
        assert_eq!(sum_of("BIGINT").as_deref(), Some("HUGEINT"));
        assert_eq!(sum_of("DOUBLE"), None);
    }
}

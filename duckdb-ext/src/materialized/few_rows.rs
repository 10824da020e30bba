//! Counts and sums that follow a change of a few rows at once: one query for the joined rows, and an UPDATE for each group.
//!
//! The usual way has two temporary tables and a MERGE, whose planning takes longer than all of this.

use std::collections::BTreeMap;

use super::change::Changed;
use super::plan::Shape;
use super::sums::{Kept, Sums};
use super::touched::{all, can_be_read_back, literal};
use super::view::ViewTable;
use crate::error::Result;
use crate::host::TextRow;

/// Changed rows of a table, and joined rows that come and go with them.
pub const MOST_CHANGED: usize = 4;
const MOST_JOINED: usize = 12;

/// How often each value comes to a column, less how often it goes.
type Terms<'r> = BTreeMap<&'r str, i64>;

impl ViewTable<'_> {
    /// Adds a table's change to the view's rows, which must have all earlier ones. Returns false, and has done nothing, if the view
    /// or the change needs the usual way.
    pub fn add_few(&self, changed: &Changed<'_>, has_index: bool) -> Result<bool> {
        // Each statement of a lake reads files.
        let (Shape::Sums(sums), false) = (&self.plan.shape, self.target.lake) else { return Ok(false) };
        let joined = self.plan.joined.iter().map(|joined| changed.queries(joined)).collect::<Option<Vec<_>>>();
        let can_be = !sums.has_extremes() && sums.keys.iter().all(|kind| can_be_read_back(kind));
        let Some(joined) = joined.filter(|_| can_be) else { return Ok(false) };

        let added: Vec<Kept> = sums.kept(self.target).into_iter().filter(|kept| kept.term.is_some()).collect();
        let keys = (0..sums.keys.len()).map(|at| format!("r{at}"));
        let columns = keys.chain(added.iter().filter_map(|kept| kept.term.clone())).chain(["w".to_string()]);
        let rows = self.session.query(&format!(
            "SELECT {} FROM ({}) LIMIT {}",
            columns.map(|column| format!("CAST({column} AS VARCHAR)")).collect::<Vec<_>>().join(", "),
            joined.concat().join(" UNION ALL "),
            MOST_JOINED + 1
        ))?;
        if rows.len() > MOST_JOINED || rows.iter().flatten().flatten().any(|text| text.contains('\0')) {
            return Ok(false);
        }
        for (keys, terms) in groups(&rows, sums.keys.len()) {
            self.add_to_group(sums, keys, &added.iter().zip(terms).collect::<Vec<_>>(), has_index)?;
        }
        Ok(true)
    }

    /// The first of `added` is the number of rows.
    fn add_to_group(
        &self,
        sums: &Sums,
        keys: &[Option<String>],
        added: &[(&Kept, Terms<'_>)],
        has_index: bool,
    ) -> Result<()> {
        let change_of = |name: &str| {
            let (kept, terms) = added.iter().find(|(kept, _)| kept.name == name)?;
            total(terms, &kept.kind)
        };
        if added.iter().all(|(kept, _)| change_of(&kept.name).is_none()) {
            return Ok(());
        }
        let kept = sums.kept_with(self.target, &|name| change_of(name).unwrap_or("0".to_string()));
        let value = |(key, kind): (&Option<String>, &String)| key.as_ref().map(|key| literal(key, kind));
        let keys: Vec<Option<String>> = keys.iter().zip(&sums.keys).map(value).collect();
        let (kept_in, is_group) = (self.kept_in(), is_group(&keys, has_index));

        let changing = kept.iter().filter(|kept| kept.term.is_none() || change_of(&kept.name).is_some());
        let set: Vec<String> = changing.map(|kept| format!("{} = {}", kept.name, kept.merged)).collect();
        if self.session.run(&format!("UPDATE {kept_in} AS v SET {} WHERE {is_group}", set.join(", ")))? == 0 {
            let values = keys.iter().map(|key| key.as_deref().unwrap_or("NULL"));
            let values: Vec<&str> = values.chain(kept.iter().map(|kept| kept.merged.as_str())).collect();
            let zeroes = added.iter().map(|(kept, _)| format!("CAST(0 AS {}) AS {}", kept.kind, kept.name));
            let (values, zeroes) = (values.join(", "), zeroes.collect::<Vec<_>>().join(", "));
            self.session.run(&format!("INSERT INTO {kept_in} SELECT {values} FROM (SELECT {zeroes}) AS v"))?;
        } else if !keys.is_empty() && added[0].1.values().sum::<i64>() < 0 {
            // With the key in it, the condition leaves the index to the other one.
            let is_empty = "row(v.n, v.k0) IS NOT DISTINCT FROM row(0, v.k0)";
            self.session.run(&format!("DELETE FROM {kept_in} AS v WHERE {is_group} AND {is_empty}"))?;
        }
        Ok(())
    }
}

/// Rows of so many keys, terms and a weight, by their keys.
fn groups(rows: &[TextRow], keys: usize) -> BTreeMap<&[Option<String>], Vec<Terms<'_>>> {
    let mut groups = BTreeMap::new();
    for (weight, row) in rows.iter().filter_map(|row| row.split_last()) {
        let (keys, values) = row.split_at(keys);
        let weight = if weight.as_deref() == Some("1") { 1 } else { -1 };
        let columns = groups.entry(keys).or_insert_with(|| vec![Terms::new(); values.len()]);
        for (terms, value) in columns.iter_mut().zip(values) {
            value.iter().for_each(|value| *terms.entry(value).or_default() += weight);
        }
    }
    groups
}

/// The sum of terms as an expression; nothing if they are known to add nothing.
fn total(terms: &Terms<'_>, kind: &str) -> Option<String> {
    // Added here, they leave DuckDB fewer operators to bind.
    let add =
        |sum: i64, (value, times): (&&str, &i64)| sum.checked_add(value.parse::<i64>().ok()?.checked_mul(*times)?);
    if let Some(sum) = terms.iter().try_fold(0, add) {
        return (sum != 0).then(|| sum.to_string());
    }
    let term = |(value, times): (&&str, &i64)| {
        format!(" {} {}", if *times < 0 { '-' } else { '+' }, literal(value, kind))
            .repeat(times.unsigned_abs() as usize)
    };
    let total: String = terms.iter().map(term).collect();
    (!total.is_empty()).then(|| format!("(0{total})"))
}

/// The condition that `v` has these keys. DuckDB uses an index only if no other column has a condition of its own.
fn is_group(keys: &[Option<String>], has_index: bool) -> String {
    all(keys.iter().enumerate().map(|(at, key)| match key {
        _ if has_index && at > 0 => {
            format!("row(v.k{at}, v.k0) IS NOT DISTINCT FROM row({}, v.k0)", key.as_deref().unwrap_or("NULL"))
        }
        Some(key) => format!("v.k{at} = {key}"),
        None => format!("v.k{at} IS NULL"),
    }))
}

//! Translates the lookups of a [`Query`] into [`Link`]s
//! between rows of the source.

use maniac_sql::sql;
use maniac_sqlite_format::{Collation, has_keyword};

use super::catalog::Reason;
use super::lineage::{Lineage, Lineages, Origin};
use super::query::{Equality, Nulls, Query, Scan, Term};
use super::resolve::COMBINES_ROWS;
use crate::link::{Extent, Link, Selection};

/// One end of the links between two scans.
struct LinkEnd<'q> {
    scan: &'q Scan,
    filters: Vec<Term>,
    values: Vec<Term>,
}

impl LinkEnd<'_> {
    /// Expresses this end in the columns of one table of the source.
    fn selection(&self, origin: &Origin) -> Selection {
        // A filter that the source cannot evaluate is left out, which only selects more rows.
        let filters = self.filters.iter().filter(|filter| origin.knows(filter));
        let names = filters
            .clone()
            .chain(&self.values)
            .flat_map(|term| &term.columns);
        Selection {
            table: origin.source.clone(),
            alias: self.scan.alias.clone(),
            columns: names
                .map(|(name, column)| (name.clone(), origin.columns[&column.name].clone()))
                .collect(),
            extent: Extent::All,
            filters: filters.map(|filter| filter.sql.clone()).collect(),
            values: self.values.iter().map(|value| value.sql.clone()).collect(),
        }
    }
}

struct Linker<'q> {
    query: &'q Query,
    tables: &'q Lineages,
    links: Vec<Link>,
}

/// Returns links through which each driving row reaches all rows that its result depends on.
/// The error says why the statement cannot be traced row by row.
pub(crate) fn links(query: &Query, tables: &Lineages) -> Result<Vec<Link>, Reason> {
    let mut linker = Linker {
        query,
        tables,
        links: Vec::new(),
    };
    let mut pending = Vec::from_iter((0..query.scans.len()).filter(|scan| *scan != query.driver));
    let relates_rows = !pending.is_empty() || !query.groups.is_empty();
    if linker.lineage(query.driver).has_free_rows && relates_rows {
        return Err(
            "it relates rows that an earlier statement has inserted or combined to other rows",
        );
    }
    linker.link_groups()?;

    // Link each lookup to a scan that is linked already, by all equalities between the two. A
    // lookup without a usable equality is linked to the driver.
    while let Some(&first) = pending.first() {
        let usable = pending
            .iter()
            .flat_map(|scan| &query.scans[*scan].equalities);
        let mut usable = Vec::from_iter(
            usable.filter(|pair| !pending.contains(&pair.other.scan) && linker.can_use(pair)),
        );
        let (from, to) = match usable.first() {
            Some(pair) => (pair.other.scan, pair.own.scan),
            None => (query.driver, first),
        };
        usable.retain(|pair| (pair.other.scan, pair.own.scan) == (from, to));
        linker.link_equal(from, to, usable.iter().map(|pair| (&pair.other, &pair.own)));
        for pair in usable {
            linker.link_nulls(pair);
        }
        pending.retain(|scan| *scan != to);
    }
    Ok(linker.links)
}

impl<'q> Linker<'q> {
    fn lineage(&self, scan: usize) -> &'q Lineage {
        &self.tables[&self.query.scans[scan].table.name]
    }

    /// Returns true if both sides of an equality can be evaluated and compared on the source.
    fn can_use(&self, Equality { own, other, nulls }: &Equality) -> bool {
        // Only the driver always has a row. An expression can have a value without one, so for any
        // other scan only a plain column is usable.
        (other.scan == self.query.driver || (other.is_column && *nulls == Nulls::NeverMatch))
            && !self.lineage(other.scan).has_free_rows
            && self.lineage(other.scan).knows(other)
            && self.lineage(own.scan).knows(own)
            && collated(other, own).is_some()
    }

    /// Describes the rows of a scan that a link compares by `values`, with a further `filter`.
    fn end(&self, scan: usize, values: Vec<Term>, filter: Option<Term>) -> LinkEnd<'q> {
        let scan = &self.query.scans[scan];
        // A filter may guard an expression against errors, or may need such a guard itself. Keep
        // the filters for expressions, and drop them if plain columns already select the rows.
        let needs_filters = values.is_empty() || values.iter().any(|value| !value.is_column);
        let mut filters = if needs_filters {
            scan.filters.clone()
        } else {
            Vec::new()
        };
        filters.extend(filter);
        LinkEnd {
            scan,
            filters,
            values,
        }
    }

    /// Makes each row of `from` need the rows of `to` that are equal in all pairs of terms.
    fn link_equal<'t>(
        &mut self,
        from: usize,
        to: usize,
        pairs: impl Iterator<Item = (&'t Term, &'t Term)>,
    ) {
        let (left, right) = pairs
            .filter_map(|(left, right)| collated(left, right))
            .unzip();
        self.link(
            &self.end(from, left, None),
            &self.end(to, right, None),
            &Extent::All,
        );
    }

    /// Adds the links that NOT IN needs for NULL on either side; see [`Nulls::Matter`].
    fn link_nulls(&mut self, Equality { own, other, nulls }: &Equality) {
        let Nulls::Matter { has_where } = *nulls else {
            return;
        };
        let all_searching = self.end(other.scan, Vec::new(), None);
        let all_looked_up = self.end(own.scan, Vec::new(), None);
        // `null_test` is `None` for a term that is never NULL, which needs no such link.
        if let Some(test) = own.null_test() {
            self.link(
                &all_searching,
                &self.end(own.scan, Vec::new(), Some(test)),
                &Extent::All,
            );
        }
        if let Some(test) = other.null_test() {
            // Without a WHERE clause, any one row shows that the subquery is not empty.
            let extent = if has_where {
                Extent::All
            } else {
                Extent::SmallestKey
            };
            self.link(
                &self.end(other.scan, Vec::new(), Some(test)),
                &all_looked_up,
                &extent,
            );
        }
    }

    /// Makes each row need the other rows of its group.
    fn link_groups(&mut self) -> Result<(), Reason> {
        let driver = self.query.driver;
        let groups = &self.query.groups;
        if groups.is_empty() {
            return Ok(());
        }
        let usable = groups
            .iter()
            .filter(|term| self.lineage(driver).knows(term) && collated(term, term).is_some());
        let (mut terms, nullable): (Vec<_>, Vec<_>) =
            usable.partition(|term| term.null_test().is_none());
        if terms.is_empty() {
            // All usable terms may be NULL, which equals nothing but forms one group. Link the rows
            // of that group separately.
            let term = *nullable.first().ok_or(COMBINES_ROWS)?;
            let nulls = self.end(driver, Vec::new(), term.null_test());
            self.link(&nulls, &nulls, &Extent::All);
            terms.push(term);
        }
        self.link_equal(driver, driver, terms.into_iter().map(|term| (term, term)));
        Ok(())
    }

    /// Links each origin of one scan to each origin of another.
    fn link(&mut self, from: &LinkEnd<'_>, to: &LinkEnd<'_>, extent: &Extent) {
        for looked_up in &self.tables[&to.scan.table.name].origins {
            // A change of a looked-up row matters only in the columns that the scan reads. `None`
            // means any column, if one of those is no plain copy of the source's.
            let watched: Option<_> = to
                .scan
                .reads
                .iter()
                .map(|name| looked_up.columns.get(name).cloned())
                .collect();
            // If earlier statements have filtered the rows, any column may decide whether a row is
            // there.
            let (watched, extent) = if looked_up.has_all_rows {
                (watched, extent)
            } else {
                (None, &Extent::All)
            };
            for origin in &self.tables[&from.scan.table.name].origins {
                self.links.push(Link {
                    from: from.selection(origin),
                    to: Selection {
                        extent: extent.clone(),
                        ..to.selection(looked_up)
                    },
                    watched: watched.clone(),
                });
            }
        }
    }
}

/// Gives two terms a collation under which they are equal whenever SQLite finds them equal, in
/// either order. Returns `None` if none is known.
fn collated(left: &Term, right: &Term) -> Option<(Term, Term)> {
    if has_keyword(&left.sql, "collate") || has_keyword(&right.sql, "collate") {
        return None;
    }
    let columns = left.columns.values().chain(right.columns.values());
    let mut special = Vec::from_iter(
        columns
            .map(|column| &column.collation)
            .filter(|collation| **collation != Collation::Binary),
    );
    special.dedup();
    let suffix = match special[..] {
        [] => "",
        [only] if *only == Collation::named("nocase") => " COLLATE NOCASE",
        _ => return None,
    };
    let with_collation = |term: &Term| Term {
        sql: sql!("({}){suffix}", term.sql),
        ..term.clone()
    };
    Some((with_collation(left), with_collation(right)))
}

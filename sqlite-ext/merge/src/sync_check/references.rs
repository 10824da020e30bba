//! Guesses from a column's name which table's ids it holds.

use std::collections::HashMap;

use maniac_sqlite_format::Table;

/// Tables by their lower-case names, and by the possible singulars of those.
pub struct Parents<'s>(HashMap<String, &'s Table>);

impl<'s> Parents<'s> {
    pub fn new(tables: &[&'s Table]) -> Parents<'s> {
        let names = [("ies", "y"), ("es", ""), ("s", ""), ("", "")].into_iter().flat_map(|(plural, singular)| {
            tables.iter().filter_map(move |table| {
                Some((table.name.to_ascii_lowercase().strip_suffix(plural)?.to_owned() + singular, *table))
            })
        });
        Parents(names.collect())
    }

    /// Returns `albums` for `album`, `album_id`, `albumId`, `first_album_id`, `albums.parent_id`
    /// and `album_attributes.entity_id`.
    pub fn guess(&self, table: &str, column: &str) -> Option<&'s Table> {
        let (table, column) = (table.to_ascii_lowercase(), column.to_ascii_lowercase());
        let find = |name: &str| self.0.get(name).copied();
        match column.strip_suffix("id").map(|stem| stem.trim_end_matches('_')) {
            Some("parent") => find("parent").or_else(|| find(&table)),
            Some(stem @ ("entity" | "object" | "owner")) => find(stem).or_else(|| find(table.rsplit_once('_')?.0)),
            // A name such as `discogs_albumid` is that of another system's id.
            Some(stem) if !column.ends_with("_id") => find(stem),
            Some(stem) => find(stem).or_else(|| stem.match_indices('_').find_map(|(at, _)| find(&stem[at + 1..]))),
            None if column == "parent" => find(&column).or_else(|| find(&table)),
            None => find(&column).filter(|parent| !parent.name.eq_ignore_ascii_case(&table)),
        }
    }
}

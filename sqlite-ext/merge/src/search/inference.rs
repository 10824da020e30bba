//! Finds the table that an application has indexed without triggers, from a sample of documents.

use std::collections::HashSet;

use maniac_base::Value;
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::sql_value;
use rusqlite::{Connection, Result};

use super::index::{Link, ROWID};
use super::reader::{prepare_if_valid, shadow_table, values};

/// The number of documents that are read from each end of an index, in each version.
const SAMPLE: usize = 12;

/// A link that some documents support.
pub struct Candidate {
    pub link: Link,
    /// The sampled documents whose words are in the row that the link leads to.
    documents: HashSet<usize>,
    /// The number of those words.
    words: usize,
}

/// The documents that inference examines, each with its database and with its rowid first.
pub struct Sample<'c>(Vec<(&'c Connection, Vec<Value<'static>>)>);

/// Returns the columns that identify a table's rows on their own, and [`ROWID`].
pub fn unique_columns(db: &Connection, table: &str) -> Result<Vec<String>> {
    let mut names = db.prepare(
        "SELECT lower(c.name) FROM pragma_index_list(?1) i, pragma_index_info(i.name) c \
         WHERE i.\"unique\" AND NOT i.partial GROUP BY i.name HAVING count(*) = 1 AND c.name NOTNULL \
         ORDER BY i.origin <> 'pk'",
    )?;
    [Ok(ROWID.to_owned())].into_iter().chain(names.query_map([table], |row| row.get(0))?).collect()
}

fn words(value: &Value<'_>) -> HashSet<String> {
    let words = value.as_str().unwrap_or_default().split(|c: char| !c.is_alphanumeric());
    words.filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
}

/// Counts the words that a row has of the columns that it explains. The application may have
/// joined columns or removed markup, so two thirds of a column's words suffice.
fn shared_words(document: &[Value<'_>], row: &[Value<'_>]) -> usize {
    let known: HashSet<_> = row.iter().flat_map(words).collect();
    let counts = document.iter().map(words).map(|words| (words.intersection(&known).count(), words.len()));
    counts.filter(|(shared, all)| 3 * shared >= 2 * all).map(|(shared, _)| shared).sum()
}

impl<'c> Sample<'c> {
    pub fn read(versions: &[&'c Connection], index: &str) -> Result<Sample<'c>> {
        let (content, mut documents) = (shadow_table(index, "content"), Vec::new());
        let end = |order| format!("SELECT * FROM (SELECT * FROM {content} ORDER BY 1 {order} LIMIT {SAMPLE})");
        for db in versions {
            for document in db.prepare(&format!("{} UNION {}", end("ASC"), end("DESC")))?.query_map([], values)? {
                documents.push((*db, document?));
            }
        }
        documents.retain(|(_, document)| document.iter().any(|value| !words(value).is_empty()));
        Ok(Sample(documents))
    }

    /// Returns the links to the column `key` of a table that at least one document supports.
    pub fn candidates(&self, table: &str, key: &str) -> Result<Vec<Candidate>> {
        let width = self.0.first().map_or(0, |(_, document)| document.len());
        let mut candidates = Vec::from_iter((0..width).map(|field| {
            let (table, key, formulas) = (table.to_owned(), key.to_owned(), vec![None; width - 1]);
            let link = Link { table, key, column: field.checked_sub(1), formulas, ..Link::default() };
            Candidate { link, documents: HashSet::new(), words: 0 }
        }));
        let sql = format!("SELECT * FROM {} t WHERE t.{} = ?", quote_identifier(table), quote_identifier(key));
        for (n, (db, document)) in self.0.iter().enumerate() {
            let Some(mut lookup) = prepare_if_valid(db, &sql)? else { continue };
            for (candidate, value) in candidates.iter_mut().zip(document) {
                for row in lookup.query_map([sql_value(value)], values)? {
                    // A key alone is no evidence, because it may be a mere reference.
                    let rest = Vec::from_iter(document.iter().filter(|other| *other != value).cloned());
                    let words = shared_words(if candidate.link.column.is_some() { &rest } else { document }, &row?);
                    candidate.documents.extend((words > 0).then_some(n));
                    candidate.words += words;
                }
            }
        }
        candidates.retain(|candidate| candidate.words > 0);
        Ok(candidates)
    }

    /// Returns the link that explains most documents, unless another table explains further ones.
    pub fn choose(&self, candidates: &[Candidate], index: &str) -> Result<Option<Link>> {
        // Rowids can agree by chance, so a column takes precedence.
        let rank = |one: &&Candidate| (one.documents.len(), one.link.column.is_some(), one.words);
        let Some(best) = candidates.iter().rev().max_by_key(rank) else { return Ok(None) };
        let is_rival = |one: &Candidate| one.link.table != best.link.table && !one.documents.is_subset(&best.documents);
        if 2 * best.documents.len() <= self.0.len() || candidates.iter().any(is_rival) {
            return Ok(None);
        }
        let mut link = best.link.clone();
        if let Some(column) = link.column
            && self.has_rowids_of_rows(&link, column, index)?
        {
            link.formulas[column] = Some(format!("new.{}", quote_identifier(&link.key)));
            (link.column, link.key) = (None, ROWID.to_owned());
        }
        Ok(Some(link))
    }

    /// Returns true if all documents also have the rowids of their rows, which then must stay so.
    fn has_rowids_of_rows(&self, link: &Link, column: usize, index: &str) -> Result<bool> {
        let [table, key] = [&link.table, &link.key].map(|name| quote_identifier(name));
        let fields = Vec::from_iter((0..link.formulas.len()).map(|n| format!("c{n}"))).join(", ");
        let sql = format!(
            "WITH d(id, {fields}) AS (SELECT * FROM {}) SELECT 1 FROM d \
             WHERE NOT EXISTS (SELECT 1 FROM main.{table} t WHERE t.{ROWID} = d.id AND t.{key} = d.c{column})",
            shadow_table(index, "content")
        );
        for documents in self.0.chunk_by(|one, other| std::ptr::eq(one.0, other.0)) {
            if prepare_if_valid(documents[0].0, &sql)?.map_or(Ok(true), |mut others| others.exists([]))? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

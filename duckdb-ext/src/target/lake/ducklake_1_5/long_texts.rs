//! Keeps a long text from leaving wrong statistics, which queries trust.
//!
//! A file has no least and greatest value of a column where one of these is a text of more than 256 bytes that aren't ASCII, or has
//! a NUL. Then DuckLake 1.5.5 knows none for the table either. The next insert takes unknown for none, as after a rewrite (see
//! `lost_bounds`), and filters miss all older rows. So such a column loses its statistics before anything is inserted.

use crate::error::Result;
use crate::schema::quote_text;
use crate::target::Connection;
use crate::target::lake::applied_version;

/// What was seen of a lake's statistics.
#[derive(Default)]
pub struct UnknownBounds {
    /// Where the catalog's tables are.
    place: Option<String>,
    /// Tells the columns without bounds from those of another time. Most are none of the mirror's texts, and stay.
    seen: Option<String>,
}

impl UnknownBounds {
    /// To be called before a transaction that may insert rows. Says whether some statistics have gone.
    pub fn remove(&mut self, Connection { session, target, .. }: &Connection) -> Result<bool> {
        self.place = self.place.take().or_else(|| applied_version::metadata(session, target));
        let Some(place) = &self.place else { return Ok(false) };
        let unknown = format!("FROM {place}.ducklake_table_column_stats WHERE min_value IS NULL AND max_value IS NULL");
        let seen = session.value(&format!("SELECT sum(hash(table_id * 65536 + column_id))::VARCHAR {unknown}"))?;
        if seen == self.seen {
            return Ok(false);
        }
        let texts = session.query(&format!(
            "SELECT table_id::VARCHAR, column_id::VARCHAR FROM (SELECT table_id, column_id {unknown}) \
             JOIN {place}.ducklake_column AS c USING (table_id, column_id) JOIN {place}.ducklake_table AS t USING (table_id) \
             JOIN {place}.ducklake_schema AS s USING (schema_id) \
             WHERE c.column_type IN ('varchar', 'blob', 'json') AND c.end_snapshot IS NULL AND t.end_snapshot IS NULL \
             AND lower(s.schema_name) = lower({})",
            quote_text(&target.schema)
        ))?;
        let column = |row: &Vec<Option<String>>| {
            Some(format!("table_id = {} AND column_id = {}", row[0].as_ref()?, row[1].as_ref()?))
        };
        for columns in texts.iter().filter_map(column).collect::<Vec<_>>().chunks(100) {
            session.run(&format!("DELETE {unknown} AND ({})", columns.join(" OR ")))?;
        }
        self.seen = seen;
        Ok(!texts.is_empty())
    }
}

//! Looks up a row by primary key, using the key's index if it has one.
//!
//! Pages are read with `tree_page`, whose last two arguments only give the location that an error
//! reports.

use std::cmp::Ordering;

use maniac_base::{PageNo, Value};

use crate::seek::{MAX_DEPTH, partition};
use crate::text::utf8_to_utf16;
use crate::{
    Affinity, Database, Encoding, FormatError, KeyOrder, RecordFields, Schema, Table, TreePage,
    full_payload,
};

impl<'s> Database<'s> {
    /// Returns the page and cell index of the row with the given key, if it exists.
    ///
    /// `key` has one value for each of [`Table::key_columns`], or the rowid if no key is declared.
    /// Values compare as in SQLite. Application-defined collations are not supported.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed. Also fails if the key's index is missing.
    pub fn seek_row(
        &self,
        schema: &Schema,
        table: &Table,
        key: &[Value<'static>],
    ) -> Result<Option<(TreePage<'s>, usize)>, FormatError> {
        // The key is the rowid, so the table's own b-tree is searched.
        if table.key.is_empty() || table.rowid_alias.is_some() {
            let Some(rowid) = key.first() else {
                return Ok(None);
            };
            return match Affinity::Integer.apply(rowid.clone()) {
                Value::Integer(rowid) => self.seek(table.root, rowid),
                _ => Ok(None),
            };
        }

        let header = self.header();
        let key = stored_key(table, key, header.encoding);
        let order = KeyOrder::new(table, header.encoding, header.descends);
        if table.without_rowid {
            return self.seek_entry(table.root, &order, &key);
        }

        // Find the key in its index, and then the row by the rowid with which the entry ends.
        let no_index = || FormatError::Schema {
            table: table.name.to_string(),
            reason: "its key has no index".into(),
        };
        let index = schema.key_index(table).ok_or_else(no_index)?;
        let Some((page, position)) = self.seek_entry(index, &order, &key)? else {
            return Ok(None);
        };
        let cell = page.cell(position)?;
        let payload = full_payload(self, &cell)?;
        let mut fields = RecordFields::default();
        let malformed = |what| FormatError::malformed(cell.page, cell.offset, what);
        fields.parse(&payload).map_err(malformed)?;
        let rowid = fields
            .len()
            .checked_sub(1)
            .and_then(|last| fields.get(last, &payload));
        let rowid = rowid
            .and_then(|(serial, bytes)| serial.integer(bytes))
            .ok_or_else(|| malformed("an entry of an index has no rowid"))?;
        self.seek(table.root, rowid)
    }

    /// Returns the page and cell index of the index entry that starts with `key`.
    fn seek_entry(
        &self,
        root: PageNo,
        order: &KeyOrder,
        key: &[Value<'_>],
    ) -> Result<Option<(TreePage<'s>, usize)>, FormatError> {
        let mut fields = RecordFields::default();
        let mut compare = |page: &TreePage<'_>, position| -> Result<Ordering, FormatError> {
            let cell = page.cell(position)?;
            let payload = full_payload(self, &cell)?;
            let parsed = fields.parse_first(&payload, key.len());
            parsed.map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
            Ok(order.compare_key(key, (&payload, &fields)))
        };
        let mut page = self.tree_page(root, PageNo(1), 0)?;
        for _ in 0..MAX_DEPTH {
            if page.kind().is_table() {
                return Err(FormatError::malformed(
                    page.no(),
                    0,
                    "not a page of an index's b-tree",
                ));
            }
            // Find the first entry that is not below the key.
            let position = partition(page.cell_count(), |i| {
                Ok(compare(&page, i)? == Ordering::Greater)
            })?;
            // An index has entries on its interior pages too.
            if position < page.cell_count() && compare(&page, position)? == Ordering::Equal {
                return Ok(Some((page, position)));
            }
            if page.kind().is_leaf() {
                return Ok(None);
            }
            page = self.tree_page(page.child(position)?, page.no(), 0)?;
        }
        Err(FormatError::malformed(
            root,
            0,
            "the b-tree contains a cycle",
        ))
    }
}

/// Converts the values of a table's key columns to the form that its index stores: one value for
/// each part of the key, with the column's affinity and in the database's encoding.
fn stored_key(table: &Table, key: &[Value<'static>], encoding: Encoding) -> Vec<Value<'static>> {
    let key_columns = table.key_columns();
    let stored = |column: usize| {
        let given = key_columns
            .iter()
            .position(|key_column| *key_column == column)
            .and_then(|position| key.get(position));
        // A comparison does not round an integer to a REAL, so use NUMERIC for such a column.
        let affinity = match table.columns[column].affinity {
            Affinity::Real => Affinity::Numeric,
            affinity => affinity,
        };
        match affinity.apply(given.cloned().unwrap_or_default()) {
            Value::Text(text) if encoding != Encoding::Utf8 => {
                Value::Text(utf8_to_utf16(&text, encoding).into())
            }
            value => value,
        }
    };
    table.key.iter().map(|part| stored(part.column)).collect()
}

//! `maniac_events`: one row per change event.

use maniac_history::relations::{self, EventsOf, Relation, Rows};
use rusqlite::types::Value;

use super::table_function::{TableFunction, point_argument, text_argument};
use crate::errors::VfsResult;
use crate::session::Session;

pub struct Events;

impl TableFunction for Events {
    const RELATION: Relation = relations::EVENTS;
    const ARGUMENTS: &'static [(&'static str, &'static str)] = &[
        ("from_version", ""),
        ("to_version", ""),
        ("branch", "TEXT"),
        ("name", "TEXT"),
        ("tables", "TEXT"),
        ("snapshot", "TEXT"),
    ];

    fn rows(Session { database, .. }: &mut Session, arguments: &[Option<Value>]) -> VfsResult<Rows> {
        let branch = database.branch_named(text_argument(&arguments[2], "branch")?.as_deref())?;
        let of = EventsOf {
            from: point_argument(&arguments[0], "from_version")?,
            to: point_argument(&arguments[1], "to_version")?,
            name: text_argument(&arguments[3], "name")?,
            tables: text_argument(&arguments[4], "tables")?,
            snapshot: text_argument(&arguments[5], "snapshot")?,
        };
        Ok(relations::events(database.stream(branch), of)?)
    }
}

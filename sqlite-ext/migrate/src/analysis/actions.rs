//! Finds the writes that a statement causes through triggers and the actions of foreign keys.
//!
//! An online migration runs its script again on the changed rows alone. That is right only if these
//! writes stay within a row, or follow a foreign key. A `Query` describes a statement, and has a
//! `Scan` for each table that it writes or looks up. A `Reason` says why a statement cannot be
//! traced in this way.

use std::collections::BTreeSet;

use maniac_sql::{Name, sql};
use maniac_sqlite_format::{Affinity, has_keyword};
use maniac_sqlite_host::syntax::ast::{self, Expr, Id, Operator, Stmt, TriggerCmd, TriggerEvent};
use maniac_sqlite_host::syntax::{Bump, name_of, parse_statement};
use maniac_sqlite_host::{Connection, ForeignKey, ReferentialAction};

use super::catalog::{Definition, OBJECTS, Reason, calls_random};
use super::query::{Equality, Nulls, Presence, Query, Scan, Term};

pub(crate) const FIRES_TRIGGER: Reason =
    "it fires a trigger that does more than update the same row";
const UNKNOWN_KEY: Reason = "it runs the action of a foreign key whose columns cannot be compared";

#[derive(Clone, PartialEq)]
pub(crate) enum Event {
    Insert,
    /// An update of these columns.
    Update(BTreeSet<Name>),
    Delete,
    /// The deletion by DROP TABLE, which fires no trigger of the table.
    Drop,
}

/// A foreign key with CASCADE, SET NULL or SET DEFAULT.
pub(crate) struct Referrer {
    pub child: Name,
    cascades: bool,
    /// The referring column, and the referenced one if it exists.
    columns: Vec<(Name, Option<Name>)>,
}

impl Referrer {
    /// Returns the keys that have an action for an event in `parent`.
    pub(crate) fn all(
        db: &Connection,
        parent: &str,
        event: &Event,
    ) -> rusqlite::Result<Vec<Referrer>> {
        if *event == Event::Insert {
            return Ok(Vec::new());
        }
        let mut keys = Vec::new();
        for key in ForeignKey::all(db, "temp")?
            .into_iter()
            .chain(ForeignKey::all(db, "main")?)
        {
            let action = if matches!(event, Event::Update(_)) {
                key.on_update
            } else {
                key.on_delete
            };
            // `Restrict` also stands for NO ACTION. Neither writes anything.
            if key.parent == parent && action != ReferentialAction::Restrict {
                let cascades = action == ReferentialAction::Cascade;
                keys.push(Referrer {
                    child: key.child,
                    cascades,
                    columns: key.columns,
                });
            }
        }
        // The actions of a dropped table on its own rows have no effect.
        keys.retain(|key| *event != Event::Drop || key.child != parent);
        keys.sort_by(|one, other| one.child.cmp(&other.child));
        Ok(keys)
    }

    /// Describes the action as a statement on the child that looks up the parent.
    /// Returns `None` if the key's columns are missing, or cannot be compared by a plain equality.
    fn query(&self, db: &Connection, parent: &Definition) -> Option<Query> {
        // The alias is arbitrary.
        let mut child = Scan::new(
            Definition::read(db, &self.child)?,
            "t".into(),
            Presence::Required,
        );
        let mut lookup = Scan::new(parent.clone(), "t".into(), Presence::Required);
        for (from, to) in &self.columns {
            let from = child.table.column(from)?;
            let to = parent.column(to.as_ref()?)?;
            if to.is_generated || (to.affinity == Affinity::Blob && from.affinity == Affinity::Text)
            {
                return None;
            }
            child.reads.insert(from.name.clone());
            lookup.reads.insert(to.name.clone());
            // Scan 0 is the child, and scan 1 the parent.
            lookup.equalities.push(Equality {
                own: Term::of(1, to),
                other: Term::of(0, from),
                nulls: Nulls::NeverMatch,
            });
        }
        Some(Query {
            scans: vec![child, lookup],
            ..Query::default()
        })
    }
}

/// All writes of a statement, beginning with its own.
pub(crate) struct Writes {
    pub events: Vec<(Definition, Event)>,
    /// The foreign key actions among them.
    pub cascades: Vec<Query>,
}

impl Writes {
    /// Follows an event in `table` through all triggers and, if they are enforced, foreign keys.
    pub(crate) fn of(
        db: &Connection,
        table: Definition,
        event: Event,
        has_foreign_keys: bool,
    ) -> Result<Writes, Reason> {
        let mut writes = Writes {
            events: Vec::new(),
            cascades: Vec::new(),
        };
        let mut pending = vec![(table, event)];
        while let Some((table, event)) = pending.pop() {
            // Skipping repeated events ends the cycles of triggers and of foreign keys.
            let is_known = writes.events.iter().any(|(other_table, other_event)| {
                other_table.name == table.name && *other_event == event
            });
            if is_known {
                continue;
            }

            for sql in triggers(db, &table.name).map_err(|_| FIRES_TRIGGER)? {
                let columns = updated_columns(&sql, &table, &event).ok_or(FIRES_TRIGGER)?;
                if !columns.is_empty() {
                    pending.push((table.clone(), Event::Update(columns)));
                }
            }

            let keys = if has_foreign_keys {
                Referrer::all(db, &table.name, &event).map_err(|_| UNKNOWN_KEY)?
            } else {
                Vec::new()
            };
            for key in keys {
                let query = key.query(db, &table).ok_or(UNKNOWN_KEY)?;
                let child = &query.scans[0];
                let parent = &query.scans[1];
                let caused = match &event {
                    // An update that changes no referenced column runs no action.
                    Event::Update(columns) if columns.is_disjoint(&parent.reads) => continue,
                    Event::Delete | Event::Drop if key.cascades => Event::Delete,
                    // Any other action sets the referring columns.
                    _ => Event::Update(child.reads.clone()),
                };
                pending.push((child.table.clone(), caused));
                writes.cascades.push(query);
            }
            writes.events.push((table, event));
        }
        Ok(writes)
    }
}

fn triggers(db: &Connection, table: &Name) -> rusqlite::Result<Vec<String>> {
    let query = sql!("SELECT sql FROM {OBJECTS} WHERE type = 'trigger' AND lower(tbl_name) = ?");
    db.prepare(&query)?
        .query_map([table.folded()], |row| row.get(0))?
        .collect()
}

/// Returns the columns that a trigger sets in the row of an event, or `None` if it may do more. The
/// usual case keeps a time of modification, so the new values may not come from any column.
fn updated_columns(sql: &str, table: &Definition, event: &Event) -> Option<BTreeSet<Name>> {
    let arena = Bump::new();
    let mut updated = BTreeSet::new();
    let Stmt::CreateTrigger {
        event: on,
        commands,
        ..
    } = parse_statement(&arena, sql).ok()??
    else {
        return None;
    };

    // Find out whether the event fires the trigger. Only triggers on updates are supported.
    let column = |name: &ast::Name<'_>| Some(table.column(&name_of(name.0))?.name.clone());
    let assigned = match (&on, event) {
        (TriggerEvent::UpdateOf(names), Event::Update(columns))
            if names
                .iter()
                .filter_map(column)
                .any(|name| columns.contains(&name)) =>
        {
            columns
        }
        (TriggerEvent::Update, Event::Update(columns)) => columns,
        (TriggerEvent::Insert, Event::Insert) | (TriggerEvent::Delete, Event::Delete) => {
            return None;
        }
        // The event does not fire this trigger, so it sets nothing.
        _ => return Some(updated),
    };
    // With one of these, the trigger may read other rows or stop the statement.
    if calls_random(sql)
        || ["select", "in", "raise"]
            .iter()
            .any(|word| has_keyword(sql, word))
    {
        return None;
    }

    // Each command must have the form `UPDATE table SET ... WHERE key = NEW.key`, or use `OLD`.
    for command in commands {
        let TriggerCmd::Update {
            or_conflict: None,
            tbl_name,
            sets,
            from: None,
            where_clause: Some(filter),
        } = command
        else {
            return None;
        };
        let Expr::Binary(Expr::Id(Id(key)), Operator::Equals, Expr::Qualified(row, row_column)) =
            filter
        else {
            return None;
        };
        let key = column(&ast::Name(key))?;
        if column(row_column).as_ref() != Some(&key) {
            return None;
        }
        let is_key = table.rowid.as_ref().is_some_and(|rowid| rowid.name == key)
            || table.primary_key == [key.clone()];
        let reads_row = |value: &Expr<'_>| {
            let text = value.to_string();
            let tokens = maniac_sqlite_format::tokens(&text).unwrap_or_default();
            tokens
                .iter()
                .any(|token| table.column(&name_of(token.text)).is_some())
        };
        updated.extend(
            sets.iter()
                .flat_map(|set| set.col_names.iter())
                .filter_map(column),
        );
        let row = name_of(row.0);
        let is_same_row = name_of(tbl_name.name.0) == table.name && (row == "old" || row == "new");
        let keeps_key = !assigned.contains(&key) && !updated.contains(&key);
        if !(is_same_row && is_key && keeps_key) || sets.iter().any(|set| reads_row(&set.expr)) {
            return None;
        }
    }
    Some(updated)
}

/// Returns true if a trigger of the table mentions one of these columns, or the triggers cannot be
/// read.
pub(crate) fn triggers_mention(db: &Connection, table: &Name, columns: &BTreeSet<Name>) -> bool {
    if columns.is_empty() {
        return false;
    }
    let Ok(triggers) = triggers(db, table) else {
        return true;
    };
    triggers.iter().any(|sql| {
        let tokens = maniac_sqlite_format::tokens(sql).unwrap_or_default();
        tokens
            .iter()
            .any(|token| columns.contains(&name_of(token.text)))
    })
}

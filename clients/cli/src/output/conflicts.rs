//! Prints the rows of `maniac_conflicts` for a person.
//!
//! ```text
//! ticket.updated_at changed again by version 3
//!   ticket id=2  updated_at: ours "2026-05-03", theirs "2026-05-01"
//! ```

use serde_json::Value;

use super::diff_view::abbreviate;
use super::terminal::{Span, Style, Terminal};
use crate::args::JsonObject;
use crate::context::{Context, Session};
use crate::failure::{Failure, FailureKind, Result};

/// A refusal prints this many conflicts. Resolved ones are all printed, because they lose values.
pub(crate) const MAX_LISTED: usize = 12;
const VALUE_WIDTH: usize = 40;

/// Says whether conflicts have refused a merge, or were resolved by it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ConflictState {
    Unresolved,
    Resolved,
}

/// The conflicts of a connection's last merge.
pub(crate) struct Conflicts(pub Vec<JsonObject>);

impl Conflicts {
    pub(crate) fn read(session: &Session) -> Result<Conflicts> {
        session
            .records("SELECT * FROM maniac_conflicts", [])
            .map(Conflicts)
    }

    /// Returns the advised rules with their targets.
    pub(crate) fn rules(&self) -> impl Iterator<Item = (String, String)> {
        // The column `rules` is a JSON array of texts of the form `TARGET=RULE`.
        let lists = self.0.iter().filter_map(|conflict| {
            serde_json::from_str::<Vec<String>>(conflict["rules"].as_str()?).ok()
        });
        lists.flatten().filter_map(|assignment| {
            let (target, rule) = assignment.split_once('=')?;
            Some((target.into(), rule.into()))
        })
    }

    /// Returns the advice to migrate a branch first, if a conflict comes from different schemas.
    pub(crate) fn remedy(&self) -> Option<&str> {
        self.0
            .iter()
            .find_map(|conflict| conflict["remedy"].as_str())
    }

    /// Returns true if all conflicts concern the whole database, as a repeated undo does. The
    /// reason then names the only way out.
    pub(crate) fn concern_database(&self) -> bool {
        let is_database =
            |conflict: &JsonObject| conflict["key"] == r#"{"type":"database","name":"main"}"#;
        self.0.iter().all(is_database)
    }

    /// Returns true if both sides have updated a value, so that a rule for its column could decide.
    pub(crate) fn has_two_values(&self) -> bool {
        self.0.iter().any(|conflict| {
            conflict["kind"] == "both changed"
                && conflict["op"] == "UPDATE"
                && !conflict["current"].is_null()
        })
    }

    /// Returns the number of conflicts that have this resolution.
    pub(crate) fn count(&self, resolution: &str) -> usize {
        self.0
            .iter()
            .filter(|conflict| conflict["resolution"] == resolution)
            .count()
    }

    pub(crate) fn print(&self, heading: Option<&str>, state: ConflictState) -> Result {
        let max = match state {
            ConflictState::Resolved => usize::MAX,
            ConflictState::Unresolved => MAX_LISTED,
        };
        let mut terminal = Terminal::new();
        if let Some(heading) = heading
            && !self.0.is_empty()
        {
            // A line without spans is blank.
            terminal.line(0, [])?;
            terminal.paragraph(0, Style::Plain, heading)?;
        }

        // Adjacent conflicts with the same reason share one heading.
        let mut last_reason = None;
        for conflict in self.0.iter().take(max) {
            let reason = conflict["reason"].as_str().or(conflict["kind"].as_str());
            if reason != last_reason {
                terminal.paragraph(0, Style::Bold, reason.unwrap_or_default())?;
                last_reason = reason;
            }
            // The reason of a schema conflict names its object, so that needs no further line.
            if conflict["table_name"] != "sqlite_schema" {
                terminal.line(4, describe(conflict, state))?;
            }
        }
        if self.0.len() > max {
            terminal.paragraph(
                0,
                Style::Bold,
                &format!("... and {} more; --json lists all", self.0.len() - max),
            )?;
        }
        terminal.flush()
    }
}

/// Returns the table, the key and the columns that differ.
fn describe(conflict: &JsonObject, state: ConflictState) -> Vec<Span> {
    let parse = |column: &str| serde_json::from_str::<JsonObject>(conflict[column].as_str()?).ok();
    let key = parse("key").unwrap_or_default();
    let ours = parse("current");
    let theirs = parse("new");
    // The excerpt of a long value starts at byte 0.
    let show = |value: &Value| abbreviate(value, 0, VALUE_WIDTH);

    let mut spans = vec![format!(
        "  {}",
        conflict["table_name"].as_str().unwrap_or_default()
    )];
    spans.extend(
        key.iter()
            .map(|(name, value)| format!(" {name}={}", show(value))),
    );

    if let (Some(ours), Some(theirs)) = (&ours, &theirs) {
        // Print the columns that differ. If none does, print all of them except the key.
        let mut shared = Vec::from_iter(
            ours.iter()
                .filter_map(|(name, here)| Some((name, here, theirs.get(name)?))),
        );
        let differs = shared.iter().any(|(_, here, there)| here != there);
        shared
            .retain(|(name, here, there)| here != there || (!differs && !key.contains_key(*name)));
        for (name, here, there) in shared {
            spans.extend([
                format!("  {name}: ours {},", show(here)),
                format!(" theirs {}", show(there)),
            ]);
        }
    } else if let Some(row) = ours.as_ref().or(theirs.as_ref()) {
        // Only one side has the row.
        let side = if ours.is_some() {
            "  ours:"
        } else {
            "  theirs:"
        };
        spans.push(side.into());
        spans.extend(
            row.iter()
                .filter(|(name, _)| !key.contains_key(*name))
                .map(|(name, value)| format!(" {name}={}", show(value))),
        );
    }

    if state == ConflictState::Resolved {
        let outcome = if conflict["resolution"] == "omitted" {
            "  (theirs omitted)"
        } else {
            "  (ours replaced)"
        };
        spans.push(outcome.into());
    }
    spans.into_iter().map(|text| (Style::Plain, text)).collect()
}

/// Prints the conflicts that have caused a failure, if any, and fails.
pub(crate) fn list_conflicts<T>(
    context: &Context,
    session: &Session,
    failure: Failure,
    advice: &str,
) -> Result<T> {
    let conflicts = Conflicts::read(session)?;
    // Without a conflict that has refused the command, the failure has another cause.
    if !conflicts
        .0
        .iter()
        .any(|conflict| conflict["resolution"] == "aborted")
    {
        return Err(failure);
    }
    if context.output.json {
        session.print(
            context.output,
            "SELECT table_name, kind, key, old, new, current, reason, rules, remedy FROM maniac_conflicts",
            [],
        )?;
    } else {
        conflicts.print(None, ConflictState::Unresolved)?;
    }
    Err(Failure::new(FailureKind::Conflict, advice))
}

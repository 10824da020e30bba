//! Prints the rows of `maniac_conflicts` for a person.
//!
//! ```text
//! ticket.updated_at changed again by version 3
//!   ticket id=2  updated_at: ours "2026-05-03", theirs "2026-05-01"
//! ```

use serde::Deserialize;
use serde_json::Value;

use super::diff_view::abbreviate;
use super::terminal::{Span, Style, Terminal};
use crate::args::JsonObject;
use crate::context::{Context, Session};
use crate::failure::{Failure, FailureKind, Result};
use crate::results::{Verbatim, json_text};

/// A refusal prints this many conflicts. Resolved ones are all printed, because they lose values.
pub(crate) const MAX_LISTED: usize = 12;
const VALUE_WIDTH: usize = 40;

/// Says whether conflicts have refused a merge, or were resolved by it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ConflictState {
    Unresolved,
    Resolved,
}

/// What has become of a conflict.
#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Resolution {
    /// It has refused the command.
    Aborted,
    /// Our value has lost.
    Replaced,
    /// Their value has lost.
    Omitted,
}

/// A row of `maniac_conflicts`. The key and the values of a row are JSON objects, as text.
#[derive(Deserialize)]
pub(crate) struct Conflict {
    table_name: String,
    op: Option<String>,
    kind: String,
    key: String,
    #[serde(rename = "current")]
    ours: Option<String>,
    #[serde(rename = "new")]
    theirs: Option<String>,
    resolution: Resolution,
    reason: Option<String>,
    /// The advised rules, each of the form `TARGET=RULE`.
    #[serde(deserialize_with = "json_text")]
    rules: Vec<String>,
    remedy: Option<String>,
}

/// The conflicts of a connection's last merge.
pub(crate) struct Conflicts(pub Vec<Verbatim<Conflict>>);

impl Conflicts {
    pub(crate) fn read(session: &Session) -> Result<Conflicts> {
        session
            .rows("SELECT * FROM maniac_conflicts", [])
            .map(Conflicts)
    }

    /// Returns the advised rules with their targets.
    pub(crate) fn rules(&self) -> impl Iterator<Item = (String, String)> {
        let assignments = self.0.iter().flat_map(|conflict| &conflict.rules);
        assignments.filter_map(|assignment| {
            let (target, rule) = assignment.split_once('=')?;
            Some((target.into(), rule.into()))
        })
    }

    /// Returns the advice to migrate a branch first, if a conflict comes from different schemas.
    pub(crate) fn remedy(&self) -> Option<&str> {
        self.0
            .iter()
            .find_map(|conflict| conflict.remedy.as_deref())
    }

    /// Returns true if all conflicts concern the whole database, as a repeated undo does. The
    /// reason then names the only way out.
    pub(crate) fn concern_database(&self) -> bool {
        const DATABASE_KEY: &str = r#"{"type":"database","name":"main"}"#;
        self.0.iter().all(|conflict| conflict.key == DATABASE_KEY)
    }

    /// Returns true if both sides have updated a value, so that a rule for its column could decide.
    pub(crate) fn has_two_values(&self) -> bool {
        self.0.iter().any(|conflict| {
            conflict.kind == "both changed"
                && conflict.op.as_deref() == Some("UPDATE")
                && conflict.ours.is_some()
        })
    }

    /// Returns the number of conflicts that have this resolution.
    pub(crate) fn count(&self, resolution: Resolution) -> usize {
        self.0
            .iter()
            .filter(|conflict| conflict.resolution == resolution)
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
            let reason = conflict.reason.as_ref().unwrap_or(&conflict.kind);
            if Some(reason) != last_reason {
                terminal.paragraph(0, Style::Bold, reason)?;
                last_reason = Some(reason);
            }
            // The reason of a schema conflict names its object, so that needs no further line.
            if conflict.table_name != "sqlite_schema" {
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
fn describe(conflict: &Conflict, state: ConflictState) -> Vec<Span> {
    let parse = |json: &str| serde_json::from_str::<JsonObject>(json).ok();
    let key = parse(&conflict.key).unwrap_or_default();
    let ours = conflict.ours.as_deref().and_then(parse);
    let theirs = conflict.theirs.as_deref().and_then(parse);
    // The excerpt of a long value starts at byte 0.
    let show = |value: &Value| abbreviate(value, 0, VALUE_WIDTH);

    let mut spans = vec![format!("  {}", conflict.table_name)];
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
        let outcome = if conflict.resolution == Resolution::Omitted {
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
    if conflicts.count(Resolution::Aborted) == 0 {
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

//! Describes the conflicts that `maniac_conflicts` lists.

use std::collections::BTreeMap;

use maniac_base::Value;
use maniac_changeset::Op;
use maniac_history::{JsonObject, TableRow};
use maniac_sql::Name;

use crate::three_way::Side;

/// The `on_conflict` policy, which chooses the side that wins conflicts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// Roll back all changes.
    #[default]
    Abort,
    /// The incoming changes win.
    Theirs,
    /// The existing rows win.
    Ours,
}

impl Policy {
    /// Returns the side that loses a conflict.
    pub(crate) fn loser(self) -> Option<Side> {
        match self {
            Policy::Abort => None,
            Policy::Theirs => Some(Side::Ours),
            Policy::Ours => Some(Side::Theirs),
        }
    }

    /// Returns the equivalent policy after the two sides have been exchanged.
    pub(crate) fn reversed(self) -> Policy {
        match self {
            Policy::Abort => Policy::Abort,
            Policy::Theirs => Policy::Ours,
            Policy::Ours => Policy::Theirs,
        }
    }

    /// Returns the outcome of a conflict that the policy can resolve.
    pub(crate) fn resolution(self) -> Resolution {
        match self {
            Policy::Abort => Resolution::Aborted,
            Policy::Theirs => Resolution::Replaced,
            Policy::Ours => Resolution::Omitted,
        }
    }
}

/// The cause of a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The row to update or delete holds other values than the change expects.
    Data,
    /// The row to update or delete does not exist.
    NotFound,
    /// A row with the inserted key already exists.
    Conflict,
    /// The row violates a constraint.
    Constraint,
    /// The row would lose its parent row.
    ForeignKey,
    /// Both branches changed the row since they diverged.
    Both,
    /// Both branches changed the same table, index, view or trigger.
    Schema,
    /// The merged schema would be invalid under every policy.
    Broken,
    /// A virtual table whose content can't be merged.
    VirtualTable,
    /// A value that a trigger counts may be wrong.
    Counter,
}

impl Kind {
    /// Returns the name that `maniac_conflicts` shows.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Data => "data",
            Kind::NotFound => "not found",
            Kind::Conflict => "exists",
            Kind::Constraint => "constraint",
            Kind::ForeignKey => "foreign key",
            Kind::Both => "both changed",
            Kind::Schema | Kind::Broken => "schema",
            Kind::VirtualTable => "virtual table",
            Kind::Counter => "counter",
        }
    }
}

/// A change that cannot be applied as it is.
#[derive(Clone, Debug)]
pub struct Conflict {
    /// The name of the table.
    pub table: String,
    /// The operation, if the conflict is about one change.
    pub op: Option<Op>,
    /// The cause.
    pub kind: Kind,
    /// The row's key as JSON. The next three fields are JSON too, or an object's definitions.
    pub key: String,
    /// The values that the change expects.
    pub old: Option<String>,
    /// The values that the change writes.
    pub new: Option<String>,
    /// The existing row.
    pub current: Option<String>,
    /// The outcome.
    pub resolution: Resolution,
    /// An explanation, if the kind is not enough.
    pub reason: Option<String>,
    /// Merge rules that would resolve the conflict, each as `target=rule`. They are only advice.
    pub rules: Vec<String>,
    /// The branch to migrate first, and how, if the conflict comes from different schemas.
    pub remedy: Option<String>,
    /// The side whose schema change the policy leaves out.
    pub(crate) omits_change_of: Option<Side>,
    /// True if the sides agree on the row, and only may have made its change twice.
    pub(crate) is_equal_change: bool,
}

impl Conflict {
    /// Returns an unresolved conflict without values.
    pub fn new(kind: Kind, table: &str, key: String, reason: Option<String>) -> Conflict {
        let table = table.to_owned();
        let resolution = Resolution::Aborted;
        Conflict {
            table,
            op: None,
            kind,
            key,
            old: None,
            new: None,
            current: None,
            resolution,
            reason,
            rules: Vec::new(),
            is_equal_change: false,
            remedy: None,
            omits_change_of: None,
        }
    }

    /// Returns a conflict about a schema object, which `policy` decides.
    pub(crate) fn of_object(kind: &str, name: &str, reason: &str, policy: Policy) -> Conflict {
        Conflict {
            kind: Kind::Schema,
            resolution: policy.resolution(),
            ..Conflict::broken(kind, name, reason)
        }
    }

    /// Returns a conflict about a schema object that no policy resolves.
    pub(crate) fn broken(kind: &str, name: &str, reason: &str) -> Conflict {
        let reason = format!("{kind} \"{name}\": {reason}");
        Conflict::new(
            Kind::Broken,
            "sqlite_schema",
            object_key(kind, name),
            Some(reason),
        )
    }

    /// Returns a conflict about an undo as a whole, which no policy resolves.
    pub(crate) fn of_undo(reason: String) -> Conflict {
        Conflict::new(
            Kind::Both,
            "sqlite_schema",
            object_key("database", "main"),
            Some(reason),
        )
    }

    /// Returns a conflict about a virtual table that no policy resolves.
    pub(crate) fn of_virtual_table(table: &str, reason: &str) -> Conflict {
        Conflict {
            kind: Kind::VirtualTable,
            table: table.to_owned(),
            ..Conflict::broken("table", table, reason)
        }
    }

    /// Rewords the reason for an undo, which has no branches.
    pub(crate) fn name_sides_of_undo(&mut self) {
        const PHRASES: [(&str, &str); 5] = [
            ("on this branch", "by a later version"),
            ("on the other", "by the undo"),
            ("on both branches", "by the undo and by a later version"),
            ("both branches", "the undo and a later version"),
            (" on one branch", ""),
        ];
        if let Some(reason) = &mut self.reason {
            for (old, new) in PHRASES {
                *reason = reason.replace(old, new);
            }
        }
    }

    /// Returns the row's id, if its key is one integer.
    pub(crate) fn id(&self) -> Option<i64> {
        let key: BTreeMap<String, i64> = serde_json::from_str(&self.key).ok()?;
        let [id] = Vec::from_iter(key.into_values())[..] else {
            return None;
        };
        Some(id)
    }

    /// Returns the columns that the change writes, if both sides have updated the row.
    pub(crate) fn columns_of_two_updates(&self) -> Option<Vec<Name>> {
        if self.kind != Kind::Both || self.op != Some(Op::Update) || self.current.is_none() {
            return None;
        }
        let values: serde_json::Map<_, _> = serde_json::from_str(self.new.as_ref()?).ok()?;
        Some(values.keys().map(Name::from).collect())
    }

    pub(crate) fn is_unresolved(&self) -> bool {
        self.resolution == Resolution::Aborted
    }

    /// Returns true if a deletion has lost against a row that refers to the deleted one.
    pub(crate) fn restores_parent(&self) -> bool {
        // The losing side's row is `current` if the incoming change has won, and otherwise `new`. A
        // deletion has no row.
        let lost = if self.resolution == Resolution::Replaced {
            &self.current
        } else {
            &self.new
        };
        self.kind == Kind::ForeignKey && !self.is_unresolved() && lost.is_none()
    }

    /// Returns true if a policy has kept a row that one side has deleted.
    pub(crate) fn overrules_deletion(&self) -> bool {
        let is_kept = match self.resolution {
            Resolution::Omitted => self.op == Some(Op::Delete),
            Resolution::Replaced => self.op == Some(Op::Update) && self.current.is_none(),
            Resolution::Aborted => false,
        };
        (self.kind == Kind::Both && is_kept) || self.restores_parent()
    }

    /// Returns an unresolved conflict about a change. `current` is the existing row as JSON.
    pub(crate) fn of_change(kind: Kind, change: TableRow, current: Option<String>) -> Conflict {
        let TableRow {
            table,
            op,
            key,
            old,
            new,
            ..
        } = change;
        Conflict {
            op: Some(op),
            old,
            new,
            current,
            ..Conflict::new(kind, &table, key, None)
        }
    }

    /// Adds a merge rule that would resolve the conflict.
    pub(crate) fn advising(mut self, target: &str, rule: &impl std::fmt::Display) -> Conflict {
        self.rules.push(format!("{target}={rule}"));
        self
    }
}

/// The outcome of a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// All changes were rolled back.
    Aborted,
    /// The incoming change was applied.
    Replaced,
    /// The incoming change was left out.
    Omitted,
}

impl Resolution {
    /// Returns the name that `maniac_conflicts` shows.
    pub fn name(self) -> &'static str {
        match self {
            Resolution::Aborted => "aborted",
            Resolution::Replaced => "replaced",
            Resolution::Omitted => "omitted",
        }
    }
}

/// Returns the JSON key of a conflict about a schema object.
pub(crate) fn object_key(kind: &str, name: &str) -> String {
    let mut key = JsonObject::default();
    key.add("type", &Value::text(kind));
    key.add("name", &Value::text(name));
    key.finish()
}

/// The name of the table in which a pull records the conflicts that it has resolved.
pub(crate) const RESOLVED_CONFLICTS_TABLE: &str = "maniac_resolved_conflicts";

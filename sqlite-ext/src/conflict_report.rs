//! Describes the conflicts that `maniac_conflicts` lists.

use maniac_base::Value;
use maniac_changeset::Op;
use maniac_history::JsonObject;

/// The `on_conflict` policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Roll back all changes.
    Abort,
    /// The incoming changes win.
    Replace,
    /// The existing rows win.
    Omit,
}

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
}

impl Kind {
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
        }
    }
}

#[derive(Clone, Debug)]
pub struct Conflict {
    pub table: String,
    pub op: Option<Op>,
    pub kind: Kind,
    /// The row's key as JSON. The next three fields are JSON too.
    pub key: String,
    /// The values that the change expects.
    pub old: Option<String>,
    pub new: Option<String>,
    /// The existing row.
    pub current: Option<String>,
    pub resolution: Resolution,
    /// An explanation, if the kind is not enough.
    pub reason: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    Aborted,
    Replaced,
    Omitted,
}

impl Resolution {
    pub fn name(self) -> &'static str {
        match self {
            Resolution::Aborted => "aborted",
            Resolution::Replaced => "replaced",
            Resolution::Omitted => "omitted",
        }
    }
}

/// Returns the JSON key of a conflict about a schema object.
pub fn object_key(kind: &str, name: &str) -> String {
    let mut key = JsonObject::default();
    key.add("type", &Value::text(kind));
    key.add("name", &Value::text(name));
    key.finish()
}

//! What identifies a schema version: the schema, `user_version` and the applied migrations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maniac_base::Value;
use maniac_history::each_row;
use maniac_history::settings::Settings;
use maniac_sqlite_format::{Schema, SchemaRow, TableKind, same_statement};
use maniac_store::Snapshot;

use crate::bookkeeping::{is_bookkeeping, migration_column};
use crate::error::Result;
use crate::rules::Rules;
use crate::schema_cache::schema_of;

/// What the application records about its schema version: `user_version`, and the rows in the
/// tables of migration tools, such as `django_migrations`.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Stamp {
    user_version: i32,
    pub migrations: BTreeSet<String>,
    /// True if a tool has begun a migration, and has not recorded its success.
    pub is_unfinished: bool,
}

impl Stamp {
    /// Reads `user_version`, and the migrations that the tables of known tools list.
    pub(crate) fn read(snapshot: &Snapshot, schema: &Schema) -> Result<Stamp> {
        let user_version = Settings::read(snapshot)?
            .header
            .get("user_version")
            .copied()
            .unwrap_or_default();
        let mut stamp = Stamp {
            user_version,
            ..Stamp::default()
        };
        for table in &schema.tables {
            // Only a migration tool's table has a column that names migrations.
            let Some(column) = migration_column(table) else {
                continue;
            };
            let field = |name: &str| {
                table
                    .changeset_columns()
                    .position(|(_, column)| column.name == name)
            };
            each_row(snapshot, table, &mut |_, values| {
                stamp.add(column, &|name| values.get(field(name)?).cloned())
            })?;
        }
        Ok(stamp)
    }

    /// Adds a row of a tool's table. `column` names the migration, and `get` returns the value of
    /// any column that the table has.
    fn add<'v>(&mut self, column: &str, get: &dyn Fn(&str) -> Option<Value<'v>>) {
        let text = |value: Value<'_>| match value {
            Value::Integer(number) => number.to_string(),
            Value::Real(number) => number.to_string(),
            value => value.as_str().unwrap_or_default().to_owned(),
        };
        // Django and sqlite-utils name a migration only within its app or its set.
        let name = ["app", "migration_set", column]
            .into_iter()
            .filter_map(get)
            .map(text)
            .collect::<Vec<_>>()
            .join(".");

        // The tools mark failed and reverted migrations in different columns.
        let is = |column, number| get(column) == Some(Value::Integer(number));
        if get("rolled_back_at").is_some_and(|time| !time.is_null()) {
            return;
        }
        self.is_unfinished |=
            is("dirty", 1) || is("success", 0) || get("finished_at") == Some(Value::Null);
        // goose appends a row for a reverted migration, instead of deleting the earlier one.
        if is("is_applied", 0) {
            self.migrations.remove(&name);
        } else {
            self.migrations.insert(name);
        }
    }

    /// Describes a difference from the stamp of the other side, which is `there`.
    /// `there` is a phrase for the message, such as "in the origin". Returns `None` for equal
    /// stamps.
    pub(crate) fn difference(&self, other: &Stamp, there: &str) -> Option<String> {
        if self.user_version != other.user_version {
            return Some(format!(
                "user_version is {} here and {} {there}",
                self.user_version, other.user_version
            ));
        }
        let only_in = |one: &Stamp, other: &Stamp, place: &str| {
            if one.is_unfinished && !other.is_unfinished {
                return Some(format!("a migration is unfinished {place}"));
            }
            let name = one.migrations.difference(&other.migrations).last()?;
            Some(format!("migration {name} is recorded only {place}"))
        };
        match (only_in(self, other, "here"), only_in(other, self, there)) {
            (Some(ours), Some(theirs)) => Some(format!("{ours}, and {theirs}")),
            (ours, theirs) => ours.or(theirs),
        }
    }

    /// Returns true if this stamp is known to precede the other one.
    pub(crate) fn is_older_than(&self, other: &Stamp) -> bool {
        self != other
            && self.user_version <= other.user_version
            && self.migrations.is_subset(&other.migrations)
    }
}

/// A schema with its stamp. Two are equal if [`SchemaVersion::difference`] finds none.
pub(crate) struct SchemaVersion {
    pub stamp: Stamp,
    pub schema: Arc<Schema>,
    rules: Rules,
}

impl SchemaVersion {
    pub(crate) fn read(snapshot: &Snapshot) -> Result<SchemaVersion> {
        let schema = schema_of(snapshot)?;
        Ok(SchemaVersion {
            stamp: Stamp::read(snapshot, &schema)?,
            schema,
            rules: Rules::read(snapshot)?,
        })
    }

    /// Returns true if the table has rows of the application that are synced.
    pub(crate) fn is_data(&self, table: &str) -> bool {
        !table.starts_with("maniac_")
            && !self.rules.is_local(table)
            && self
                .schema
                .table(table)
                .is_none_or(|table| !is_bookkeeping(table) && table.kind != TableKind::Internal)
    }

    /// Returns the definitions that count in a comparison with `other`, by type and name.
    /// Views, plain indexes, shadow tables, and the tables that either side does not sync are left
    /// out.
    fn objects(&self, other: &SchemaVersion) -> BTreeMap<(&str, &str), &str> {
        let is_shadow = |name| {
            self.schema
                .table(name)
                .is_some_and(|table| matches!(table.kind, TableKind::Shadow { .. }))
        };
        let rows = self
            .schema
            .rows
            .iter()
            .filter(|row| !is_optional(row) && !is_shadow(&row.table_name));
        let rows =
            rows.filter(|row| self.is_data(&row.table_name) && other.is_data(&row.table_name));
        rows.filter_map(|row| Some(((&row.kind[..], &row.name[..]), row.sql.as_deref()?)))
            .collect()
    }

    /// Describes a difference from the schema version of the other side, which is `there`.
    pub(crate) fn difference(&self, other: &SchemaVersion, there: &str) -> Option<String> {
        let ours = self.objects(other);
        let theirs = other.objects(self);
        let describe = |id @ (kind, name): &(&str, &str)| match (ours.get(id), theirs.get(id)) {
            (Some(a), Some(b))
                if a == b
                    || same_statement(a, b)
                    || (*kind == "table" && self.is_reordered(other, name)) =>
            {
                None
            }
            (Some(_), Some(_)) => Some(format!("{kind} \"{name}\" has another definition {there}")),
            (Some(_), None) => Some(format!("{kind} \"{name}\" exists only here")),
            (None, _) => Some(format!("{kind} \"{name}\" exists only {there}")),
        };
        self.stamp
            .difference(&other.stamp, there)
            .or_else(|| ours.keys().chain(theirs.keys()).find_map(describe))
    }

    /// Returns true if two definitions of a table differ only in their quotes and in the order of
    /// their constraints, which some tools do not fix.
    fn is_reordered(&self, other: &SchemaVersion, name: &str) -> bool {
        let parts = |version: &SchemaVersion| {
            let table = version.schema.table(name)?;
            let sql = table
                .sql
                .replace(|c: char| c.is_whitespace() || "\"`()".contains(c), "");
            let mut parts: Vec<_> = sql.split(',').map(str::to_owned).collect();
            parts.sort();
            Some((
                parts,
                table.key_columns(),
                Vec::from_iter(table.columns.iter().map(|column| column.name.to_string())),
            ))
        };
        parts(self) == parts(other)
    }
}

impl PartialEq for SchemaVersion {
    fn eq(&self, other: &SchemaVersion) -> bool {
        self.difference(other, "").is_none()
    }
}

/// Returns true for a view or a plain index, which neither holds nor restricts rows.
pub(crate) fn is_optional(row: &SchemaRow) -> bool {
    row.kind == "view" || (row.kind == "index" && !row.is_unique_index())
}

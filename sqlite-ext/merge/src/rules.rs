//! Reads merge rules. They are rows of `maniac_merge_rules`, an ordinary table, so that they travel
//! with branches and clones.
//!
//! A rule's *target* is a table or a column, and an empty column name stands for the whole table.

use std::collections::BTreeMap;
use std::fmt;

use maniac_base::Value;
use maniac_history::each_row;
use maniac_sql::Name;
use maniac_sqlite_format::{
    Affinity, Encoding, Generated, ModuleCall, Schema, Table, TableKind, Token, TokenKind, tokens,
};
use maniac_sqlite_host::{Connection, ForeignKey, ReferentialAction};
use maniac_store::Snapshot;

use crate::conflict::Policy;
use crate::error::{MergeError, Result};
use crate::names::Names;
use crate::schema_cache::schema_of;
use crate::three_way::Pair;

/// The name of the table that holds the rules.
pub(crate) const RULES_TABLE: &str = "maniac_merge_rules";
/// The indexes of the columns `table_name`, `column_name` and `rule` in that table.
const STORED_COLUMNS: [usize; 3] = [0, 1, 3];

/// A rule for a column or a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The differences of both sides are added.
    Sum,
    /// The larger value wins.
    Max,
    /// The smaller value wins.
    Min,
    /// The side with the larger value in this column wins.
    NewestBy(Name),
    /// The rows stay in their clone.
    Local,
    /// If both sides have inserted a row under one id, one of the two rows gets a new id.
    Renumber,
    /// The application never gives the id of a deleted row to another row.
    IdsNotReused,
    /// The column holds ids of this table, although the schema has no such foreign key.
    References(Name),
    /// The value of this side wins.
    Prefer(Policy),
    /// Two rows with equal values in a unique key of these columns are one row.
    IdentifiedBy(Vec<Name>),
    /// The application copies the target's key into a column of this virtual table, or its rowid.
    IndexedBy(Name, Option<Name>),
    /// A row that lacks the column gets this SQL literal.
    Default(String),
}

impl Rule {
    /// Returns the rule 'identified by'. Its columns are folded, as its stored text has them.
    pub(crate) fn identified_by<'n>(columns: impl IntoIterator<Item = &'n Name>) -> Rule {
        let folded = columns.into_iter().map(|column| column.folded().into());
        Rule::IdentifiedBy(folded.collect())
    }

    /// Parses a rule, or returns the reason why the text is none.
    pub(crate) fn parse(text: &str) -> std::result::Result<Rule, String> {
        match &tokens(text).unwrap_or_default()[..] {
            [word] if word.is("sum") => Ok(Rule::Sum),
            [word] if word.is("max") => Ok(Rule::Max),
            [word] if word.is("min") => Ok(Rule::Min),
            [word] if word.is("local") => Ok(Rule::Local),
            [word] if word.is("renumber") => Ok(Rule::Renumber),
            [ids, not, reused] if ids.is("ids") && not.is("not") && reused.is("reused") => {
                Ok(Rule::IdsNotReused)
            }
            [word, table] if word.is("references") && table.can_be_name() => {
                Ok(Rule::References(table.name()))
            }
            [newest, by, column] if newest.is("newest") && by.is("by") && column.can_be_name() => {
                Ok(Rule::NewestBy(column.name()))
            }
            [word] if word.is("ours") => Ok(Rule::Prefer(Policy::Ours)),
            [word] if word.is("theirs") => Ok(Rule::Prefer(Policy::Theirs)),
            [word, by, open, names @ .., close]
                if word.is("identified")
                    && by.is("by")
                    && open.is_sign("(")
                    && close.is_sign(")")
                    && !names.is_empty() =>
            {
                let names = names.iter().filter(|name| !name.is_sign(","));
                Ok(Rule::identified_by(&Vec::from_iter(names.map(Token::name))))
            }
            [word, by, index] if word.is("indexed") && by.is("by") => {
                Ok(Rule::IndexedBy(index.name(), None))
            }
            [word, by, index, dot, column]
                if word.is("indexed") && by.is("by") && dot.is_sign(".") =>
            {
                Ok(Rule::IndexedBy(index.name(), Some(column.name())))
            }
            // Accept only one token, with an optional minus sign, that is a constant.
            [word, value @ ..]
                if word.is("default")
                    && matches!(value, [_] | [Token { text: "-", .. }, _])
                    && literal(&text[word.end()..]).is_some() =>
            {
                Ok(Rule::Default(text[word.end()..].trim().to_owned()))
            }
            _ => Err(format!(
                "'{text}' is none of 'sum', 'max', 'min', 'ours', 'theirs', 'newest by COLUMN', 'default LITERAL', \
                 'references TABLE', 'identified by (COLUMNS)', 'indexed by INDEX', 'local', 'renumber' and 'ids not reused'"
            )),
        }
    }

    /// Fails with the reason if the rule does not fit a column, or the table if `column` is empty.
    pub(crate) fn check(&self, table: &Table, column: &str) -> std::result::Result<(), String> {
        let find = |name: &str| match table.position(name) {
            None => Err(format!("{} has no column {name}", table.name)),
            // A key's values identify the row, so no rule may choose or supply them.
            Some(n) if table.key_position(n) != 0 && matches!(&*self.kind(), VALUES | DEFAULT) => {
                Err(format!("{name} is part of the primary key"))
            }
            // A generated column cannot be written, but it can identify a row.
            Some(n) if table.columns[n].generated != Generated::No && self.kind() != IDENTITY => {
                Err(format!("{name} is a generated column"))
            }
            Some(n) => Ok(&table.columns[n]),
        };
        let target = if column.is_empty() {
            None
        } else {
            Some(find(column)?)
        };
        if table.name.is_spelled(RULES_TABLE) || table.name.starts_with("sqlite_") {
            return Err("the table is internal".into());
        }
        match (self, target) {
            (Rule::Sum | Rule::Max | Rule::Min | Rule::References(_) | Rule::Default(_), None) => {
                Err(format!("'{self}' needs a column, as table.column"))
            }
            (
                Rule::Local | Rule::Renumber | Rule::IdsNotReused | Rule::IdentifiedBy(_),
                Some(_),
            ) => Err(format!("'{self}' is a rule for a whole table")),
            (Rule::Sum, Some(target)) if target.affinity == Affinity::Text => {
                Err(format!("{column} holds text"))
            }
            // A table without a key is accepted, since its rowids can change.
            (Rule::Renumber, _) if table.rowid_alias.is_none() && !table.key.is_empty() => {
                Err("its key is not an INTEGER PRIMARY KEY".into())
            }
            (Rule::NewestBy(time), _) => {
                find(time)?;
                Ok(())
            }
            (Rule::IdentifiedBy(names), _) => {
                for name in names {
                    find(name)?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Returns what the rule decides. A column or a table has at most one rule of each kind.
    pub(crate) fn kind(&self) -> String {
        String::from(match self {
            Rule::Local => "rows",
            Rule::IdsNotReused => "reuse",
            Rule::Renumber | Rule::References(_) => "ids",
            Rule::Sum | Rule::Max | Rule::Min | Rule::NewestBy(_) | Rule::Prefer(_) => VALUES,
            Rule::IdentifiedBy(_) => IDENTITY,
            Rule::IndexedBy(index, _) => return format!("index {}", index.folded()),
            Rule::Default(_) => DEFAULT,
        })
    }
}

// The results of `Rule::kind` that several places need. They are stored with the rules.
const VALUES: &str = "values";
const IDENTITY: &str = "identity";
const DEFAULT: &str = "default";

/// Evaluates a literal as the default of a column is evaluated.
/// Returns `None` if the text is no constant.
fn literal(sql: &str) -> Option<Value<'static>> {
    let sql = format!("CREATE TABLE t(c DEFAULT {sql})");
    let column = Table::from_sql("t", &sql, Encoding::default())
        .ok()?
        .columns
        .pop()?;
    column.default.is_some().then(|| column.default_value())
}

/// Returns the ways to split a target into a table and a column. Both names may contain dots.
pub(crate) fn splits(target: &str) -> impl Iterator<Item = (&str, &str)> {
    std::iter::once((target, "")).chain(
        target
            .rmatch_indices('.')
            .map(|(at, _)| (&target[..at], &target[at + 1..])),
    )
}

impl fmt::Display for Rule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rule::Sum => out.write_str("sum"),
            Rule::Max => out.write_str("max"),
            Rule::Min => out.write_str("min"),
            Rule::Local => out.write_str("local"),
            Rule::Prefer(side) => out.write_str(if *side == Policy::Ours {
                "ours"
            } else {
                "theirs"
            }),
            Rule::IdentifiedBy(names) => {
                write!(
                    out,
                    "identified by ({})",
                    Vec::from_iter(names.iter().map(|name| spelled(name))).join(", ")
                )
            }
            Rule::IndexedBy(index, None) => write!(out, "indexed by {}", spelled(index)),
            Rule::IndexedBy(index, Some(column)) => {
                write!(out, "indexed by {}.{}", spelled(index), spelled(column))
            }
            Rule::Default(value) => write!(out, "default {value}"),
            Rule::Renumber => out.write_str("renumber"),
            Rule::IdsNotReused => out.write_str("ids not reused"),
            Rule::NewestBy(column) => write!(out, "newest by {}", spelled(column)),
            Rule::References(table) => write!(out, "references {}", spelled(table)),
        }
    }
}

/// Quotes a name unless it is one word.
fn spelled(name: &str) -> String {
    match tokens(name).as_deref() {
        Some([word]) if word.kind == TokenKind::Word && word.text == name => name.to_owned(),
        _ => maniac_sqlite_format::quote_identifier(name).into(),
    }
}

/// Returns the id column of the table that a rule 'references' names, or the reason if it has none.
pub(crate) fn referenced_id<'t>(
    name: &str,
    table: Option<&'t Table>,
) -> std::result::Result<&'t str, String> {
    let id = table.and_then(|table| Some(table.columns[table.rowid_alias?].name.as_str()));
    id.ok_or_else(|| format!("there is no table {name} with an INTEGER PRIMARY KEY"))
}

/// What a rule applies to, and what it decides.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RuleKey {
    table: Name,
    /// Empty in a rule for a table.
    column: Name,
    /// See [`Rule::kind`].
    kind: String,
}

impl RuleKey {
    fn new(table: &str, column: &str, kind: String) -> RuleKey {
        RuleKey {
            table: table.into(),
            column: column.into(),
            kind,
        }
    }
}

/// The rules of a database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rules(BTreeMap<RuleKey, Rule>);

impl Rules {
    /// Reads the rules that a snapshot declares.
    ///
    /// # Errors
    /// `BadRule` for a rule that this release does not know, or `Host`.
    pub(crate) fn read(snapshot: &Snapshot) -> Result<Rules> {
        let (rules, unknown) = Rules::parse(snapshot)?;
        match unknown {
            Some(error) => Err(error),
            None => Ok(rules),
        }
    }

    /// Returns the known rules, and the error for an unknown one.
    fn parse(snapshot: &Snapshot) -> Result<(Rules, Option<MergeError>)> {
        let schema = schema_of(snapshot)?;
        // A database that has never declared a rule lacks the table.
        let Some(stored) = schema.table(RULES_TABLE).filter(|table| table.is_tracked()) else {
            return Ok((Rules::default(), None));
        };
        let mut rules = BTreeMap::new();
        let mut unknown = None;
        each_row(snapshot, stored, &mut |_, values| {
            let [table, column, text] =
                STORED_COLUMNS.map(|n| values.get(n).and_then(Value::as_str).unwrap_or_default());
            match Rule::parse(text) {
                Ok(rule) => {
                    rules.insert(RuleKey::new(table, column, rule.kind()), rule);
                }
                Err(reason) => unknown = Some(bad_rule(table, column, reason)),
            }
        })?;
        Ok((Rules(rules), unknown))
    }

    /// Like [`Rules::read`], but skips unknown rules, which a later version may have removed.
    pub(crate) fn known(snapshot: &Snapshot) -> Result<Rules> {
        Rules::parse(snapshot).map(|(rules, _)| rules)
    }

    /// Returns the rules that hold after a merge, which are also those that the merge follows.
    pub(crate) fn merged(
        base: &Snapshot,
        ours: &Snapshot,
        theirs: &Snapshot,
        policy: Policy,
    ) -> Result<Rules> {
        let Rules(base) = Rules::known(base)?;
        let Rules(ours) = Rules::read(ours)?;
        let Rules(theirs) = Rules::read(theirs)?;
        let mut merged = BTreeMap::new();
        for key in ours.keys().chain(theirs.keys()) {
            let [before, here, there] = [&base, &ours, &theirs].map(|side| side.get(key));
            // A side that has changed the rule wins. If both have, ours does unless the policy
            // prefers theirs. Compare the stored texts, in which a change of case is a change too.
            let text = |rule: Option<&Rule>| rule.map(Rule::to_string);
            let takes_theirs = text(here) == text(before)
                || (text(there) != text(before) && policy == Policy::Theirs);
            let chosen = if takes_theirs { there } else { here };
            if let Some(rule) = chosen {
                merged.insert(key.clone(), rule.clone());
            }
        }
        Ok(Rules(merged))
    }

    /// Adds the rules of one call, which replace declared ones. Each must fit one of the sides.
    pub(crate) fn with(
        mut self,
        given: &[(String, Rule)],
        sides: Pair<&Snapshot>,
    ) -> Result<Rules> {
        for (target, rule) in given {
            let fit = |schema: &Schema| {
                let split = splits(target).find(|(table, _)| schema.table(table).is_some());
                let (table, column) = split.ok_or("there is no such table")?;
                match self.mismatch(schema, table, column, rule) {
                    Some(reason) => Err(reason),
                    None => Ok((table, column)),
                }
            };
            let in_theirs = fit(&*schema_of(sides.theirs)?);
            let in_ours = fit(&*schema_of(sides.ours)?);
            let (table, column) = in_theirs.or(in_ours).map_err(|reason| {
                MergeError::BadArgument(format!("the rule {target}={rule} does not fit: {reason}"))
            })?;
            self.0
                .insert(RuleKey::new(table, column, rule.kind()), rule.clone());
        }
        Ok(self)
    }

    /// Removes the rules 'local', because an undo stays within one database.
    pub(crate) fn without_local(mut self) -> Rules {
        self.0.retain(|_, rule| *rule != Rule::Local);
        self
    }

    /// Returns the columns of the table's rule 'identified by'.
    pub(crate) fn identity(&self, table: &str) -> Option<&[Name]> {
        if let Rule::IdentifiedBy(columns) = self.get(table, "", IDENTITY)? {
            Some(columns)
        } else {
            None
        }
    }

    /// Returns the value of the column's rule 'default'.
    pub(crate) fn default_of(&self, table: &str, column: &str) -> Option<Value<'static>> {
        if let Rule::Default(value) = self.get(table, column, DEFAULT)? {
            literal(value)
        } else {
            None
        }
    }

    /// Returns the table, its key and the column of the index, if a rule 'indexed by' names the
    /// index.
    pub(crate) fn indexed_by(&self, index: &str) -> Option<(&Name, &Name, Option<&Name>)> {
        self.iter().find_map(|(table, key, rule)| match rule {
            Rule::IndexedBy(name, column) if name == index => Some((table, key, column.as_ref())),
            _ => None,
        })
    }

    /// Returns true if the table has the rule 'renumber'.
    pub(crate) fn renumbers(&self, table: &str) -> bool {
        self.get(table, "", &Rule::Renumber.kind()).is_some()
    }

    /// Returns true if the column has the rule 'references'.
    pub(crate) fn is_reference(&self, table: &str, column: &str) -> bool {
        // 'references' and 'renumber' are of one kind.
        let rule = self.get(table, column, &Rule::Renumber.kind());
        matches!(rule, Some(Rule::References(_)))
    }

    /// Returns false if the table has the rule 'ids not reused'.
    pub(crate) fn may_reuse_ids(&self, table: &str) -> bool {
        self.get(table, "", &Rule::IdsNotReused.kind()).is_none()
    }

    /// Returns the rules with the names that their tables and columns have in `schema`.
    pub(crate) fn named_as_in(&self, schema: &Schema, names: &Names) -> Rules {
        let mut renamed = BTreeMap::new();
        for (
            RuleKey {
                table,
                column,
                kind,
            },
            rule,
        ) in &self.0
        {
            let column_name = |column: &Name| names.column_in(schema, table, column);
            let rule = match rule {
                Rule::References(parent) => Rule::References(names.table_in(schema, parent)),
                Rule::IdentifiedBy(columns) => {
                    Rule::IdentifiedBy(columns.iter().map(column_name).collect())
                }
                other => other.clone(),
            };
            let key = RuleKey::new(
                &names.table_in(schema, table),
                &column_name(column),
                kind.clone(),
            );
            renamed.insert(key, rule);
        }
        Rules(renamed)
    }

    /// Returns true if the table has the rule 'local'.
    pub(crate) fn is_local(&self, table: &str) -> bool {
        self.get(table, "", &Rule::Local.kind()).is_some()
    }

    /// Returns the rule for the values of a column: its own, or else that of its table.
    pub(crate) fn of_column(&self, table: &str, column: &str) -> Option<&Rule> {
        self.get(table, column, VALUES)
            .or_else(|| self.get(table, "", VALUES))
    }

    /// Returns the rule that is declared for the column itself.
    pub(crate) fn own(&self, table: &str, column: &str) -> Option<&Rule> {
        self.get(table, column, VALUES)
    }

    /// Returns the rules 'references' that fit a schema, as foreign keys without actions.
    pub(crate) fn references(&self, schema: &Schema) -> impl Iterator<Item = ForeignKey> {
        self.iter().filter_map(|(table, column, rule)| {
            let Rule::References(parent) = rule else {
                return None;
            };
            let child = schema
                .table(table)
                .filter(|child| rule.check(child, column).is_ok())?;
            let id = referenced_id(parent, schema.table(parent).map(AsRef::as_ref)).ok()?;
            Some(ForeignKey {
                child: child.name.clone(),
                parent: parent.clone(),
                columns: vec![(column.clone(), Some(id.into()))],
                on_delete: ReferentialAction::Restrict,
                on_update: ReferentialAction::Restrict,
            })
        })
    }

    /// Returns the foreign keys of `db`, which has this schema, and those that the rules add.
    pub(crate) fn foreign_keys(
        &self,
        db: &Connection,
        schema: &Schema,
    ) -> rusqlite::Result<Vec<ForeignKey>> {
        Ok(ForeignKey::all(db, "main")?
            .into_iter()
            .chain(self.references(schema))
            .collect())
    }

    /// Returns the rules that do not fit a schema, as [`Rules::iter`] does, each with the reason.
    pub(crate) fn mismatches(
        &self,
        schema: &Schema,
    ) -> impl Iterator<Item = ((&Name, &Name, &Rule), String)> {
        self.iter().filter_map(|entry @ (table, column, rule)| {
            let reason = self.mismatch(schema, &table.folded(), &column.folded(), rule)?;
            Some((entry, reason))
        })
    }

    /// Returns the reason why a rule does not fit a schema, or `None` if it fits.
    fn mismatch(&self, schema: &Schema, table: &str, column: &str, rule: &Rule) -> Option<String> {
        let Some(definition) = schema.table(table) else {
            return Some(format!("there is no table {table}"));
        };
        if definition.kind != TableKind::Ordinary {
            return Some(format!("{table} is not an ordinary table"));
        }
        // A shared table must not depend on local rows, which other clones lack.
        if *rule == Rule::Local {
            let mut shared = schema
                .tables
                .iter()
                .filter(|other| !self.is_local(&other.name));
            let user = shared.find(|other| depends_on(other, &definition.name))?;
            return Some(format!(
                "{} is not local, but refers to its rows",
                user.name
            ));
        }
        if let Err(reason) = rule.check(definition, column) {
            return Some(reason);
        }

        // Check the other table that the rule names.
        match rule {
            Rule::References(parent) if self.is_local(parent) && !self.is_local(table) => {
                Some(format!("{parent} is local"))
            }
            Rule::References(parent) => {
                referenced_id(parent, schema.table(parent).map(AsRef::as_ref)).err()
            }
            Rule::IndexedBy(index, column) => {
                let Some(call) = schema
                    .table(index)
                    .and_then(|index| ModuleCall::parse(&index.sql))
                else {
                    return Some(format!("there is no virtual table {index}"));
                };
                // Without a column, the rule means the index's rowid, which always exists.
                let column = column.as_ref()?;
                if call
                    .arguments
                    .iter()
                    .any(|argument| argument.name == *column)
                {
                    return None;
                }
                Some(format!("{index} has no column {column}"))
            }
            _ => None,
        }
    }

    /// Returns each rule with its table and its column.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Name, &Name, &Rule)> {
        self.0
            .iter()
            .map(|(key, rule)| (&key.table, &key.column, rule))
    }

    /// Returns true if the target has this rule, with the same text.
    pub(crate) fn has(&self, table: &str, column: &str, rule: &Rule) -> bool {
        self.get(table, column, &rule.kind())
            .is_some_and(|own| own.to_string() == rule.to_string())
    }

    fn get(&self, table: &str, column: &str, kind: &str) -> Option<&Rule> {
        self.0.get(&RuleKey::new(table, column, kind.to_owned()))
    }
}

/// Returns true if `table` has a foreign key to `other`, or is a full-text index of it.
fn depends_on(table: &Table, other: &Name) -> bool {
    let arguments = ModuleCall::parse(&table.sql)
        .into_iter()
        .flat_map(|call| call.arguments);
    let mut contents = arguments
        .filter(|argument| argument.name.eq_ignore_ascii_case("content"))
        .filter_map(|argument| argument.value);
    table.refers_to(other) || contents.any(|name| name == *other)
}

/// Returns the error for a stored rule that cannot be followed.
pub(crate) fn bad_rule(table: &str, column: &str, reason: String) -> MergeError {
    let target = if column.is_empty() {
        table.to_owned()
    } else {
        format!("{table}.{column}")
    };
    MergeError::BadRule { target, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_folds_only_identities_and_kinds() {
        for (given, text, kind) in [
            (
                "identified by (Email, b)",
                "identified by (email, b)",
                "identity",
            ),
            ("references Users", "references Users", "ids"),
            ("indexed by Docs.Id", "indexed by Docs.Id", "index docs"),
        ] {
            let rule = Rule::parse(given).unwrap();
            assert_eq!(rule.to_string(), text);
            assert_eq!(rule.kind(), kind);
        }
    }

    #[test]
    fn a_rule_must_fit_its_target() {
        let sql = "CREATE TABLE t(id INTEGER PRIMARY KEY, n, s TEXT)";
        let table = Table::from_sql("t", sql, Encoding::default()).unwrap();
        for (column, rule, expected) in [
            ("n", "sum", Ok(())),
            ("", "newest by n", Ok(())),
            ("x", "max", Err("t has no column x")),
            ("id", "min", Err("id is part of the primary key")),
            ("s", "sum", Err("s holds text")),
            ("", "sum", Err("'sum' needs a column, as table.column")),
            ("n", "local", Err("'local' is a rule for a whole table")),
            ("", "newest by x", Err("t has no column x")),
        ] {
            assert_eq!(
                Rule::parse(rule).unwrap().check(&table, column),
                expected.map_err(String::from),
                "{rule}"
            );
        }
    }
}

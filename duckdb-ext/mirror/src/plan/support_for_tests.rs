//! Builds a planner's inputs from short texts, and describes its plans, without DuckDB.

use std::collections::{BTreeMap, BTreeSet};

use maniac_base::Version;
use maniac_model::config::{Attachment, mappings_from_text};
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{
    ColumnType, Mapping, Mappings, MirrorTable, OnMismatch, Selection, Step, map_table,
};
use maniac_model::source::{
    Commit, RowChange, SourceColumn, SourceTable, TableChange, TableChanges, Value,
};
use maniac_model::sql::{Name, Sql, ident, sql};
use maniac_sink::netting::NetTable;
use maniac_sink::state::StoredOptions;
use maniac_sink::{MaintenanceSettings, Target};

use super::facts::Facts;
use super::load::OnFailedMapping;
use super::planner::Planner;
use super::recovery::Recovery;
use super::steps::{HistoryEnd, Plan, SchemaStep, TablePlan, TableWrite};
use crate::convert::expressions::unprojected;
use crate::read::changes::changed_tables;
use crate::state::MirrorState;
use crate::state::mapper::Mapper;

/// Parses a table such as `t(id, n INTEGER=7, note)`. Its first column is its rowid, unless the
/// text ends with `!`. The default type is TEXT, and the default `?` is an unknown one.
pub(super) fn table(text: &str) -> SourceTable {
    let (name, rest) = text.split_once('(').unwrap();
    let (columns, flags) = rest.split_once(')').unwrap();
    let mut columns: Vec<SourceColumn> = columns.split(", ").map(column).collect();
    columns[0].declared = "INTEGER".into();
    SourceTable {
        name: name.into(),
        columns,
        key: vec![0],
        key_is_rowid: flags != "!",
        is_virtual: false,
        schema_rowid: 0,
    }
}

fn column(text: &str) -> SourceColumn {
    let (definition, default) = text.split_once('=').unwrap_or((text, ""));
    let (name, declared) = definition.split_once(' ').unwrap_or((definition, "TEXT"));
    let default = match (default, default.parse()) {
        ("?", _) => None,
        ("", _) => Some(Value::Null),
        (_, Ok(number)) => Some(Value::Integer(number)),
        (text, Err(_)) => Some(Value::Text(text.as_bytes().to_vec().into())),
    };
    SourceColumn {
        name: name.into(),
        declared: declared.into(),
        default,
    }
}

/// Parses commits that are separated by `;`, and numbered from 2. The parts of each are separated
/// by `&`:
///
/// - `a > b(id)` alters or renames a table, `> b(id)` creates one, and `a >` drops one.
/// - `rows a` inserts a row. `left_out a`, `pieces a` and `null_key a` leave its changes undecoded.
pub(super) fn commits(text: &str) -> Vec<Commit> {
    let mut commits = Vec::new();
    for (text, version) in text.split("; ").zip(2..) {
        let mut commit = Commit::empty(Version(version), 0);
        for part in text.split(" & ") {
            add_part(&mut commit, part);
        }
        commits.push(commit);
    }
    commits
}

fn add_part(commit: &mut Commit, part: &str) {
    if let Some((before, after)) = part.split_once('>') {
        let [before, after] =
            [before, after].map(|side| Some(side.trim()).filter(|side| !side.is_empty()));
        commit.schema.get_or_insert_default().push(TableChange {
            before: before.map(Name::from),
            after: after.map(table),
        });
        return;
    }
    let (kind, name) = part.split_once(' ').unwrap();
    let name = Name::from(name);
    match kind {
        "rows" => commit.tables.push(TableChanges {
            table: name,
            key: vec![0],
            rows: vec![RowChange::Insert(vec![Value::Integer(
                commit.version.0 as i64,
            )])],
        }),
        "left_out" => commit.left_out.push(name),
        "pieces" => {
            commit.left_out.push(name.clone());
            commit.in_pieces.push(name);
        }
        "null_key" => commit.unkeyed.push(name),
        _ => panic!("unknown part of a commit: {part}"),
    }
}

/// Parses the options of a mapping of the table `t`, in TOML with `;` for line breaks.
pub(super) fn mapping_of_t(options: &str) -> Mappings {
    if options.is_empty() {
        return Mappings::default();
    }
    mappings_from_text(&format!("[tables.t]\n{}", options.replace("; ", "\n"))).unwrap()
}

/// Facts as plain values. Those about a table apply to all tables.
pub(super) struct GivenFacts {
    pub target: Target,
    pub sources: Vec<SourceTable>,
    /// The tables after each commit of the batch that is being planned.
    pub later_sources: BTreeMap<Version, Vec<SourceTable>>,
    /// The tables of the target, with their columns.
    pub existing: Vec<SourceTable>,
    pub can_alter: bool,
    pub has_rejects: bool,
    pub is_intact: bool,
    pub can_narrow: bool,
    pub advice: Option<ReloadReason>,
}

impl Facts for GivenFacts {
    fn source_tables(&self, at: Version) -> Result<Vec<SourceTable>> {
        Ok(self.later_sources.get(&at).unwrap_or(&self.sources).clone())
    }

    fn newest_tables(&self) -> Result<Vec<SourceTable>> {
        Ok(self.sources.clone())
    }

    fn source_renames(&self, _: Version, _: Version) -> Result<Vec<TableChange>> {
        Ok(Vec::new())
    }

    fn narrowed(
        &self,
        table: &MirrorTable,
        columns: &[usize],
        _: Version,
    ) -> Result<Option<MirrorTable>> {
        let mut table = table.clone();
        for index in columns {
            let column = &mut table.columns[*index];
            column.column_type = ColumnType::of_declared(&column.declared);
            column.narrower.clear();
        }
        Ok(self.can_narrow.then_some(table))
    }

    fn target(&self) -> &Target {
        &self.target
    }

    /// Takes each word of an expression for a name, and gives computed columns the type VARCHAR.
    fn bind(
        &self,
        mapping: &Mapping,
        source: &SourceTable,
        former: Option<&MirrorTable>,
    ) -> Result<MirrorTable> {
        let mut table = unprojected(&self.target, mapping, source, former);
        let words = mapping.expressions().flat_map(|(_, text)| text.split(' '));
        let read: BTreeSet<Name> = words.map(Name::from).collect();
        let reserved = self.target.reserved_names();
        map_table(mapping, &mut table, &read, &reserved).map_err(|error| Error::Mapping {
            table: source.name.to_string(),
            key: error.key,
            message: error.message,
        })?;

        let projection = std::sync::Arc::make_mut(table.projection.as_mut().unwrap());
        for output in &mut projection.outputs {
            let mut inputs = table.columns.iter();
            output.data_type = match inputs.find(|input| ident(&input.source) == output.expression)
            {
                Some(input) => sql!("{}", input.column_type),
                None => Sql::new("VARCHAR"),
            };
        }
        Ok(table)
    }

    fn columns(&self, table: &str) -> Option<Vec<Name>> {
        let table = self.existing.iter().find(|other| other.name == table)?;
        Some(
            table
                .columns
                .iter()
                .map(|column| column.name.clone())
                .collect(),
        )
    }

    fn can_alter(&self, _: &Name) -> bool {
        self.can_alter
    }

    fn may_have_rejects(&self, _: &str) -> bool {
        self.has_rejects
    }

    fn is_intact(&self, _: &MirrorTable) -> bool {
        self.is_intact
    }

    fn advice(&mut self, _: &MirrorTable, _: &NetTable) -> Result<Option<ReloadReason>> {
        Ok(self.advice)
    }

    fn now_ms(&self) -> i64 {
        1_000
    }
}

/// A mirror at version 1 of the tables `t(id, a, n INTEGER)` and `u(id, b)`.
pub(super) struct TestMirror {
    pub state: MirrorState,
    pub options: StoredOptions,
    pub facts: GivenFacts,
    /// The errors with which earlier attempts at the next batch have failed.
    pub errors: Vec<Error>,
}

impl TestMirror {
    /// `mapping` is as for [`mapping_of_t`]. It may name the history `h`, which exists.
    pub(super) fn new(mapping: &str) -> TestMirror {
        let sources = vec![table("t(id, a, n INTEGER)"), table("u(id, b)")];
        let mut mirror = TestMirror {
            state: MirrorState {
                mapper: Mapper::new(mapping_of_t(mapping)),
                ..MirrorState::default()
            },
            options: StoredOptions {
                selection: Selection::default(),
                on_mismatch: OnMismatch::default(),
                maintenance: MaintenanceSettings::default(),
                attachment: Attachment::default(),
            },
            facts: GivenFacts {
                target: Target::for_reading("db", "shop", "duckdb"),
                existing: [sources.clone(), vec![table("h(id, a, n, old)")]].concat(),
                sources,
                later_sources: BTreeMap::new(),
                can_alter: true,
                has_rejects: false,
                is_intact: true,
                can_narrow: false,
                advice: None,
            },
            errors: Vec::new(),
        };
        let plan = mirror.planner().initial_load(
            Version(1),
            None,
            OnFailedMapping::Fail,
            &Default::default(),
        );
        mirror.adopt(plan);
        mirror
    }

    pub(super) fn planner(&mut self) -> Planner<'_> {
        Planner::new(&self.state, &self.options, &mut self.facts)
    }

    /// Plans a batch of [`commits`], and continues as [`TestMirror::adopt`] does.
    pub(super) fn apply(&mut self, text: &str) -> String {
        let commits = commits(text);
        let mut recovery = Recovery::new(&commits);
        for error in std::mem::take(&mut self.errors) {
            recovery.decide(&error, false, Default::default);
        }
        let mut sources = self.facts.sources.clone();
        for commit in &commits {
            let changes = commit.schema.as_deref().unwrap_or_default();
            let is_changed = |name: &Name| {
                changes
                    .iter()
                    .any(|change| change.before.as_ref() == Some(name))
            };
            sources.retain(|table| !is_changed(&table.name));
            sources.extend(changes.iter().filter_map(|change| change.after.clone()));
            (self.facts.later_sources).insert(commit.version, sources.clone());
        }

        let plan = self
            .planner()
            .batch(&commits, changed_tables(&commits), &recovery);
        self.facts.later_sources.clear();
        self.facts.sources = sources;
        self.adopt(plan)
    }

    /// Takes the state that a plan leads to, and describes the plan or its error.
    pub(super) fn adopt(&mut self, plan: Result<Plan<'_>>) -> String {
        let plan = match plan {
            Ok(plan) => plan,
            Err(error) => return format!("{} fails", error.stopped_table().unwrap()),
        };
        let mut parts: Vec<String> = plan.schema.iter().map(describe_step).collect();
        for write in &plan.writes {
            parts.push(describe_write(&plan.tables[write.index].name, write));
        }
        for end in &plan.history_ends {
            parts.push(match end {
                HistoryEnd::TableDropped(history) => format!("close {}", history.name),
                HistoryEnd::VersionsLost(history, common) => {
                    format!("cut {} at {common}", history.name)
                }
            });
        }
        let stopped = plan.mapper.stopped().keys();
        parts.extend(stopped.map(|source| format!("{source} is stopped")));

        self.state.tables = plan.tables;
        self.state.mapper = plan.mapper;
        self.state.version = plan.version;
        parts.join(", ")
    }

    /// Returns the names and types of the columns that a source table has in the mirror.
    pub(super) fn columns(&self, source: &str) -> String {
        let table = &self.state.tables[self.state.tables.position(&source.into()).unwrap()];
        let columns = table.output_columns().into_iter();
        let columns: Vec<String> = columns
            .map(|(name, data_type)| format!("{name} {data_type}"))
            .collect();
        columns.join(", ")
    }
}

fn describe_step(step: &SchemaStep) -> String {
    match step {
        SchemaStep::Table(Step::Drop { table }) => format!("drop {table}"),
        SchemaStep::Table(Step::RenameTable { from, to }) => format!("rename {from} to {to}"),
        SchemaStep::Table(Step::RenameColumn { table, from, to }) => {
            format!("rename {table}.{from} to {to}")
        }
        SchemaStep::Table(Step::DropColumn { table, column }) => format!("drop {table}.{column}"),
        SchemaStep::Table(Step::AddColumn { table, column, .. }) => {
            format!("add {table}.{}", column.name)
        }
        SchemaStep::RenameInViews { from, to } => format!("views read {to} for {from}"),
        other => format!("{other:?}"),
    }
}

pub(super) fn describe_write(table: &str, plan: &TablePlan) -> String {
    let write = match &plan.write {
        TableWrite::Keep => format!("keep {table}"),
        TableWrite::Upsert(net) => format!("upsert {} into {table}", net.changes.len()),
        TableWrite::UpsertInPieces => format!("upsert pieces into {table}"),
        TableWrite::Load(reason) => format!("load {table} ({reason})"),
        TableWrite::Reload(reason) => format!("reload {table} ({reason})"),
    };
    if plan.history.is_empty() {
        return write;
    }
    format!("{write} {:?}", plan.history)
}

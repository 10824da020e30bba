//! Starts the mirror of a branch as an overlay: it shares the current tables of a
//! [base mirror](ForkedMirror), and stores only the rows that differ.
//!
//! The base mirror lends each table as a [fork](maniac_sink::Fork).

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{
    Lineage, Mapping, Mappings, MirrorTable, NextSchema, OnMismatch, Selection, Tables, fit,
};
use maniac_model::source::{Commit, Identity, Row};
use maniac_sink::netting::{Net, Nets};
use maniac_sink::upsert::Outcome;
use maniac_sink::{Changes, Fork, OldRows, Operation, Sink, delta, repairs, state};
use maniac_views::MaterializedViews;

use crate::applier::Applier;
use crate::convert::rejects::Rejects;
use crate::convert::transform::transform;
use crate::convert::whole_rows::{Patches, complete};
use crate::execute::context::Context;
use crate::execute::stats::{LoadedTable, WriteStats};
use crate::plan::Plan;

/// If the branches differ in more bytes of pages than this, the tables are loaded in full.
const MAX_DIFFERING_BYTES: u64 = 64 << 20;

/// Forks the selected tables of the base mirror.
pub type ForkTables = Box<dyn FnOnce(&Selection) -> Result<ForkedMirror>>;

/// The tables and the definition of a base mirror, frozen at one version. A *base mirror* is the
/// mirror of another branch, whose tables a new mirror shares.
pub struct ForkedMirror {
    of: Identity,
    version: Version,
    selection: Selection,
    on_mismatch: OnMismatch,
    mappings: Mappings,
    lineage: Lineage,
    views: MaterializedViews,
    tables: Vec<(MirrorTable, Fork)>,
    /// Keeps the forks alive until the overlays that read them exist.
    _guard: Arc<()>,
}

/// Freezes a mirror's tables for the overlay that will be created in the schema `reader`. The
/// mirror itself continues to apply commits.
///
/// # Errors
/// Fails if the sink cannot fork, or if the transaction fails. The forks may exist nevertheless.
pub(super) fn fork(
    applier: &mut Applier,
    reader: &str,
    selection: &Selection,
) -> Result<ForkedMirror> {
    applier.reconcile()?;
    // A selection of all tables means that none was given, so the base mirror's applies.
    let selection = if selection.is_all() {
        applier.options().selection.clone()
    } else {
        selection.clone()
    };
    // A table is shared only if no client has altered it and no value is missing from it. A history
    // or an index needs a real table, and `delta::is_possible` rules out a reserved column name.
    // A hot tier shares no table, and passes on only its definition.
    let can_fork = |table: &MirrorTable| {
        let is_whole = applier.sink().is_intact(table) && !applier.rejects().may_have(&table.name);
        let needs_own_table = table.history().is_some() || table.has_indexes();
        selection.has(&table.source) && delta::is_possible(table) && !needs_own_table && is_whole
    };
    let tables: Vec<MirrorTable> = applier
        .state()
        .tables
        .iter()
        .filter(|table| applier.hot_tier().is_none() && can_fork(table))
        .map(|table| (**table).clone())
        .collect();

    // The forks stay alive while this token does, which is until their overlays exist.
    let guard = Arc::new(());
    let forked = applier.transaction(|cx| {
        // Writing the unchanged version fails if another process has taken the mirror over.
        state::write_version(cx.sink.connection(), cx.state.version)?;
        let mut forks = Vec::new();
        for table in &tables {
            let fork = cx.sink.sharing()?.fork(table, reader, &guard)?;
            forks.push((table.clone(), fork));
        }
        cx.set_commit_message(&format!("forked for {reader}"))?;
        Ok(forks)
    });
    if forked.is_err() {
        applier.mark_in_doubt();
    }
    let tables = forked?;

    Ok(ForkedMirror {
        of: applier.source().identity(),
        version: applier.version(),
        selection,
        on_mismatch: applier.options().on_mismatch,
        mappings: applier.mappings().clone(),
        lineage: applier.state().mapper.lineage().clone(),
        views: applier
            .state()
            .views
            .as_queries(&applier.connection().target),
        tables,
        _guard: guard,
    })
}

/// A forked base mirror, and the changes that lead from it to the branch.
pub(crate) struct Overlay {
    forked: ForkedMirror,
    differing: Commit,
}

impl Overlay {
    /// Adopts the base mirror's options, mappings and views, and compares the branches. Returns
    /// `None` if the tables should be loaded in full. `asked` is the `on_mismatch` of the call,
    /// which must equal the policy that produced the shared rows.
    pub(crate) fn begin(
        applier: &mut Applier,
        forked: ForkedMirror,
        asked: Option<OnMismatch>,
    ) -> Result<Option<Overlay>> {
        if let Some(asked) = asked
            && asked != forked.on_mismatch
        {
            return Err(Error::input(format!(
                "the mirror that base_mirror := names has on_mismatch := '{}', not '{asked}': leave one of the two out",
                forked.on_mismatch
            )));
        }
        let options = applier.options_mut();
        options.selection = forked.selection.clone();
        options.on_mismatch = forked.on_mismatch;

        // Follow the tables that the branch has renamed since it left the base.
        let cx = applier.context();
        let head = cx.source.head()?;
        let renamed = cx.source.renamed((&forked.of, forked.version), head)?;
        if cx.state.mapper.mappings().is_empty() {
            for (table, mapping) in forked.mappings.iter() {
                // The base mirror owns the alias in the other schema, so leave that out.
                cx.state.mapper.mappings_mut().set(
                    table,
                    Mapping {
                        schema: None,
                        ..mapping.clone()
                    },
                );
            }
            cx.state.mapper.set_lineage(forked.lineage.clone());
            let next = NextSchema {
                tables: &cx.source.tables(head)?,
                renames: &renamed,
                commit: None,
            };
            let rules = cx.options.admission_rules();
            cx.state.mapper.follow(rules, next, forked.version);
        }
        cx.state.views = forked.views.clone();
        for (from, to) in renamed
            .into_iter()
            .filter_map(|change| change.before.zip(change.after))
        {
            cx.state.views.add_rename(&from, &to.name);
        }

        // `None` means that too many pages differ, or that the base's version has been pruned.
        let differing =
            cx.source
                .differing((&forked.of, forked.version), head, MAX_DIFFERING_BYTES)?;
        Ok(differing.map(|differing| Overlay { forked, differing }))
    }

    /// Returns the version of the branch that was compared.
    pub(crate) fn at(&self) -> Version {
        self.differing.version
    }

    /// Creates those tables of a new mirror that can be overlays, and takes their loads out of its
    /// plan.
    pub(crate) fn share_tables(
        &self,
        cx: &mut Context,
        plan: &mut Plan<'_>,
    ) -> Result<Vec<LoadedTable>> {
        let mut shared = Vec::new();
        for load in std::mem::take(&mut plan.writes) {
            match self.create_table(cx.sink, &mut plan.tables, cx.rejects, load.index)? {
                Some(copied) => {
                    let table = plan.tables[load.index].name.clone();
                    shared.push(LoadedTable { table, copied });
                }
                None => plan.writes.push(load),
            }
        }
        Ok(shared)
    }

    /// Creates a table as an overlay. Returns `None` if the base mirror has no compatible table.
    fn create_table(
        &self,
        sink: &mut Sink,
        tables: &mut Tables,
        rejects: &mut Rejects,
        index: usize,
    ) -> Result<Option<WriteStats>> {
        let table = &tables[index];
        let Overlay { forked, differing } = self;
        let base = forked
            .tables
            .iter()
            .find(|(base, _)| base.source.is_spelled(&table.source) && is_compatible(base, table));
        let Some((base, fork)) = base else {
            return Ok(None);
        };
        // The rows that differ are unknown for this table, so it must be loaded in full.
        if differing.unfollowed().any(|name| *name == table.source) {
            return Ok(None);
        }

        // Collect the rows that differ. They must fit the base's column types.
        let mut nets = Nets::default();
        for changes in differing
            .tables
            .iter()
            .filter(|changes| changes.table == table.source)
        {
            nets.add(changes);
        }
        let mut changes = nets
            .finish()
            .pop()
            .map(|(_, changes)| changes)
            .unwrap_or_default();
        // An overlay accepts only whole rows, so read the unchanged columns from the source.
        complete(
            &*sink.connection().source,
            table,
            Patches::Refused,
            &mut changes,
            differing.version,
        )?;
        let fits = |(key, net): &(Row, Net)| {
            let mut values = key
                .iter()
                .zip(base.key_columns())
                .chain(net.row().into_iter().flatten().zip(&base.columns));
            values.all(|(value, column)| fit(value, column.column_type).is_some())
        };
        if !changes.changes.iter().all(fits) {
            return Ok(None);
        }

        let inserted = changes.inserted() as u64;
        let deleted = changes.deleted() as u64;
        let table = tables.table(index);
        table.columns = base.columns.clone();
        table.projection = base.projection.clone();
        sink.sharing()?.create_overlay(fork, table)?;
        let mapped = transform(
            sink.connection(),
            table,
            rejects,
            &mut changes,
            forked.on_mismatch,
            self.at(),
        )?;
        // If the rows cannot be written, drop the overlay, so that the caller loads the table in
        // full.
        let outcome = sink.write(table, Changes::All(&changes))?;
        if outcome == Outcome::Diverged {
            repairs::report(sink.target(), &table.name, "its base mirror has wrong rows");
        }
        if outcome != Outcome::Applied {
            sink.execute(Operation::Drop(&table.name, OldRows::Invalid))?;
            return Ok(None);
        }

        // A filter may omit some of the changed rows, so only a query can count such a table.
        let has_filter = table
            .projection
            .as_ref()
            .is_some_and(|projection| projection.condition.is_some());
        let rows = if has_filter {
            sink.session().count(&sink.target().table(&table.name))?
        } else {
            fork.rows + inserted - deleted
        };
        Ok(Some(WriteStats {
            rows,
            failed: mapped.map_or(0, |(_, failed)| failed),
            ..WriteStats::default()
        }))
    }
}

/// Returns true if two tables have the same key, projection and columns, apart from widening.
fn is_compatible(base: &MirrorTable, table: &MirrorTable) -> bool {
    let columns = |table: &MirrorTable| -> Vec<_> {
        table
            .columns
            .iter()
            .map(|column| (column.source.to_string(), column.declared.clone()))
            .collect()
    };
    // The overlay takes the base's types, which may be wider than the declared ones, so compare the
    // projections without their types.
    let unbound = |table: &MirrorTable| {
        let mut projection = table.projection.as_deref()?.clone();
        for column in projection.outputs.iter_mut() {
            column.data_type = "".into();
        }
        Some(projection)
    };
    table.key_is_rowid == base.key_is_rowid
        && unbound(table) == unbound(base)
        && base.key == table.key
        && columns(base) == columns(table)
}

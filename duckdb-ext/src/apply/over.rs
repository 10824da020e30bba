//! How the mirror of a branch begins over another one: with that one's tables as they are now, and what differs from them.

use std::sync::Arc;

use maniac_base::Version;

use super::Applier;
use crate::error::{Error, Result};
use crate::load::copy::Copied;
use crate::load::transform::transform;
use crate::materialized::MaintainedViews;
use crate::schema::{Mapping, Mappings, MirrorTable, OnMismatch, Selection, fit};
use crate::source::{Commit, Identity, Row, RowChange, TableChanges, Value};
use crate::target::netting::{Net, NetTable};
use crate::target::state;
use crate::target::{Connection, Fork};

/// Bytes of pages that may differ from the other branch. With more, a copy is the better beginning.
const MOST_DIFFERING: u64 = 64 << 20;

/// Tables of a mirror that stay as they are for another one.
pub struct Forked {
    of: Identity,
    version: Version,
    selection: Selection,
    on_mismatch: OnMismatch,
    mappings: Mappings,
    views: MaintainedViews,
    tables: Vec<(MirrorTable, Fork)>,
    /// Until it is dropped, the forks stay though nobody reads them.
    _begun: Arc<()>,
}

/// What a mirror's first copy need not copy.
pub struct Over {
    forked: Forked,
    differing: Commit,
}

impl Over {
    /// The version of the branch that was compared.
    pub fn at(&self) -> Version {
        self.differing.version
    }
}

impl Applier {
    /// Has the tables stay as they are for the mirror that is about to be made in the schema `reader`, while this one goes on.
    pub fn fork(&mut self, reader: &str, selection: &Selection) -> Result<Forked> {
        self.make_sure()?;
        let selection = if selection.is_all() { self.terms.selection.clone() } else { selection.clone() };
        let can_be = |table: &MirrorTable| {
            let is_whole = self.writer.is_intact(table) && !self.rejects.may_have(&table.name);
            selection.has(&table.source) && table.key_is_rowid && table.history().is_none() && is_whole
        };
        let tables: Vec<MirrorTable> =
            self.tables.iter().filter(|table| can_be(table)).map(|table| (**table).clone()).collect();
        let begun = Arc::new(());
        let forked = self.transaction(|applier| {
            let Connection { session, target, owner, .. } = applier.writer.connection();
            state::check_owner(session, target, owner)?;
            let forked = tables.into_iter().map(|table| {
                let fork = applier.writer.fork(&table, reader, &begun)?;
                Ok((table, fork))
            });
            let forked = forked.collect::<Result<Vec<_>>>()?;
            applier.writer.mark(&format!("forked for {reader}"), Some(applier.version)).map(|()| forked)
        });
        if forked.is_err() {
            self.doubt.raise();
        }
        let tables = forked?;
        self.writer.forget();
        self.writer.changed_tables(self.version);
        Ok(Forked {
            of: self.source.identity(),
            version: self.version,
            selection,
            on_mismatch: self.terms.on_mismatch,
            mappings: self.mappings().clone(),
            views: self.maintained.as_queries(&self.writer.connection().target),
            tables,
            _begun: begun,
        })
    }

    /// Takes over what was chosen for the other mirror, and finds what differs from it; nothing if a copy is the better beginning.
    pub(super) fn begin_over(&mut self, forked: Forked, asked: Option<OnMismatch>) -> Result<Option<Over>> {
        if let Some(asked) = asked.filter(|asked| *asked != forked.on_mismatch) {
            return Err(Error::input(format!(
                "the mirror that over := names has on_mismatch := '{}', not '{asked}': leave one of the two out",
                forked.on_mismatch
            )));
        }
        (self.terms.selection, self.terms.on_mismatch) = (forked.selection.clone(), forked.on_mismatch);
        let head = self.source.head()?;
        if self.mappings().is_empty() {
            for (table, mapping) in self.mappings_of(&forked, head)?.iter() {
                // Its name in another schema is taken.
                Arc::make_mut(&mut self.mapped).config.tables.set(table, Mapping { schema: None, ..mapping.clone() });
            }
            self.stop_misfits(head)?;
        }
        self.maintained = forked.views.clone();
        let differing = self.source.differing((&forked.of, forked.version), head, MOST_DIFFERING)?;
        Ok(differing.map(|differing| Over { forked, differing }))
    }

    /// The other mirror's mappings, by the names that their tables have on this branch.
    fn mappings_of(&self, forked: &Forked, head: Version) -> Result<Mappings> {
        let tables = self.source.tables(head)?;
        let mut renamed = self.source.renamed((&forked.of, forked.version), head)?;
        // Another table that has the old name now keeps the mapping.
        renamed.retain(|change| tables.iter().all(|table| Some(&table.name) != change.before.as_ref()));
        Ok(forked.mappings.renamed(&renamed).unwrap_or_else(|| forked.mappings.clone()))
    }

    /// Makes a table over the other mirror's, if that has it in the same form.
    pub(super) fn lay_over(&mut self, over: &Over, place: usize) -> Result<Option<Copied>> {
        let table = &self.tables[place];
        let Over { forked, differing } = over;
        let base = forked.tables.iter().find(|(base, _)| base.source == table.source && has_form_of(base, table));
        let Some((base, fork)) = base.filter(|_| !differing.unfollowed().any(|name| *name == table.source)) else {
            return Ok(None);
        };
        let changes = differing.tables.iter().find(|changes| changes.table == table.source);
        let keys = changes.map_or_else(Vec::new, keys_of);
        let rows = self.source.rows(differing.version, &table.source, &keys)?;
        let fits =
            |row: &Row| row.iter().zip(&base.columns).all(|(value, column)| fit(value, column.column_type).is_some());
        if !rows.iter().flatten().all(fits) {
            return Ok(None);
        }
        let (mut count, mut gone) = (fork.rows, 0);
        for change in changes.iter().flat_map(|changes| &changes.rows) {
            match change {
                RowChange::Insert(_) => count += 1,
                RowChange::Delete(_) => gone += 1,
                RowChange::Update { .. } => {}
            }
        }
        let columns = base.columns.clone();
        let nets = rows.into_iter().map(|row| row.map_or(Net::Delete, Net::Replace));
        let changes = keys.into_iter().map(|key| vec![Value::Integer(key)]).zip(nets).collect();
        let mut changes = NetTable { changes, mapped: None };
        let table = self.tables.table(place);
        table.columns = columns;
        self.writer.lay_over(fork, table)?;
        self.writer.choose_storage(table, &changes)?;
        let Connection { session, target, .. } = self.writer.connection();
        let lent = transform(session, target, table, &mut self.rejects, &mut changes, forked.on_mismatch, over.at())?;
        self.writer.write(table, &changes)?;
        if table.projection.as_ref().is_some_and(|projection| projection.condition.is_some()) {
            let Connection { session, target, .. } = self.writer.connection();
            let counted = session.value(&format!("SELECT count(*)::VARCHAR FROM {}", target.table(&table.name)))?;
            (count, gone) = (counted.and_then(|rows| rows.parse().ok()).unwrap_or(0), 0);
        }
        Ok(Some(Copied { rows: count - gone, failed: lent.map_or(0, |(_, failed)| failed), ..Copied::default() }))
    }
}

/// Whether a table's rows can be read as another's: the columns are the same, but for wider types.
fn has_form_of(base: &MirrorTable, table: &MirrorTable) -> bool {
    let columns = |table: &MirrorTable| -> Vec<_> {
        table.columns.iter().map(|column| (column.source.clone(), column.declared.clone())).collect()
    };
    table.key_is_rowid
        && table.projection == base.projection
        && base.key == table.key
        && columns(base) == columns(table)
}

/// The rowids of changed rows.
fn keys_of(changes: &TableChanges) -> Vec<i64> {
    let key = |change: &RowChange| {
        let place = *changes.key.first()?;
        let value: Option<&Value> = match change {
            RowChange::Insert(row) => row.get(place),
            RowChange::Delete(old) | RowChange::Update { old, .. } => old.get(place)?.as_ref(),
        };
        value?.as_integer()
    };
    let mut keys: Vec<i64> = changes.rows.iter().filter_map(key).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

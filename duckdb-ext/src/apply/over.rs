//! How the mirror of a branch begins over another one: with that one's tables as they are now, and what differs from them.

use std::sync::Arc;

use maniac_base::Version;

use super::Applier;
use crate::error::{Error, Result};
use crate::load::copy::Copied;
use crate::load::transform::transform;
use crate::load::whole_rows::complete;
use crate::materialized::MaintainedViews;
use crate::schema::{Lineage, Mapping, Mappings, MirrorTable, OnMismatch, Selection, fit};
use crate::source::{Commit, Identity, Row};
use crate::target::netting::{Net, Nets};
use crate::target::upsert::Outcome;
use crate::target::{Connection, Fork, delta, state};

/// Bytes of pages that may differ from the other branch. With more, a copy is the better beginning.
const MOST_DIFFERING: u64 = 64 << 20;

/// Tables of a mirror that stay as they are for another one.
pub struct Forked {
    of: Identity,
    version: Version,
    selection: Selection,
    on_mismatch: OnMismatch,
    mappings: Mappings,
    lineage: Lineage,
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
            selection.has(&table.source) && delta::is_possible(table) && table.history().is_none() && is_whole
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
            lineage: self.lineage().clone(),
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
        let renamed = self.source.renamed((&forked.of, forked.version), head)?;
        if self.mappings().is_empty() {
            for (table, mapping) in forked.mappings.iter() {
                // Its name in another schema is taken.
                Arc::make_mut(&mut self.mapped).config.tables.set(table, Mapping { schema: None, ..mapping.clone() });
            }
            Arc::make_mut(&mut self.mapped).lineage = forked.lineage.clone();
            self.move_mappings(&renamed);
        }
        self.maintained = forked.views.clone();
        for (from, to) in renamed.into_iter().filter_map(|change| change.before.zip(change.after)) {
            self.maintained.add_rename(&from, &to.name);
        }
        let differing = self.source.differing((&forked.of, forked.version), head, MOST_DIFFERING)?;
        Ok(differing.map(|differing| Over { forked, differing }))
    }

    /// Makes a table over the other mirror's, if that has it in the same form.
    pub(super) fn lay_over(&mut self, over: &Over, place: usize) -> Result<Option<Copied>> {
        let table = &self.tables[place];
        let Over { forked, differing } = over;
        let base = forked.tables.iter().find(|(base, _)| base.source == table.source && has_form_of(base, table));
        let Some((base, fork)) = base.filter(|_| !differing.unfollowed().any(|name| *name == table.source)) else {
            return Ok(None);
        };
        let mut nets = Nets::default();
        differing.tables.iter().filter(|changes| changes.table == table.source).for_each(|changes| nets.add(changes));
        let mut changes = nets.finish().pop().map(|(_, changes)| changes).unwrap_or_default();
        complete(&*self.source, table, true, &mut changes, differing.version)?;
        let fits = |(key, net): &(Row, Net)| {
            let mut values =
                key.iter().zip(base.key_columns()).chain(net.row().into_iter().flatten().zip(&base.columns));
            values.all(|(value, column)| fit(value, column.column_type).is_some())
        };
        if !changes.changes.iter().all(fits) {
            return Ok(None);
        }
        let (mut count, mut gone) = (fork.rows + changes.inserted() as u64, changes.deleted() as u64);
        let columns = base.columns.clone();
        let table = self.tables.table(place);
        table.columns = columns;
        self.writer.lay_over(fork, table)?;
        self.writer.choose_storage(table, &changes)?;
        let Connection { session, target, .. } = self.writer.connection();
        let lent = transform(session, target, table, &mut self.rejects, &mut changes, forked.on_mismatch, over.at())?;
        if self.writer.write(table, &changes)? != Outcome::Applied {
            return self.writer.drop_table(&table.name, false).map(|()| None);
        }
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
    table.key_is_rowid == base.key_is_rowid
        && table.projection == base.projection
        && base.key == table.key
        && columns(base) == columns(table)
}

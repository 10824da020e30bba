//! Answers a planner's questions from the source and the sink.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{Mapping, MirrorTable};
use maniac_model::source::{Source, SourceTable, TableChange, now_ms};
use maniac_model::sql::Name;
use maniac_sink::netting::NetTable;
use maniac_sink::{Sink, Target};

use crate::convert::expressions::{bind, project, unprojected};
use crate::convert::narrow::narrowed;
use crate::convert::rejects::Rejects;
use crate::plan::Facts;

/// The facts about an attached mirror.
pub(crate) struct MirrorFacts<'a> {
    pub source: &'a dyn Source,
    pub sink: &'a mut Sink,
    pub rejects: &'a Rejects,
}

impl Facts for MirrorFacts<'_> {
    fn source_tables(&self, at: Version) -> Result<Vec<SourceTable>> {
        self.source.tables(at)
    }

    fn newest_tables(&self) -> Result<Vec<SourceTable>> {
        self.source.tables(self.source.head()?)
    }

    fn source_renames(&self, from: Version, to: Version) -> Result<Vec<TableChange>> {
        let branch = &self.sink.connection().branch;
        self.source.renamed((branch, from), to)
    }

    fn narrowed(
        &self,
        table: &MirrorTable,
        columns: &[usize],
        at: Version,
    ) -> Result<Option<MirrorTable>> {
        let mut narrower: Option<MirrorTable> = None;
        for index in columns {
            if let Some(column) = narrowed(self.source, at, table, *index)? {
                narrower.get_or_insert_with(|| table.clone()).columns[*index] = column;
            }
        }
        // The types of a mapping's columns follow those of the source's, so infer them again.
        if let Some(table) = &mut narrower {
            bind(self.sink.session(), self.sink.target(), table)?;
        }
        Ok(narrower)
    }

    fn target(&self) -> &Target {
        self.sink.target()
    }

    fn bind(
        &self,
        mapping: &Mapping,
        source: &SourceTable,
        former: Option<&MirrorTable>,
    ) -> Result<MirrorTable> {
        let mut table = unprojected(self.sink.target(), mapping, source, former);
        project(self.sink.session(), self.sink.target(), mapping, &mut table)?;
        Ok(table)
    }

    fn columns(&self, table: &str) -> Option<Vec<Name>> {
        let columns = self.sink.target().columns(self.sink.session(), table)?;
        Some(columns.into_iter().map(|(name, _)| name).collect())
    }

    fn can_alter(&self, table: &Name) -> bool {
        self.sink.storage(table).can_alter
    }

    fn may_have_rejects(&self, table: &str) -> bool {
        self.rejects.may_have(table)
    }

    fn is_intact(&self, table: &MirrorTable) -> bool {
        self.sink.is_intact(table)
    }

    fn advice(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Option<ReloadReason>> {
        self.sink.advise(table, changes)
    }

    fn now_ms(&self) -> i64 {
        now_ms()
    }
}

//! Finds the full-text indexes that follow the rows of ordinary tables. `search` updates those, so
//! their own changes are not merged.
//!
//! The result is a [`SearchIndex`] for each index and table, with the [`Link`] between them.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use maniac_sql::{Name, sql};
use maniac_sqlite_format::{ModuleCall, Schema, Table, has_keyword};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Connection, is_refusal};
use maniac_store::{Draft, Snapshot};

use crate::conflict::Conflict;
use crate::error::Result;
use crate::planner::diff::Schemas;
use crate::planner::matching::lineages::Lineage;
use crate::planner::plan::MergePlan;
use crate::planner::rowids::has_hidden_rowid;
use crate::planner::schema::tables::Decision;
use crate::rules::Rules;
use crate::spool::Spool;
use crate::three_way::{Pair, Side, ThreeWay};
use crate::trigger::{TEMP_TRIGGERS_VERSION, Trigger};
use crate::virtual_tables::content::{Content, VirtualTable, virtual_tables};
use crate::virtual_tables::index_step::IndexStep;
use crate::virtual_tables::search::index::{IndexedTable, Link, ROWID, SearchIndex, Storage};
use crate::virtual_tables::search::reader::{Reader, shadow_table};
use crate::virtual_tables::search::triggers::{Insert, canonical, inserts};

/// What is needed to find the indexes.
pub(crate) struct SearchInputs<'i> {
    pub schemas: &'i Schemas,
    pub snapshots: ThreeWay<&'i Snapshot>,
    pub changes: Pair<&'i Spool>,
    pub lineages: &'i [Lineage],
    pub decisions: &'i [Decision],
    pub rules: &'i Rules,
    /// True if the base is derived from an upgrade, which does not preserve its hidden rowids.
    pub is_upgraded: bool,
}

/// The indexes that were found.
#[derive(Default)]
pub(crate) struct Searches {
    indexes: Vec<SearchIndex>,
    /// Each index that has text of a table without a known link to its rows, with that table.
    unlinked: Vec<(Name, Name)>,
}

/// A full-text index, on the side that has its newer triggers.
struct Definition<'d> {
    index: &'d VirtualTable,
    columns: Vec<String>,
    storage: Storage,
    side: Side,
    schema: &'d Schema,
    db: &'d Connection,
    /// The connections to the versions that have the index.
    versions: ThreeWay<Option<&'d Rc<Connection>>>,
}

/// Returns the table in the base, on our side and on their side.
fn tables(lineage: &Lineage) -> ThreeWay<Option<&Table>> {
    Pair::from_fn(|side| Some(&*lineage.side(side)?.table)).with_base(lineage.base.as_deref())
}

/// Returns the columns and the storage of a full-text index whose documents can be listed.
fn layout(index: &VirtualTable) -> Option<(Vec<String>, Storage)> {
    let call = ModuleCall::parse(&index.table.sql)?;
    let storage = match &index.content {
        Content::Documents { columns } => return Some((columns.clone(), Storage::Own)),
        Content::External { .. } => Storage::External,
        _ => Storage::Contentless {
            can_delete: call.option("contentless_delete") == Some("1"),
        },
    };
    // An argument without a value is a column, and any other is an option.
    let columns = call
        .arguments
        .iter()
        .filter(|argument| argument.value.is_none());
    // Without stored documents, only FTS5's table `_docsize` lists the indexed rows.
    let is_plain = call.module == "fts5"
        && call.option("locale").is_none()
        && index.shadow("content").is_none();
    if !is_plain || index.shadow("docsize").is_none() {
        return None;
    }
    Some((columns.map(|column| column.name.clone()).collect(), storage))
}

/// Returns the columns that identify a table's rows on their own, and [`ROWID`].
fn unique_columns(db: &Connection, table: &str) -> rusqlite::Result<Vec<Name>> {
    let mut names = db.prepare(
        "SELECT c.name FROM pragma_index_list(?1) i, pragma_index_info(i.name) c \
         WHERE i.\"unique\" AND NOT i.partial GROUP BY i.name HAVING count(*) = 1 AND c.name NOTNULL \
         ORDER BY i.origin <> 'pk'",
    )?;
    let mut columns = vec![Name::from(ROWID)];
    for name in names.query_map([table], |row| row.get::<_, String>(0))? {
        columns.push(name?.into());
    }
    Ok(columns)
}

/// Returns the name of a key column, which is [`ROWID`] for the rowid and for its alias.
fn key_name(table: &Table, column: &str) -> Name {
    let is_alias = table
        .rowid_alias
        .is_some_and(|alias| table.columns[alias].name == column);
    if is_alias {
        Name::from(ROWID)
    } else {
        canonical(column)
    }
}

impl SearchInputs<'_> {
    /// Finds each index whose documents can be tied to the rows of tables.
    pub(crate) fn find(&self) -> Result<Searches> {
        let schemas = self.schemas.as_ref().map(|schema| &**schema);
        let all = schemas.map(virtual_tables);
        let mut result = Searches::default();
        if all
            .iter()
            .flat_map(|indexes| indexes.values())
            .all(|index| layout(index).is_none())
        {
            return Ok(result);
        }

        let connections = self.connect()?;

        for decision in self.decisions.iter().filter(|decision| !decision.resolved) {
            let Some(merged) = &decision.merged else {
                continue;
            };
            let name = &merged.table.name;
            let indexes = all.as_ref().map(|indexes| indexes.get(name));
            let defining_side = if decision.make {
                Side::Theirs
            } else {
                Side::Ours
            };
            let Some(index) = indexes[defining_side] else {
                continue;
            };
            let Some((columns, storage)) = layout(index) else {
                continue;
            };
            let is_same = |other: &VirtualTable| {
                other.content.is_spelled_like(&index.content) && layout(other) == layout(index)
            };
            // A version takes part only if it has the index with the same content and layout.
            let versions = ThreeWay::from_fn(|role| {
                indexes[role]
                    .is_some_and(is_same)
                    .then_some(&connections[role])
            });

            // Read the triggers from their side, if the index is theirs or we have not changed
            // ours.
            let triggers = schemas.map(|schema| {
                HashSet::<_>::from_iter(
                    Trigger::writers(schema, name)
                        .into_iter()
                        .map(|(row, _)| &row.sql),
                )
            });
            let has_old_triggers = triggers.base == triggers.ours;
            let side = if decision.make || (has_old_triggers && versions.theirs.is_some()) {
                Side::Theirs
            } else {
                Side::Ours
            };
            let Some(db) = versions[side] else { continue };
            let definition = Definition {
                index,
                columns,
                storage,
                side,
                schema: schemas[side],
                db,
                versions,
            };

            let (links, related) = match storage {
                Storage::Own => definition.links_of_documents(self.rules)?,
                // Without stored documents, a removal needs the very values that were indexed. They
                // are unknown if the index is new, or the two sides' triggers differ.
                _ if decision.make || triggers.ours != triggers.theirs => continue,
                _ => (Vec::from_iter(definition.link_of_words()?), Vec::new()),
            };
            let searches = links
                .into_iter()
                .map(|link| self.search_index(&definition, link, decision));
            let searches = searches.collect::<Result<Option<Vec<_>>>>()?;
            result.add(&definition, searches.unwrap_or_default(), related)?;
        }
        Ok(result)
    }

    /// Returns `None` if the link does not hold in all versions.
    fn search_index(
        &self,
        definition: &Definition<'_>,
        link: Link,
        index_decision: &Decision,
    ) -> Result<Option<SearchIndex>> {
        let is_linked = |table: &Table| table.name == link.table;
        let mut all = self.lineages.iter().map(tables).zip(self.decisions);
        let Some((tables, decision)) =
            all.find(|(tables, _)| tables[definition.side].is_some_and(is_linked))
        else {
            return Ok(None);
        };
        let Some(merged) = &decision.merged else {
            return Ok(None);
        };
        let merged = &merged.table;
        let name = definition.index.table.name.clone();
        let storage = definition.storage;
        let row_columns = Vec::from_iter(merged.columns.iter().map(|column| column.name.clone()));

        let changed_documents = self.changed_documents(definition, &link)?;

        let mut versions = ThreeWay::from_fn(|role| {
            Some(IndexedTable {
                db: definition.versions[role]?.clone(),
                table: tables[role]?.name.clone(),
            })
        });
        // A rowid that is not the table's key may differ between the versions, so the primary key
        // must then identify the row.
        let has_local_keys = link.key == ROWID && has_hidden_rowid(merged);
        if self.is_upgraded && has_local_keys {
            versions.base = None;
        }
        let is_altered = decision.make || tables.ours.is_none_or(|ours| ours.sql != merged.sql);
        let index = SearchIndex {
            identity: if has_local_keys {
                merged
                    .key
                    .iter()
                    .map(|part| row_columns[part.column].clone())
                    .collect()
            } else {
                vec![link.key.clone()]
            },
            // Otherwise TEMP triggers collect the changed keys, and only those are examined.
            examines_all: index_decision.make
                || is_altered
                || versions.base.is_none()
                || rusqlite::version_number() < TEMP_TRIGGERS_VERSION,
            link: Link {
                table: merged.name.clone(),
                ..link
            },
            columns: definition.columns.clone(),
            old_keys: HashMap::new(),
            name,
            storage,
            row_columns,
            versions,
            changed_documents,
        };

        if !is_readable(&index)? {
            return Ok(None);
        }
        let has_key = if index.link.key == ROWID {
            !merged.without_rowid
        } else {
            index.row_columns.contains(&index.link.key)
        };
        Ok(has_key.then_some(index))
    }

    /// Collects their changed documents. If a formula reads another table, collects ours too: the
    /// two sides' changes of that table add up, even in a document that only we changed.
    fn changed_documents(&self, definition: &Definition<'_>, link: &Link) -> Result<Spool> {
        let reads_tables = link
            .formulas
            .iter()
            .flatten()
            .any(|formula| has_keyword(formula, "from"));
        let shadow = Name::from(format!(
            "{}_{}",
            definition.name(),
            definition.storage.shadow()
        ));
        let mut changed_documents = self.changes.theirs.sibling();
        let examined: &[Side] = if reads_tables {
            &Side::BOTH
        } else {
            &[Side::Theirs]
        };
        for &side in examined {
            self.changes[side].for_each(&mut |header, change| {
                if header.name == shadow {
                    changed_documents.push(&header, &change);
                }
            })?;
        }
        Ok(changed_documents)
    }

    /// Opens each version as a draft, which can be read even if it is older than the retention.
    fn connect(&self) -> Result<ThreeWay<Rc<Connection>>> {
        let connections = self
            .snapshots
            .try_map(|snapshot| to_snapshot(&Draft::new(snapshot).finish()))?
            .map(Rc::new);
        // One read transaction for each version serves all later queries.
        for db in connections.iter() {
            db.execute_batch("BEGIN")?;
        }
        Ok(connections)
    }
}

/// Returns true if each version can be read through the link of an index.
fn is_readable(index: &SearchIndex) -> Result<bool> {
    for version in index.versions.iter().flatten() {
        match Reader::new(&version.db, &version.table, index) {
            Ok(reader) if index.storage == Storage::Own || reader.knows_formulas() => {}
            Err(error) if !is_refusal(&error) => return Err(error.into()),
            _ => return Ok(false),
        }
    }
    Ok(true)
}

impl Definition<'_> {
    fn name(&self) -> &Name {
        &self.index.table.name
    }

    /// Returns the statements of all triggers that insert documents, those for new rows first.
    fn inserts(&self) -> Vec<(&Table, Insert)> {
        let mut statements = Vec::new();
        for (row, trigger) in Trigger::writers(self.schema, self.name()) {
            let Some(table) = self.schema.table(&row.table_name) else {
                continue;
            };
            for insert in inserts(&trigger, self.name(), &self.columns) {
                statements.push((&**table, insert));
            }
        }
        statements.sort_by_key(|(_, insert)| !insert.is_on_insert);
        statements
    }

    /// Adds to a link the statement's expression for each column, and its condition.
    fn with_formulas(&self, link: Link, insert: &Insert) -> Link {
        let formulas = self
            .columns
            .iter()
            .map(|column| Some(insert.formula(column)))
            .collect();
        Link {
            formulas,
            condition: Some(insert.condition()),
            ..link
        }
    }

    /// Returns the link of a statement that copies a key of the new row into the document.
    fn link(&self, table: &Table, insert: &Insert) -> Result<Option<Link>> {
        let keys = unique_columns(self.db, &table.name)?;
        // A statement that sets the document's rowid can only link by that, which is `None` here.
        let searched_columns = if insert.value(ROWID).is_some() {
            0
        } else {
            self.columns.len()
        };
        let columns = (0..searched_columns).map(Some);
        let copies = [None].into_iter().chain(columns).filter_map(|column| {
            let value = insert.value(column.map_or(ROWID, |n| &self.columns[n]))?;
            let key = key_name(table, value.copied_column.as_ref()?);
            Some((keys.iter().position(|unique| *unique == key)?, column, key))
        });
        // Prefer the earliest of the table's keys: the rowid, and then the primary key.
        let link = copies.min().map(|(_, column, key)| Link {
            table: table.name.clone(),
            key,
            column,
            ..Link::default()
        });
        Ok(link.map(|link| self.with_formulas(link, insert)))
    }

    /// Returns the link of an index that does not store its documents. Removing one needs exactly
    /// the indexed values, so triggers must keep them equal to one function of the row.
    fn link_of_words(&self) -> Result<Option<Link>> {
        let inserts = self.inserts();
        let Some((table, first)) = inserts.first() else {
            return Ok(None);
        };
        // All triggers must be on one table, one of them must handle updates, and all must insert
        // the same values, which read no other table.
        let is_exact = Trigger::writers(self.schema, self.name())
            .iter()
            .all(|(row, _)| row.table_name == table.name)
            && inserts.iter().any(|(_, insert)| !insert.is_on_insert)
            && inserts
                .iter()
                .all(|(_, insert)| insert.has_values_of(first, &self.columns))
            && !self
                .columns
                .iter()
                .any(|column| has_keyword(&first.formula(column), "from"));
        let link = self.link(table, first)?;
        Ok(link.filter(|link| is_exact && link.column.is_none()))
    }

    /// Returns the links of an index that stores its documents, and all tables whose text it has.
    fn links_of_documents(&self, rules: &Rules) -> Result<(Vec<Link>, Vec<Name>)> {
        let inserts = self.inserts();
        let mut links = Vec::<(Link, &Insert)>::new();
        let mut related = Vec::from_iter(inserts.iter().map(|(table, _)| table.name.clone()));
        for (table, insert) in &inserts {
            if links.iter().all(|(link, _)| link.table != table.name)
                && let Some(link) = self.link(table, insert)?
            {
                links.push((link, insert));
            }
        }
        let links = match &links[..] {
            // No trigger ties the documents to a table, so only a rule can.
            [] => {
                let link = self.declared_link(rules, &inserts);
                if let Some(link) = &link {
                    related.push(link.table.clone());
                }
                Vec::from_iter(link)
            }
            [(link, _)] => vec![link.clone()],
            // Several tables share the index, so one of its columns must distinguish them.
            _ => (0..self.columns.len())
                .find_map(|n| self.by_kind(&links, n))
                .unwrap_or_default(),
        };
        Ok((links, related))
    }

    /// Returns the link of the rule 'indexed by', with the formulas of a trigger if there is one.
    fn declared_link(&self, rules: &Rules, inserts: &[(&Table, Insert)]) -> Option<Link> {
        let (table, key, column) = rules.indexed_by(self.name())?;
        let table = self.schema.table(table)?;
        // A rule for the whole table names no column, and means the rowid.
        let key = if key.is_empty() {
            Name::from(ROWID)
        } else {
            key_name(table, key)
        };
        let column = column.and_then(|name| self.columns.iter().position(|column| column == name));
        let link = Link {
            table: table.name.clone(),
            key,
            column,
            formulas: vec![None; self.columns.len()],
            ..Link::default()
        };
        match inserts.iter().find(|(source, _)| source.name == table.name) {
            Some((_, insert)) => Some(self.with_formulas(link, insert)),
            None => Some(link),
        }
    }

    /// Returns the links of several tables, if each writes a literal of its own to `column`.
    fn by_kind(&self, links: &[(Link, &Insert)], column: usize) -> Option<Vec<Link>> {
        let mut seen = HashSet::new();
        let mut distinct = Vec::new();
        for (link, insert) in links {
            let value = insert.value(&self.columns[column])?;
            if !value.is_literal || link.column.is_none() || !seen.insert(&value.sql) {
                return None;
            }
            distinct.push(Link {
                kind: Some((column, value.sql.clone())),
                ..link.clone()
            });
        }
        Some(distinct)
    }

    /// Returns false if their side has documents of a kind that belongs to none of the tables.
    /// The *kind* of a document is the literal that tells the tables of a shared index apart.
    fn is_covered_by(&self, searches: &[SearchIndex]) -> Result<bool> {
        if searches.len() <= 1 {
            return Ok(true);
        }
        let Some(db) = self.versions.theirs else {
            return Ok(true);
        };
        // Compare the number of all documents with the sum of the numbers of each kind.
        let mut sql = sql!(
            "SELECT (SELECT count(*) FROM {}) = 0",
            shadow_table(self.name(), "content")
        );
        for search in searches {
            let Some(theirs) = &search.versions.theirs else {
                continue;
            };
            sql.push(sql!(
                " + (SELECT count(*) FROM ({}))",
                Reader::new(db, &theirs.table, search)?.documents_sql
            ));
        }
        Ok(db.query_row(&sql, [], |row| row.get(0))?)
    }
}

impl Searches {
    /// Adds the `searches` of one index if they cover all its documents. Otherwise the index cannot
    /// be updated by key, so this remembers its `related` tables, in case their rows get new ids.
    fn add(
        &mut self,
        definition: &Definition<'_>,
        searches: Vec<SearchIndex>,
        related: Vec<Name>,
    ) -> Result<()> {
        if searches.is_empty() || !definition.is_covered_by(&searches)? {
            for table in related {
                self.unlinked.push((definition.name().clone(), table));
            }
        } else {
            self.indexes.extend(searches);
        }
        Ok(())
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.indexes.iter().any(|index| index.name == name)
    }

    /// Adds the indexes to a plan whose rows have been renumbered.
    pub(crate) fn add_to(mut self, plan: &mut MergePlan) {
        // An index needs only one treatment: its own triggers, this update, or a rebuild.
        self.indexes.retain(|index| {
            !plan
                .index_triggers
                .iter()
                .any(|trigger| Trigger::read(&trigger.sql).writes_to(&index.name))
        });
        plan.indexes
            .retain(|index| index.step != IndexStep::Rebuild || !self.contains(&index.table));

        // Tell each index under which ids our renumbered rows have their documents.
        for index in self
            .indexes
            .iter_mut()
            .filter(|index| index.link.key == ROWID)
        {
            let Some(ours) = &index.versions.ours else {
                continue;
            };
            let rows = plan.renumbered.iter().filter(|row| row.table == ours.table);
            index.old_keys = rows.map(|row| (row.new, row.old)).collect();
        }

        // An index without a link is harmless unless rows of its table get new ids.
        self.unlinked.retain(|(_, table)| {
            plan.renumbered
                .iter()
                .any(|row| table.is_spelled(&row.table))
        });
        self.unlinked.dedup_by(|one, other| one.0 == other.0);
        for (index, table) in &self.unlinked {
            let reason = format!(
                "rows of \"{table}\" need new ids, but it is unknown which documents belong to them; fill the index \
                 with triggers that copy the id, or merge without the rule or the option 'renumber'"
            );
            plan.refusals
                .push(Conflict::of_virtual_table(index, &reason));
        }
        plan.searches = self.indexes;
    }
}

//! Decides when a mirror in a lake publishes to [Iceberg](maniac_iceberg), and which of its tables.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_iceberg::{Listing, Publication, Publisher, Relation, Rows};
use maniac_model::error::Result;
use maniac_model::sql::Name;
use maniac_sink::{Connection, Target};
use maniac_views::stored_view_names;

use crate::applier::{Applier, Revision};
use crate::definition::Definition;

/// The longest time for which a superseded snapshot is kept. It holds files that the lake has
/// compacted, so it is much shorter than the lake's own retention.
const MAX_RETENTION: Duration = Duration::from_secs(60 * 60);

/// The publisher of a mirror, and how far it has got.
pub(crate) struct IcebergExport {
    publisher: Publisher,
    /// The hot tier, if the mirror is a lake tier. It has the materialized views.
    hot: Option<Target>,
    attempted: Option<Revision>,
    published: Option<Revision>,
}

impl IcebergExport {
    /// Returns `None` unless the mirror is in a lake and publishes. `enable` turns publishing on or
    /// off, and `None` leaves it as it is.
    pub(crate) fn open(
        connection: &Connection,
        enable: Option<bool>,
        hot: Option<&Target>,
        listing: Arc<Listing>,
    ) -> Result<Option<IcebergExport>> {
        let publisher = Publisher::open(connection, enable, listing)?;
        let hot = hot.cloned();
        Ok(publisher.map(|publisher| IcebergExport {
            publisher,
            hot,
            attempted: None,
            published: None,
        }))
    }

    /// Returns true if the mirror has changed since the last attempt to publish.
    pub(crate) fn is_due(&self, applier: &Applier) -> bool {
        self.attempted != Some(applier.revision())
    }

    /// Makes the next publication read the views again, which change in the hot tier on their own.
    pub(crate) fn invalidate(&mut self) {
        self.published = None;
    }

    /// Publishes the lake. `retention` overrides how long snapshots are kept. The
    /// mirror's status shows the outcome.
    pub(crate) fn publish(
        &mut self,
        applier: &mut Applier,
        retention: Option<Duration>,
    ) -> Result<()> {
        let outcome = self.try_publish(applier, retention);
        self.attempted = Some(applier.revision());
        self.publisher.report(applier.connection(), outcome)
    }

    /// Publishes all tables as new ones, and releases every file of the earlier publications. Even
    /// the manifests of a current snapshot have the bounds of the files that it has removed.
    pub(crate) fn publish_anew(&mut self, applier: &mut Applier) -> Result<()> {
        self.publisher.start_over(applier.connection())?;
        self.invalidate();
        self.publish(applier, None)
    }

    fn try_publish(&mut self, applier: &mut Applier, retention: Option<Duration>) -> Result<()> {
        applier.reconcile()?;
        let publication = Publication {
            version: applier.version(),
            relations: self.relations(applier)?,
            has_changes: self.published != Some(applier.revision()),
            retention: retention.unwrap_or(applier.options().maintenance.keep.min(MAX_RETENTION)),
        };
        self.publisher.publish(applier.connection(), &publication)?;
        self.published = Some(applier.revision());
        Ok(())
    }

    /// Lists the tables, the histories and the materialized views.
    fn relations(&self, applier: &Applier) -> Result<Vec<Relation>> {
        let Connection {
            session, target, ..
        } = applier.connection();
        let state = applier.state();
        let in_lake = |name: Name, version: Version| Relation {
            name: name.into(),
            rows: Rows::Lake(version),
        };
        let names = state
            .tables
            .iter()
            .map(|table| table.name.clone())
            .chain(state.history_names());
        let mut relations: Vec<Relation> = names.map(|name| in_lake(name, state.version)).collect();
        let Some(hot) = &self.hot else {
            relations.extend(
                stored_view_names(session, target)?
                    .into_iter()
                    .map(|name| in_lake(name, state.version)),
            );
            return Ok(relations);
        };

        // Histories are maintained in the hot tier. The lake has their backup, at a version of its
        // own.
        if let Some(backup) = Definition::of_tiers(session, target)? {
            for history in backup.histories(session, target) {
                if backup.records(&history.name) {
                    relations.push(in_lake(history.name, Version(backup.version)));
                }
            }
        }
        let views = stored_view_names(session, hot)?.into_iter();
        let lake_views = applier.materialized_views();
        for name in views {
            // The lake tier maintains partitioned views itself. The rows of all others come from
            // the hot tier.
            let is_in_lake = lake_views
                .iter()
                .any(|view| view.name == name && view.is_live && !view.partition_by.is_empty());
            if is_in_lake {
                relations.push(in_lake(name, state.version));
            } else {
                relations.push(Relation {
                    name: name.into(),
                    rows: Rows::Hot(hot.clone()),
                });
            }
        }
        Ok(relations)
    }
}

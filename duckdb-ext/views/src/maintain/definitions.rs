//! The definitions of a mirror's materialized views, from which another mirror can create them.
//!
//! The views that are named with [`SHADOW`](super::view::SHADOW) or [`OLD`](super::view::OLD) are
//! internal.

use serde::{Deserialize, Serialize};

use super::catalog::{self, StoredView};
use super::renames::Renames;
use super::view::{NO_TABLE, View, ViewRequest, is_shadow_or_old};
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::sql::Name;
use maniac_sink::Target;

/// The queries of a mirror's views and the table renames that they depend on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ViewDefinitions {
    pub(super) views: Vec<StoredView>,
    pub(super) renames: Renames,
}

impl ViewDefinitions {
    /// Reads the definitions, including those of shadows and retained old versions.
    ///
    /// # Errors
    /// Fails if the mirror's metadata tables cannot be read.
    pub fn read(session: &Session, target: &Target) -> Result<ViewDefinitions> {
        let views = catalog::read(session, target)?.into_iter();
        // Keep only the definition. Tables, versions and failures belong to this mirror.
        let views = views
            .map(|view| StoredView {
                backing_table: String::new(),
                stopped: None,
                version: None,
                steps: Vec::new(),
                ..view
            })
            .collect();
        Ok(ViewDefinitions {
            views,
            renames: Renames::read(session, target)?,
        })
    }

    /// Returns the name and the query of each view.
    pub fn queries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.views
            .iter()
            .map(|view| (view.name.as_str(), view.sql.as_str()))
    }

    /// Returns the names of the views with partition keys.
    pub fn partitioned_names(&self) -> impl Iterator<Item = Name> {
        let views = self
            .views
            .iter()
            .filter(|view| !view.partition_by.is_empty());
        views.map(|view| Name::from(&view.name))
    }

    /// Returns true if a view has this definition.
    pub fn contains(&self, request: &ViewRequest<'_>) -> bool {
        let mut views = self.views.iter().cloned().map(View::from_stored);
        views.any(|view| view.request() == *request)
    }

    /// Returns true if there is no view.
    pub fn is_empty(&self) -> bool {
        self.views.is_empty()
    }
}

/// Returns the names of a mirror's views that store rows and are being maintained, except shadows
/// and retained old versions.
///
/// # Errors
/// Fails if the table of definitions cannot be read.
pub fn stored_view_names(session: &Session, target: &Target) -> Result<Vec<Name>> {
    // A refresh interval of 0 marks a plain view, and a view without a backing table is not built
    // yet.
    let views = catalog::read(session, target)?.into_iter().filter(|view| {
        !is_shadow_or_old(&view.name)
            && view.stopped.is_none()
            && !view.backing_table.is_empty()
            && view.backing_table != NO_TABLE
            && view.refresh != Some(0)
    });
    Ok(views.map(|view| view.name.into()).collect())
}

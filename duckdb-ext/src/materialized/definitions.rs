//! The definitions of a mirror's materialized views, from which another mirror can create them.

use serde::{Deserialize, Serialize};

use super::kept::{OLD, SHADOW};
use super::renames::Renames;
use super::store::{self, Stored};
use crate::error::Result;
use crate::host::Session;
use crate::target::Target;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ViewDefinitions {
    pub(super) views: Vec<Stored>,
    pub(super) renames: Renames,
}

impl ViewDefinitions {
    pub fn read(session: &Session, target: &Target) -> Result<ViewDefinitions> {
        let views = store::read(session, target)?
            .into_iter()
            .filter(|view| ![OLD, SHADOW].iter().any(|prefix| view.name.starts_with(prefix)));
        let views = views.map(|view| Stored { kept_in: String::new(), stopped: None, ..view }).collect();
        Ok(ViewDefinitions { views, renames: Renames::read(session, target)? })
    }

    pub fn is_empty(&self) -> bool {
        self.views.is_empty()
    }
}

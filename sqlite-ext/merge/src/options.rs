//! The options of a merge, a revert or a pull.

use std::collections::BTreeMap;

use crate::conflict::Policy;
use crate::error::{MergeError, Result};
use crate::planner::{Rename, Scope};

/// The caller's choices for a merge.
#[derive(Clone)]
pub struct Options {
    pub(crate) policy: Policy,
    /// True to give our row a new id if both sides inserted a row under one automatic id.
    pub(crate) renumbers: bool,
    /// True if the caller has asked for that, and it is not just the default.
    pub(crate) insists_on_renumbering: bool,
    /// True to report the result without changing anything.
    pub is_dry_run: bool,
    pub(crate) renames: Vec<Rename>,
    /// True if a revert may undo a version that stands for several transactions.
    pub(crate) allows_several: bool,
    /// Present for a repair.
    pub(crate) scope: Option<Scope>,
}

impl Options {
    /// Parses `on_conflict`, a list of words such as 'theirs, dry run'. `renumbers` is the default.
    ///
    /// # Errors
    /// `BadArgument` for an unknown word, or for several policies.
    pub fn parse(text: Option<&str>, mut renumbers: bool) -> Result<Options> {
        let (mut policies, mut is_dry_run, mut insists_on_renumbering) = (Vec::new(), false, false);
        let mut allows_several = false;
        for word in text.into_iter().flat_map(|text| text.split(',')) {
            match word.trim().to_ascii_lowercase().as_str() {
                "abort" => policies.push(Policy::Abort),
                "theirs" => policies.push(Policy::Theirs),
                "ours" => policies.push(Policy::Ours),
                "renumber" => (renumbers, insists_on_renumbering) = (true, true),
                "keep ids" => (renumbers, insists_on_renumbering) = (false, false),
                "dry run" => is_dry_run = true,
                "several" => allows_several = true,
                other => {
                    return Err(MergeError::BadArgument(format!(
                        "on_conflict must be 'abort', 'ours' or 'theirs', not '{other}'; it can also list 'renumber', \
                         'keep ids' and 'dry run', with commas"
                    )));
                }
            }
        }
        if policies.len() > 1 {
            return Err(MergeError::BadArgument(
                "on_conflict can have only one of 'abort', 'ours' and 'theirs'".into(),
            ));
        }
        Ok(Options {
            policy: policies.pop().unwrap_or(Policy::Abort),
            renumbers,
            insists_on_renumbering,
            is_dry_run,
            renames: Vec::new(),
            allows_several,
            scope: None,
        })
    }

    /// Adds the renames of a JSON object.
    ///
    /// # Errors
    /// `BadArgument` unless the object maps names to names.
    pub fn with_renames(self, json: Option<&str>) -> Result<Options> {
        let renames: BTreeMap<String, String> = serde_json::from_str(json.unwrap_or("{}")).map_err(|error| {
            MergeError::BadArgument(format!(
                r#"renames must be a JSON object such as {{"users.city": "town"}}: {error}"#
            ))
        })?;
        Ok(Options { renames: renames.into_iter().map(|(from, to)| Rename { from, to }).collect(), ..self })
    }
}

//! The options of a merge, a revert or a pull.

use std::collections::BTreeMap;

use maniac_history::Rename;

use crate::conflict_report::Policy;
use crate::errors::{VfsError, VfsResult};

#[derive(Clone)]
pub struct Options {
    pub policy: Policy,
    /// True to give our row a new id if both sides inserted a row under one automatic id.
    pub renumbers: bool,
    /// True if the caller has asked for that, and it is not just the default.
    pub insists_on_renumbering: bool,
    pub is_dry_run: bool,
    pub renames: Vec<Rename>,
}

impl Options {
    /// Parses `on_conflict`, a list of words such as 'theirs, dry run'. `renumbers` is the default.
    pub fn parse(text: Option<&str>, mut renumbers: bool) -> VfsResult<Options> {
        let (mut policies, mut is_dry_run, mut insists_on_renumbering) = (Vec::new(), false, false);
        for word in text.into_iter().flat_map(|text| text.split(',')) {
            match word.trim().to_ascii_lowercase().as_str() {
                "abort" => policies.push(Policy::Abort),
                "theirs" => policies.push(Policy::Replace),
                "ours" => policies.push(Policy::Omit),
                "renumber" => (renumbers, insists_on_renumbering) = (true, true),
                "keep ids" => (renumbers, insists_on_renumbering) = (false, false),
                "dry run" => is_dry_run = true,
                other => {
                    return Err(VfsError::input(format!(
                        "on_conflict must be 'abort', 'ours' or 'theirs', not '{other}'; it can also list 'renumber', \
                         'keep ids' and 'dry run', with commas"
                    )));
                }
            }
        }
        if policies.len() > 1 {
            return Err(VfsError::input("on_conflict can have only one of 'abort', 'ours' and 'theirs'"));
        }
        Ok(Options {
            policy: policies.pop().unwrap_or(Policy::Abort),
            renumbers,
            insists_on_renumbering,
            is_dry_run,
            renames: Vec::new(),
        })
    }

    /// Adds the renames of a JSON object.
    pub fn with_renames(self, json: Option<&str>) -> VfsResult<Options> {
        let renames: BTreeMap<String, String> = serde_json::from_str(json.unwrap_or("{}")).map_err(|error| {
            VfsError::input(format!(r#"renames must be a JSON object such as {{"users.city": "town"}}: {error}"#))
        })?;
        Ok(Options { renames: renames.into_iter().map(|(from, to)| Rename { from, to }).collect(), ..self })
    }
}

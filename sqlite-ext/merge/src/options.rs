//! The options of a merge, a revert or a pull.

use std::collections::BTreeMap;

use crate::conflict::Policy;
use crate::error::{MergeError, Result};
use crate::planner::{Rename, Scope};
use crate::rules::Rule;

/// The tables in which a row gets a new id if both sides have inserted a row under one id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Renumbers {
    /// Those with the rule 'renumber'.
    #[default]
    Declared,
    /// All tables, as the option 'renumber' asks.
    All,
    /// No table, because their rows may be copies of ours.
    Nothing,
}

/// The caller's choices for a merge.
#[derive(Clone, Default)]
pub struct Options {
    pub(crate) policy: Policy,
    pub(crate) renumbers: Renumbers,
    /// True to report the result without changing anything.
    pub is_dry_run: bool,
    pub(crate) renames: Vec<Rename>,
    /// The rules for this call alone, with their targets.
    pub(crate) rules: Vec<(String, Rule)>,
    /// True if a revert may undo a version that stands for several transactions.
    pub(crate) allows_several: bool,
    /// See [`Scope::is_forced`].
    pub(crate) is_forced: bool,
    /// True if the source may have some of our own changes, as after a restore.
    pub(crate) may_repeat: bool,
    /// True if a pull merges different schemas, as a merge of branches does.
    pub(crate) merges_schemas: bool,
    /// True if the result may violate foreign keys, as far as no policy causes that.
    pub ignores_foreign_keys: bool,
    /// Present for an undo.
    pub(crate) scope: Option<Scope>,
}

impl Options {
    /// Parses `on_conflict`, a list of words such as 'theirs, dry run, notes.views=sum'.
    ///
    /// # Errors
    /// `BadArgument` for an unknown word or rule, or for several policies.
    pub fn parse(text: Option<&str>) -> Result<Options> {
        let mut options = Options::default();
        let mut policies = Vec::new();
        for word in text.into_iter().flat_map(words) {
            // A word with `=` is a rule for this call alone.
            if let Some((target, rule)) = word.split_once('=') {
                match Rule::parse(rule).map_err(MergeError::BadArgument)? {
                    // This rule must also hold for pushes, so it cannot be given for one call.
                    Rule::Local => {
                        return Err(MergeError::BadArgument(
                            "declare 'local' with maniac_merge_rule".into(),
                        ));
                    }
                    rule => options.rules.push((target.trim().to_owned(), rule)),
                }
                continue;
            }
            match word.trim().to_ascii_lowercase().as_str() {
                "abort" => policies.push(Policy::Abort),
                "theirs" => policies.push(Policy::Theirs),
                "ours" => policies.push(Policy::Ours),
                "renumber" => options.renumbers = Renumbers::All,
                "dry run" => options.is_dry_run = true,
                "ignore foreign keys" => options.ignores_foreign_keys = true,
                "merge schemas" => options.merges_schemas = true,
                "force" => options.is_forced = true,
                "several" => options.allows_several = true,
                other => {
                    return Err(MergeError::BadArgument(format!(
                        "on_conflict must be 'abort', 'ours' or 'theirs', not '{other}'; it can also list 'renumber', \
                         'dry run', 'ignore foreign keys' and rules such as 'notes.views=sum', with commas"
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
            policy: policies.pop().unwrap_or_default(),
            ..options
        })
    }

    /// Adds the renames of a JSON object.
    ///
    /// # Errors
    /// `BadArgument` unless the object maps names to names.
    pub fn with_renames(self, json: Option<&str>) -> Result<Options> {
        let renames: BTreeMap<String, String> = serde_json::from_str(json.unwrap_or("{}"))
            .map_err(|error| {
                MergeError::BadArgument(format!(
                    r#"renames must be a JSON object such as {{"users.city": "town"}}: {error}"#
                ))
            })?;
        Ok(Options {
            renames: renames
                .into_iter()
                .map(|(from, to)| Rename {
                    from: from.into(),
                    to: to.into(),
                })
                .collect(),
            ..self
        })
    }
}

/// Splits a list at the commas that are outside quotes and parentheses.
fn words(text: &str) -> impl Iterator<Item = &str> {
    // This is the character that ends the current quote or parenthesis.
    let mut closing = None;
    text.split(move |letter| {
        closing = match (closing, letter) {
            (None, '(') => Some(')'),
            (None, '\'' | '"') => Some(letter),
            _ => closing.filter(|end| *end != letter),
        };
        closing.is_none() && letter == ','
    })
}

//! Decides which of the mirrors that run or are stored under a name a call means.

use std::sync::Arc;

use maniac_base::Kind;
use maniac_model::config::{Attachment, Options};
use maniac_model::error::{Error, Result};
use maniac_model::sql::Name;

use super::given::Call;
use crate::mirror::Mirror;
use crate::stored::{Database, StoredMirror};

/// A mirror or a set of tenants that a call resumes.
pub struct Existing {
    /// Its source and options. They name the databases in which it was found.
    pub attachment: Attachment,
    /// The databases and lakes whose tables would stop changing if the call chose others.
    homes: Vec<Name>,
    /// One of those that is attached read-only.
    read_only_home: Option<Name>,
    /// True if the attachment was read from a lake, which others may have written.
    pub is_from_lake: bool,
    /// The highest number of moves among all schemas with its name.
    last_generation: u32,
}

/// One schema that has the name.
pub struct Candidate {
    /// The database or lake of the schema.
    pub database: Database,
    /// The name of the schema.
    pub name: Name,
    /// `None` if the stored options are unreadable.
    pub attachment: Option<Attachment>,
}

impl Candidate {
    /// Reads the options of a stored mirror. With `resync`, invalid ones count as lost.
    pub(super) fn of_mirror(stored: StoredMirror, is_resync: bool) -> Result<Candidate> {
        // The attach itself repairs an unreadable state row, or explains what is lost.
        let attachment = match stored.state.map(|state| state.attachment()) {
            Ok(Ok(attachment)) => Some(attachment),
            Ok(Err(error)) if !is_resync => {
                return Err(Error::input(format!(
                    "the options that {}.{} has stored are not valid ({error}): give the source and all options, \
                     with resync := true",
                    stored.database.name, stored.name
                )));
            }
            Err(error @ Error::NewerFormat(_)) => return Err(error),
            Ok(Err(_)) | Err(_) => None,
        };
        Ok(Candidate {
            database: stored.database,
            name: stored.name,
            attachment,
        })
    }

    fn generation(&self) -> u32 {
        self.attachment
            .as_ref()
            .map_or(0, |attachment| attachment.generation)
    }

    /// Returns true if it is one of two tiers. A tier whose options are unknown may be one.
    fn may_be_tier(&self) -> bool {
        self.attachment.as_ref().is_none_or(Attachment::may_be_tier)
    }

    /// Returns true if the call names the database or lake of this schema.
    fn is_named_in(&self, given: &Options) -> bool {
        let named = [&given.mirror.lake, &given.mirror.database];
        named
            .into_iter()
            .flatten()
            .any(|name| *name == self.database.name)
    }
}

impl Existing {
    /// Describes a mirror that this process runs.
    pub(super) fn of_running(mirror: &Arc<Mirror>) -> Existing {
        Existing::of_attachment(mirror.attachment.clone())
    }

    /// Describes what this process has attached, and therefore trusts.
    pub fn of_attachment(attachment: Attachment) -> Existing {
        let section = &attachment.options.mirror;
        let homes = [&section.database, &section.lake]
            .into_iter()
            .flatten()
            .map(Name::from)
            .collect();
        Existing {
            homes,
            read_only_home: None,
            is_from_lake: false,
            last_generation: attachment.generation,
            attachment,
        }
    }

    /// Chooses among the schemas with one name, which are ordered with native tables first. Returns
    /// `None` if there is no schema.
    ///
    /// # Errors
    /// Fails if they are independent mirrors, and the call names none of their databases.
    pub fn choose(mut candidates: Vec<Candidate>, given: &Options) -> Result<Option<Existing>> {
        let Some(last_generation) = candidates.iter().map(Candidate::generation).max() else {
            return Ok(None);
        };
        // A move leaves the old tables behind, so ignore the schemas of earlier generations.
        candidates.retain(|candidate| {
            candidate.attachment.is_none() || candidate.generation() == last_generation
        });
        // A native schema and one in a lake may be the two tiers of one mirror. Among independent
        // mirrors, the call must choose by naming a database.
        if !is_one_mirror(&candidates) {
            let all = Vec::from_iter(
                candidates
                    .iter()
                    .map(|candidate| candidate.database.name.clone()),
            );
            let name = candidates[0].name.clone();
            candidates.retain(|candidate| candidate.is_named_in(given));
            if candidates.is_empty() {
                return Err(Error::with_kind(
                    Kind::Exists,
                    format!(
                        "each of {} has its own mirror named {name}: choose one with lake := '...' or \
                         database := '...', and drop the schema of the other",
                        Name::join(&all, " and ")
                    ),
                ));
            }
        }

        // Take the source from the first tier that can be read. A native one is preferred, since
        // others may write a lake.
        let readable = candidates
            .iter()
            .find(|candidate| candidate.attachment.is_some());
        let origin = readable.unwrap_or(&candidates[0]);
        let mut attachment = origin.attachment.clone().unwrap_or_default();
        attachment.generation = last_generation;
        if let [_, lake] = candidates.as_slice()
            && lake.database.is_lake()
            && let Some(owned) = &lake.attachment
        {
            take_options(&mut attachment, owned);
        }
        // The databases may be attached under other aliases now, so update their names in the
        // options.
        locate(&mut attachment.options, &candidates);

        let databases = candidates.iter().map(|candidate| &candidate.database);
        let read_only = databases.clone().find(|database| database.is_read_only);
        Ok(Some(Existing {
            attachment,
            homes: databases.map(|database| database.name.clone()).collect(),
            read_only_home: read_only.map(|database| database.name.clone()),
            is_from_lake: origin.database.is_lake(),
            last_generation,
        }))
    }

    /// Returns the generation that the mirror has once it is attached with these options.
    ///
    /// # Errors
    /// Fails if they leave one of its databases, or if the mirror has already moved to one that is
    /// missing, unless the call allows a move. Always fails if one of them is read-only.
    pub fn generation_in(&self, options: &Options, call: &Call) -> Result<u32> {
        let name = options.mirror.schema.as_deref().unwrap_or_default();
        if let Some(home) = &self.read_only_home {
            // A move could neither inherit the mappings from there, nor mark the old tables.
            return Err(Error::input(format!(
                "the mirror {name} is in {home}, which is attached read-only: attach that for writing, to \
                 resume or move the mirror. For a second mirror, choose another name with schema := '...'"
            )));
        }
        if let Some(successor) = &self.attachment.moved_to {
            // This schema lacks the mappings that were changed since, such as an exclusion.
            if call.may_move() && call.config.is_some() {
                // The successor has the next generation and must lose if it is attached again, so
                // skip that generation.
                return Ok(self.last_generation.saturating_add(2));
            }
            return Err(Error::not_found(format!(
                "the mirror {name} has moved to {successor}, which is not attached or no longer has it: \
                 ATTACH that first. If it is lost, so are all changes of the mappings since the move. To move the \
                 mirror back, add move := true, and give the mappings with config := ...; maniac_config('{name}') \
                 has those from before the move"
            )));
        }

        let chosen = Vec::from_iter(
            [&options.mirror.database, &options.mirror.lake]
                .into_iter()
                .flatten()
                .map(Name::from),
        );
        // If the options keep all homes, the call is no move.
        let Some(abandoned) = self.homes.iter().find(|home| !chosen.contains(home)) else {
            return Ok(self.last_generation);
        };
        if call.may_move() {
            return Ok(self.last_generation.saturating_add(1));
        }
        Err(Error::with_kind(
            Kind::Exists,
            format!(
                "the mirror {name} is in {abandoned}, and this call would continue it only in {}. To resume it, leave \
                 lake, database and tiered out. To move it, detach it if it runs, and add \
                 move := true, after which the tables of {abandoned}.{name} stop changing. For a second \
                 mirror, choose another name with schema := '...'",
                Name::join(&chosen, " and ")
            ),
        ))
    }
}

/// Replaces the options of a hot tier with those of its lake, which owns them. The paths that open
/// the source stay, since others may write a lake.
fn take_options(hot: &mut Attachment, lake: &Attachment) {
    let cached = std::mem::replace(&mut hot.options, lake.options.clone());
    hot.options.mirror.keyfile = cached.mirror.keyfile;
    hot.options.mirror.store_dir = cached.mirror.store_dir;
}

/// Returns true for a single schema, and for a native one and one in a lake that may be two tiers.
fn is_one_mirror(candidates: &[Candidate]) -> bool {
    match candidates {
        [_] => true,
        [hot, lake] => {
            !hot.database.is_lake()
                && lake.database.is_lake()
                && hot.may_be_tier()
                && lake.may_be_tier()
        }
        _ => false,
    }
}

/// Makes the options name the databases as they are attached now, perhaps under other aliases.
fn locate(options: &mut Options, candidates: &[Candidate]) {
    options
        .mirror
        .schema
        .get_or_insert_with(|| candidates[0].name.to_string());
    // Without a native tier to resume, a new one goes to the default database.
    options.mirror.database = None;
    for candidate in candidates {
        let name = Some(candidate.database.name.to_string());
        if candidate.database.is_lake() {
            options.mirror.lake = name;
        } else {
            options.mirror.database = name;
        }
    }
    // Two schemas are two tiers, even if their options were lost.
    if let [hot, lake] = candidates
        && !hot.database.is_lake()
        && lake.database.is_lake()
    {
        options.tiers.tiered = Some(true);
    }
}

//! The position of an event, from which a consumer resumes. `docs/format.md` specifies its text.
//!
//! A position has the form `e2:source-options:version:time`, which names a step. Within a step,
//! `:origin:events:checksum` follows. The options are the encoding's letters and the hashes of the
//! selected tables.

use std::str::FromStr;

use maniac_base::Version;

use super::format::Encoding;
use super::json::push_integer;
use super::selection::TableSelection;
use crate::HistoryError;

/// Starts every position. No tag or time starts like this.
const PREFIX: &str = "e2:";

/// The state that a step starts from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StepOrigin {
    /// The consumer has this version, so the step is a transaction.
    Version(Version),
    /// The consumer has nothing, and gets all tables.
    Snapshot,
    /// The consumer's tables are outdated, so the snapshot truncates them first.
    Replacement,
    /// The consumer gets only the definitions of the tables.
    Schema,
    /// The consumer has the step's version, but of other tables.
    Selection {
        previous: TableSelection,
        has_rows: bool,
    },
}

/// Identifies a step: the events that take a consumer to one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StepId {
    /// The checksum of the ids of the store and the branch.
    pub source: u64,
    pub encoding: Encoding,
    pub selection: TableSelection,
    pub version: Version,
    /// The commit time in milliseconds since the Unix epoch, or 0 if its entry was pruned. It
    /// distinguishes the versions that a restored store has numbered again.
    pub time_ms: i64,
}

/// How much of a step has been delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StepProgress {
    pub origin: StepOrigin,
    pub events: u64,
    /// The checksum of the changes in these events.
    pub checksum: u64,
}

/// The position after an event. Its text comes with the event, and a consumer resumes from it. It
/// also records the tables and the encoding that the event was sent in.
///
/// A position is *lost* if the history cannot continue from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub step: StepId,
    /// `None` after the step's last event.
    pub progress: Option<StepProgress>,
}

impl Position {
    /// Returns true if an argument is to be parsed as a position, and not as a version.
    pub(crate) fn is_meant(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    /// Returns `None` if the text is malformed.
    fn parse(text: &str) -> Option<Position> {
        let fields: Vec<&str> = text.strip_prefix(PREFIX)?.split(':').collect();
        let ([publication, version, time_ms], rest) = fields.split_first_chunk()?;
        let progress = match rest {
            [] => None,
            [origin, events, checksum] => {
                let origin = match *origin {
                    "s" => StepOrigin::Snapshot,
                    "r" => StepOrigin::Replacement,
                    "n" => StepOrigin::Schema,
                    // The selection has changed, with the tables' rows (`t`) or with only their
                    // definitions (`d`). The previous selection follows the letter.
                    _ if origin.starts_with(['t', 'd']) => StepOrigin::Selection {
                        previous: TableSelection::parse(&origin[1..])?,
                        has_rows: origin.starts_with('t'),
                    },
                    version => StepOrigin::Version(Version(version.parse().ok()?)),
                };
                Some(StepProgress {
                    origin,
                    events: events.parse().ok()?,
                    checksum: checksum.parse().ok()?,
                })
            }
            _ => return None,
        };

        let (source, options) = publication.split_once('-')?;
        let (encoding, selection) = Encoding::of_letters(options)?;
        let selection = TableSelection::parse(selection)?;
        let source = u64::from_str_radix(source, 16).ok()?;
        let version = Version(version.parse().ok()?);
        Some(Position {
            step: StepId {
                source,
                encoding,
                selection,
                version,
                time_ms: time_ms.parse().ok()?,
            },
            progress,
        })
    }
}

impl FromStr for Position {
    type Err = HistoryError;

    fn from_str(text: &str) -> Result<Position, HistoryError> {
        let invalid =
            || format!("\"{text}\" is not a position: copy the whole position of an event");
        Position::parse(text).ok_or_else(|| HistoryError::BadEventOption(invalid()))
    }
}

impl StepId {
    /// Returns the position after the step's last event.
    pub(crate) fn text(&self) -> String {
        let letters = self.encoding.letters();
        let selection = self.selection.text();
        format!(
            "{PREFIX}{:016x}-{letters}{selection}:{}:{}",
            self.source, self.version.0, self.time_ms
        )
    }
}

impl StepProgress {
    /// Returns the position, given the text of its step.
    pub(crate) fn text(&self, step: &str) -> String {
        let mut text = String::with_capacity(step.len() + 40);
        text.extend([step, ":"]);
        match &self.origin {
            StepOrigin::Version(version) => push_integer(&mut text, version.0),
            StepOrigin::Snapshot => text.push('s'),
            StepOrigin::Replacement => text.push('r'),
            StepOrigin::Schema => text.push('n'),
            StepOrigin::Selection { previous, has_rows } => {
                text.extend([if *has_rows { "t" } else { "d" }, &previous.text()])
            }
        }
        for number in [self.events, self.checksum] {
            text.push(':');
            push_integer(&mut text, number);
        }
        text
    }
}

//! The options that decide how rows are written.
//!
//! They apply to change events, whose [`Position`](crate::events::Position) records them as
//! letters.

use crate::HistoryError;

/// The form of keys and values. The discriminant is its letter in a position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Format {
    /// `Payload`, within Kafka Connect's `{schema, payload}`.
    Connect = b'c',
    /// Values have the declared types of their columns.
    #[default]
    Payload = b'p',
    /// Values have their storage classes.
    Stored = b's',
}

/// What becomes of a value that its declared type cannot hold. The discriminant is its letter in a
/// position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum OnMismatch {
    #[default]
    Error = b'e',
    Text = b't',
    Null = b'n',
}

/// The unit of the integers in columns of dates and times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TimeUnit {
    /// The size of each number decides.
    #[default]
    Auto,
    /// Seconds since 1970, or Julian days.
    Seconds,
    Milliseconds,
}

const UNITS: [(&str, TimeUnit); 3] = [
    ("auto", TimeUnit::Auto),
    ("seconds", TimeUnit::Seconds),
    ("milliseconds", TimeUnit::Milliseconds),
];
const FORMATS: [(&str, Format); 3] = [
    ("connect", Format::Connect),
    ("payload", Format::Payload),
    ("stored", Format::Stored),
];
const POLICIES: [(&str, OnMismatch); 3] = [
    ("error", OnMismatch::Error),
    ("text", OnMismatch::Text),
    ("null", OnMismatch::Null),
];

/// The options with which a consumer's events are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Encoding {
    pub format: Format,
    pub on_mismatch: OnMismatch,
    pub time_unit: TimeUnit,
}

/// Returns the value of an option that has one of several names.
pub(crate) fn choose<T: Copy>(
    option: &str,
    text: &str,
    choices: &[(&str, T)],
) -> Result<T, HistoryError> {
    if let Some((_, choice)) = choices.iter().find(|(name, _)| *name == text) {
        return Ok(*choice);
    }
    let mut names = Vec::from_iter(choices.iter().map(|(name, _)| *name));
    let last = names.pop().unwrap_or_default();
    let others = names.join("', '");
    Err(HistoryError::BadEventOption(format!(
        "{option} must be '{others}' or '{last}'; got '{text}'"
    )))
}

impl Encoding {
    /// Replaces the options that are given. Fails with `BadEventOption` for an unknown value.
    pub(crate) fn with(
        mut self,
        format: Option<&str>,
        on_mismatch: Option<&str>,
        time_unit: Option<&str>,
    ) -> Result<Encoding, HistoryError> {
        if let Some(text) = format {
            self.format = choose("format", text, &FORMATS)?;
        }
        if let Some(text) = on_mismatch {
            self.on_mismatch = choose("on_mismatch", text, &POLICIES)?;
        }
        if let Some(text) = time_unit {
            self.time_unit = choose("time_unit", text, &UNITS)?;
        }
        Ok(self)
    }

    /// Returns true if values are converted to the declared types of their columns.
    pub(crate) fn is_typed(self) -> bool {
        self.format != Format::Stored
    }

    /// Returns true if each row that `earlier` has written is the same message in this encoding.
    pub(crate) fn continues(self, earlier: Encoding) -> bool {
        // With `Error`, no value that does not fit has been written, so any policy continues it.
        self.format == earlier.format
            && self.time_unit == earlier.time_unit
            && (earlier.on_mismatch == self.on_mismatch || earlier.on_mismatch == OnMismatch::Error)
    }

    /// Returns the letters that stand for the encoding in a position.
    pub(crate) fn letters(self) -> String {
        let unit = match self.time_unit {
            TimeUnit::Auto => None,
            TimeUnit::Seconds => Some('s'),
            TimeUnit::Milliseconds => Some('m'),
        };
        [self.format as u8, self.on_mismatch as u8]
            .into_iter()
            .map(char::from)
            .chain(unit)
            .collect()
    }

    /// Parses the letters at the start of `text`, and returns the rest too.
    pub(crate) fn of_letters(text: &str) -> Option<(Encoding, &str)> {
        let (letters, rest) = text.split_at_checked(2)?;
        let (_, format) = FORMATS
            .into_iter()
            .find(|(_, format)| *format as u8 == letters.as_bytes()[0])?;
        let (_, on_mismatch) = POLICIES
            .into_iter()
            .find(|(_, policy)| *policy as u8 == letters.as_bytes()[1])?;
        // `Auto` has no letter. The selected tables follow in hexadecimal, so they cannot start
        // with one of these.
        let (time_unit, rest) = match rest.split_at_checked(1) {
            Some(("s", rest)) => (TimeUnit::Seconds, rest),
            Some(("m", rest)) => (TimeUnit::Milliseconds, rest),
            _ => (TimeUnit::Auto, rest),
        };
        Some((
            Encoding {
                format,
                on_mismatch,
                time_unit,
            },
            rest,
        ))
    }
}

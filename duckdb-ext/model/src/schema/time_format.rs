//! The text formats of dates and times that a mirror can reproduce from its own types.
//!
//! SQLite stores times as texts, and a mirror converts them to DATE or TIMESTAMP. If all texts of a
//! column have one format, a translated query can compute the original text again.

use super::time::{MICROS_PER_DAY, YEAR_1, YEAR_10000, date_text, timestamp_text};
use crate::sql::{Sql, literal, sql};

/// The first microsecond of the year 1, and that of the year 10000.
const YEARS: std::ops::Range<i64> = YEAR_1 * MICROS_PER_DAY..YEAR_10000 * MICROS_PER_DAY;

/// The last field of a format.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Precision {
    Days,
    Seconds,
    Milliseconds,
    Microseconds,
    /// Microseconds unless they are zero, as Python and Rails write them.
    OptionalMicroseconds,
}

/// An ISO 8601 format in UTC. In each of them, the texts sort as their times do.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TimeFormat {
    separator: &'static str,
    precision: Precision,
    zone: &'static str,
}

impl TimeFormat {
    /// `YYYY-MM-DD`.
    pub const DATE: TimeFormat = TimeFormat {
        separator: "",
        precision: Precision::Days,
        zone: "",
    };
    /// `YYYY-MM-DD HH:MM:SS`.
    pub const SECONDS: TimeFormat = TimeFormat {
        separator: " ",
        precision: Precision::Seconds,
        zone: "",
    };
    /// `YYYY-MM-DD HH:MM:SS.SSSSSS`.
    pub const MICROSECONDS: TimeFormat = TimeFormat {
        precision: Precision::Microseconds,
        ..TimeFormat::SECONDS
    };

    /// Returns all formats.
    pub(crate) fn all() -> impl Iterator<Item = TimeFormat> {
        use Precision::{Microseconds, Milliseconds, OptionalMicroseconds, Seconds};
        let formats = [Seconds, Milliseconds, Microseconds, OptionalMicroseconds]
            .into_iter()
            .flat_map(|precision| {
                [" ", "T"].into_iter().flat_map(move |separator| {
                    ["", "Z", "+00:00"].map(|zone| TimeFormat {
                        separator,
                        precision,
                        zone,
                    })
                })
            });
        // `Z` sorts after the decimal point, which would put a whole second after its fractions. So
        // leave out the format that has both `Z` and an optional fraction.
        let ordered =
            formats.filter(|format| (format.precision, format.zone) != (OptionalMicroseconds, "Z"));
        [TimeFormat::DATE].into_iter().chain(ordered)
    }

    /// Returns true if the format has fractions of a second.
    pub fn has_fraction(self) -> bool {
        !matches!(self.precision, Precision::Days | Precision::Seconds)
    }

    /// Returns true if a space precedes the time, and no zone follows it.
    pub fn is_plain_timestamp(self) -> bool {
        self.separator == " " && self.zone.is_empty()
    }

    /// Like `matches`, for [`TimeFormat::SECONDS`] with a fraction of up to six digits.
    pub(crate) fn matches_any_fraction(text: &[u8], micros: i64) -> bool {
        let Some((seconds, fraction)) = text.split_at_checked(Self::SECONDS.length(micros)) else {
            return false;
        };
        let is_fraction = match fraction {
            [b'.', digits @ ..] => {
                (1..=6).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit)
            }
            other => other.is_empty(),
        };
        is_fraction && Self::SECONDS.matches(seconds, micros)
    }

    /// Returns true if `text`, which a mirror has read as `micros` since 1970, has this format.
    pub(crate) fn matches(self, text: &[u8], micros: i64) -> bool {
        let Some(text) = text.strip_suffix(self.zone.as_bytes()) else {
            return false;
        };
        if text.len() != self.length(micros) {
            return false;
        }
        // In the template below, `0` stands for a digit and the space for the format's separator.
        let fits = |(byte, expected): (&u8, &u8)| match expected {
            b'0' => byte.is_ascii_digit(),
            b' ' => self.separator.as_bytes() == [*byte],
            _ => byte == expected,
        };
        YEARS.contains(&micros) && text.iter().zip(b"0000-00-00 00:00:00.000000").all(fits)
    }

    /// Returns an expression that formats a DATE or a TIMESTAMP.
    pub fn format(self, time: &Sql) -> Sql {
        let with = |fraction: &'static str| {
            sql!(
                "strftime({time}, '%Y-%m-%d{}%H:%M:%S{fraction}{}')",
                self.separator,
                self.zone
            )
        };
        match self.precision {
            Precision::Days => sql!("strftime({time}, '%Y-%m-%d')"),
            Precision::Seconds => with(""),
            Precision::Milliseconds => with(".%g"),
            Precision::Microseconds => with(".%f"),
            Precision::OptionalMicroseconds => sql!("replace({}, '.000000', '')", with(".%f")),
        }
    }

    /// Returns, as a literal, the earliest time whose text passes a test that all later ones pass.
    pub fn earliest(self, test: impl Fn(&str) -> bool) -> Sql {
        // Search by bisection, which works because the texts sort as their times do. If no time
        // passes the test, the result is the start of the year 10000.
        let mut low = YEARS.start;
        let mut high = YEARS.end;
        while low < high {
            let middle = low + (high - low) / 2;
            if test(&self.text(middle)) {
                high = middle
            } else {
                low = middle + 1
            }
        }
        let type_name = if self == TimeFormat::DATE {
            "DATE"
        } else {
            "TIMESTAMP"
        };
        sql!(
            "{type_name} {}",
            literal(timestamp_text(low).as_deref().unwrap_or("10000-01-01"))
        )
    }

    /// Formats a time in microseconds since 1970.
    fn text(self, micros: i64) -> String {
        let day = date_text(micros.div_euclid(MICROS_PER_DAY)).unwrap_or_default();
        let of_day = micros.rem_euclid(MICROS_PER_DAY);
        let seconds = of_day / 1_000_000;
        let fraction = of_day % 1_000_000;
        let hour = seconds / 3600;
        let minute = seconds / 60 % 60;
        let second = seconds % 60;
        let full = format!(
            "{day}{}{hour:02}:{minute:02}:{second:02}.{fraction:06}",
            self.separator
        );
        format!("{}{}", &full[..self.length(micros)], self.zone)
    }

    /// Returns the length of a time's text without the zone.
    fn length(self, micros: i64) -> usize {
        match self.precision {
            Precision::Days => "YYYY-MM-DD".len(),
            Precision::Seconds => "YYYY-MM-DD HH:MM:SS".len(),
            Precision::OptionalMicroseconds if micros % 1_000_000 == 0 => {
                "YYYY-MM-DD HH:MM:SS".len()
            }
            Precision::Milliseconds => "YYYY-MM-DD HH:MM:SS.SSS".len(),
            Precision::Microseconds | Precision::OptionalMicroseconds => {
                "YYYY-MM-DD HH:MM:SS.SSSSSS".len()
            }
        }
    }
}

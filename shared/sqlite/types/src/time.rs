//! Dates and times in the forms that SQLite's functions write and read (lang_datefunc.html, "Time
//! Values"): `YYYY-MM-DD`, `HH:MM`, `HH:MM:SS`, `HH:MM:SS.SSS`, a date and a time joined by a blank
//! or a `T`, and after a time `Z` or an offset `[+-]HH:MM`, which is taken off to give UTC.
//!
//! Fractions are truncated to the microsecond, as in DuckDB's own casts. Numbers are read as by the
//! modifier `auto`, to the millisecond.

const MICROS_PER_SECOND: i64 = 1_000_000;
pub const MICROS_PER_DAY: i64 = 86_400 * MICROS_PER_SECOND;
const MS_PER_DAY: f64 = 86_400_000.0;
/// 1970-01-01 00:00:00 in milliseconds of Julian day numbers.
const UNIX_EPOCH_JULIAN_MS: f64 = 210_866_760_000_000.0;
const LAST_JULIAN_DAY: f64 = 5_373_484.5;
/// The day number of 1970-01-01, where 0000-01-01 is day 1.
const DAYS_TO_1970: i64 = 719_529;
/// The first days of these years, in days since 1970-01-01.
pub const YEAR_1: i64 = -719_162;
const YEAR_1900: i64 = -25_567;
const YEAR_2200: i64 = 84_006;
pub const YEAR_10000: i64 = 2_932_897;

/// Parses a date into days since 1970-01-01.
pub fn date(text: &str) -> Option<i64> {
    let bytes = text.as_bytes();
    if bytes.len() != 10 || bytes[4] != b'-' || bytes[7] != b'-' {
        return None;
    }
    days_of_date(
        digits(&bytes[..4])?,
        digits(&bytes[5..7])?,
        digits(&bytes[8..])?,
    )
}

/// Returns the days since 1970-01-01 in the proleptic Gregorian calendar, or `None` if there is no
/// such day.
#[inline]
pub fn days_of_date(year: u32, month: u32, day: u32) -> Option<i64> {
    const BEFORE_MONTH: [u32; 13] = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334, 365];
    let from_january = usize::try_from(month.checked_sub(1)?).ok()?;
    let before = BEFORE_MONTH[..12].get(from_january)?;
    let after = BEFORE_MONTH[from_january + 1];
    let is_leap_year =
        year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    let month_length = after - before + u32::from(is_leap_year && month == 2);
    if day == 0 || day > month_length {
        return None;
    }
    // The year 0 is a leap year, so that each count of leap years before a year is rounded up.
    let of_years = year * 365 + year.div_ceil(4) - year.div_ceil(100) + year.div_ceil(400);
    Some(i64::from(of_years + before + u32::from(is_leap_year && month > 2) + day) - DAYS_TO_1970)
}

/// Formats days since 1970-01-01 as DuckDB does. Returns `None` outside the years 1 to 9999.
pub fn date_text(days: i64) -> Option<String> {
    let (year, month, day) = civil_from_days(days);
    if !(1..=9999).contains(&year) {
        return None;
    }
    Some(format!("{year:04}-{month:02}-{day:02}"))
}

/// Formats microseconds since 1970-01-01 as DuckDB does, for the same years as `date_text`.
pub fn timestamp_text(micros: i64) -> Option<String> {
    Some(format!(
        "{} {}",
        date_text(micros.div_euclid(MICROS_PER_DAY))?,
        time_text(micros.rem_euclid(MICROS_PER_DAY))
    ))
}

/// Formats microseconds since midnight as DuckDB does.
pub fn time_text(of_day: i64) -> String {
    let seconds = of_day / MICROS_PER_SECOND;
    let fraction = of_day % MICROS_PER_SECOND;
    let mut text = format!(
        "{:02}:{:02}:{:02}",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    );
    if fraction > 0 {
        text += format!(".{fraction:06}").trim_end_matches('0');
    }
    text
}

/// Parses a time without an offset into microseconds since midnight. It also accepts the date
/// 2000-01-01, on which Rails stores a time of day.
pub fn time(text: &str) -> Option<i64> {
    let (micros, rest) = clock(text.strip_prefix("2000-01-01 ").unwrap_or(text))?;
    rest.is_empty().then_some(micros)
}

/// Parses a timestamp into microseconds since 1970-01-01. An offset converts it to UTC.
pub fn timestamp(text: &str) -> Option<i64> {
    let day = date(text.get(..10)?)? * MICROS_PER_DAY;
    let rest = &text[10..];
    if rest.is_empty() {
        return Some(day);
    }
    let rest = rest.strip_prefix([' ', 'T'])?;
    let (micros, zone) = clock(rest)?;
    Some(day + micros - offset(zone.trim_start_matches(' '))?)
}

/// The fast path of `timestamp` for `YYYY-MM-DD HH:MM:SS`, the output of SQLite's `datetime`.
/// Returns `None` for all other text.
#[inline]
pub fn plain_timestamp(text: &[u8]) -> Option<i64> {
    let text: &[u8; 19] = text.try_into().ok()?;
    let start = numerals(text[..8].try_into().ok()?, *b"0000-00-")?;
    let middle = numerals(text[8..16].try_into().ok()?, *b"00 00:00")?;
    // The last eight bytes overlap the previous group.
    let end = numerals(text[11..].try_into().ok()?, *b"00:00:00")?;
    let two_digits = |from: &[u8; 8], at: usize| u32::from(from[at]) * 10 + u32::from(from[at + 1]);
    let year = two_digits(&start, 0) * 100 + two_digits(&start, 2);
    let month = two_digits(&start, 5);
    let days = days_of_date(year, month, two_digits(&middle, 0))?;
    let hour = two_digits(&end, 0);
    let minute = two_digits(&end, 3);
    let second = two_digits(&end, 6);
    if hour > 23 || minute > 59 || second > 59 {
        return None;
    }
    let seconds = (hour * 60 + minute) * 60 + second;
    Some(days * MICROS_PER_DAY + i64::from(seconds) * MICROS_PER_SECOND)
}

/// Matches eight bytes against `form`, in which `0` stands for any digit, and returns the digits'
/// values.
#[inline(always)]
fn numerals(text: [u8; 8], form: [u8; 8]) -> Option<[u8; 8]> {
    // The XOR maps digits to 0..=9 and matching separators to 0. The addition sets the top bit of
    // any larger byte.
    let values = u64::from_le_bytes(text) ^ u64::from_le_bytes(form);
    let carry_addends = form.map(|byte| if byte == b'0' { 0x76 } else { 0x7f });
    let beyond =
        values | (values & 0x7f7f_7f7f_7f7f_7f7f).wrapping_add(u64::from_le_bytes(carry_addends));
    (beyond & 0x8080_8080_8080_8080 == 0).then(|| values.to_le_bytes())
}

/// Converts a number to microseconds since 1970-01-01, as SQLite's modifier `auto` reads it: a
/// Julian day number up to 5,373,484.5, which is the end of 9999, and seconds since 1970 otherwise.
/// Only the years 1 to 9999 are times: most Julian day numbers before are small numbers that mean
/// something else.
///
/// Seconds count only from 1900 to 2199 and on the first and last day, which serve as sentinels.
/// Other numbers in their range are more likely the milliseconds of a day from 1968 to 1978.
pub fn timestamp_of_number(number: f64) -> Option<i64> {
    let is_julian = (0.0..LAST_JULIAN_DAY).contains(&number);
    let julian_ms = if is_julian {
        number * MS_PER_DAY
    } else {
        number * 1000.0 + UNIX_EPOCH_JULIAN_MS
    };
    // Adding a half rounds to the nearest millisecond, as SQLite does.
    let micros = ((julian_ms + 0.5) as i64)
        .saturating_sub(UNIX_EPOCH_JULIAN_MS as i64)
        .checked_mul(1000)?;
    let day = micros.div_euclid(MICROS_PER_DAY);
    let days = if is_julian {
        YEAR_1..YEAR_10000
    } else {
        YEAR_1900..YEAR_2200
    };
    let is_sentinel = day == YEAR_1 || day == YEAR_10000 - 1;
    (days.contains(&day) || is_sentinel).then_some(micros)
}

/// Returns true if a number's digits spell a date from 1900 to 2199, as 20260131 does.
pub(crate) fn is_yyyymmdd(number: i64) -> bool {
    let Ok(digits @ 19_000_101..=21_991_231) = u32::try_from(number) else {
        return false;
    };
    days_of_date(digits / 10_000, digits / 100 % 100, digits % 100).is_some()
}

/// Converts seconds since 2001-01-01 UTC to microseconds since 1970. The range includes
/// `NSDate.distantPast`, which is two days before the year 1.
pub(crate) fn timestamp_of_core_data(seconds: f64) -> Option<i64> {
    const EPOCH_MICROS: i64 = 978_307_200_000_000;
    let micros = ((seconds * 1e6).round() as i64).checked_add(EPOCH_MICROS)?;
    (YEAR_1 - 2..YEAR_10000)
        .contains(&micros.div_euclid(MICROS_PER_DAY))
        .then_some(micros)
}

/// Like `timestamp_of_number`, in days. Returns `None` unless the time is midnight.
pub(crate) fn date_of_number(number: f64) -> Option<i64> {
    let micros = timestamp_of_number(number)?;
    (micros % MICROS_PER_DAY == 0).then_some(micros / MICROS_PER_DAY)
}

/// Parses `HH:MM[:SS[.fraction]]` at the start of a text. Returns the microseconds since midnight,
/// and the rest of the text.
fn clock(text: &str) -> Option<(i64, &str)> {
    let bytes = text.as_bytes();
    if bytes.len() < 5 || bytes[2] != b':' || !bytes.is_ascii() {
        return None;
    }
    let hour = digits(&bytes[..2])?;
    let minute = digits(&bytes[3..5])?;
    let mut second = 0;
    let mut micros = 0;
    let mut at = 5;
    if bytes.get(at) == Some(&b':') {
        second = digits(bytes.get(6..8)?)?;
        at = 8;
        if bytes.get(at) == Some(&b'.') {
            let fraction = bytes[9..].iter().take_while(|b| b.is_ascii_digit()).count();
            let fraction_digits = &bytes[9..9 + fraction];
            if fraction == 0 {
                return None;
            }
            // Take six digits, and pad a shorter fraction with zeroes.
            for index in 0..6 {
                micros = micros * 10
                    + i64::from(fraction_digits.get(index).map_or(0, |digit| digit - b'0'));
            }
            at = 9 + fraction;
        }
    }
    if hour > 23 || minute > 59 || second > 59 {
        return None;
    }
    Some((
        i64::from((hour * 60 + minute) * 60 + second) * MICROS_PER_SECOND + micros,
        &text[at..],
    ))
}

/// Returns the microseconds by which a zone is ahead of UTC.
fn offset(zone: &str) -> Option<i64> {
    // Go's `Time.String` writes `+0200 CEST`, and may add a reading of its monotonic clock.
    if let Some((number, name)) = zone.split_once(' ') {
        let name = name.split_once(" m=").map_or(name, |(name, _)| name);
        let is_go = number.len() == 5 && (1..=6).contains(&name.len()) && !name.contains(' ');
        if !is_go {
            return None;
        }
        // Rewrite the offset as `+HH:MM`, and ignore the zone's name.
        return offset(&format!("{}:{}", &number[..3], &number[3..]));
    }
    let bytes = zone.as_bytes();
    let sign = match bytes.first() {
        None => return Some(0),
        Some(b'Z' | b'z') if bytes.len() == 1 => return Some(0),
        Some(b'+') => 1,
        Some(b'-') => -1,
        Some(_) => return None,
    };
    if bytes.len() != 6 || bytes[3] != b':' {
        return None;
    }
    let hours = digits(&bytes[1..3])?;
    let minutes = digits(&bytes[4..])?;
    (hours <= 14 && minutes <= 59)
        .then_some(sign * i64::from((hours * 60 + minutes) * 60) * MICROS_PER_SECOND)
}

/// Parses bytes that must all be decimal digits.
fn digits(bytes: &[u8]) -> Option<u32> {
    let mut number = 0;
    for byte in bytes {
        if !byte.is_ascii_digit() {
            return None;
        }
        number = number * 10 + u32::from(byte - b'0');
    }
    Some(number)
}

/// Returns the year, month and day of a number of days since 1970-01-01, in the proleptic Gregorian
/// calendar. The calculation counts years from March, so that a leap day is the last of its year.
pub fn civil_from_days(days: i64) -> (i64, i64, i64) {
    /// The days from 0000-03-01 to 1970-01-01.
    const DAYS_FROM_MARCH_0: i64 = 719_468;
    /// The calendar repeats after an era of 400 years.
    const DAYS_PER_ERA: i64 = 146_097;
    let days = days + DAYS_FROM_MARCH_0;
    let era = days.div_euclid(DAYS_PER_ERA);
    let day_of_era = days.rem_euclid(DAYS_PER_ERA);
    // Leave out the era's leap days so far: one in four years, less one in a century, plus one at
    // its end.
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    // From March on, the months' lengths repeat every five months, or 153 days.
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 {
        month_from_march + 3
    } else {
        month_from_march - 9
    };
    // January and February belong to the next calendar year.
    (era * 400 + year_of_era + i64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates() {
        assert_eq!(date("1970-01-01"), Some(0));
        assert_eq!(date("2000-02-29"), Some(11_016));
        assert_eq!(date("0000-01-01"), Some(-719_528));
        for bad in [
            "1900-02-29",
            "2024-13-01",
            "2024-00-10",
            "2024-1-1",
            "24-01-01",
            "2024-01-01 ",
            "",
            "2024-04-31",
        ] {
            assert_eq!(date(bad), None, "{bad}");
        }
    }

    #[test]
    fn times() {
        assert_eq!(time("00:00"), Some(0));
        assert_eq!(time("23:59:59.999999"), Some(86_399_999_999));
        assert_eq!(time("01:02:03.5"), Some(3_723_500_000));
        for bad in [
            "24:00",
            "1:00",
            "10:60",
            "10:00:60",
            "10:00:00.",
            "2001-01-01 10:00",
            "10:00Z",
            "été00",
        ] {
            assert_eq!(time(bad), None, "{bad}");
        }
        assert_eq!(time("2000-01-01 10:00:00.1234567"), Some(36_000_123_456));
    }

    #[test]
    fn timestamps() {
        let noon = 11_016 * MICROS_PER_DAY + 43_200 * MICROS_PER_SECOND;
        for text in [
            "2000-02-29 12:00",
            "2000-02-29T12:00:00Z",
            "2000-02-29 14:30+02:30",
            "2000-02-29 12:00:00.000",
        ] {
            assert_eq!(timestamp(text), Some(noon), "{text}");
        }
        for go in [
            "2000-02-29 12:00:00 +0000 UTC",
            "2000-02-29 14:00:00.000000001 +0200 CEST m=+0.001",
        ] {
            assert_eq!(timestamp(go), Some(noon), "{go}");
        }
        assert_eq!(timestamp("2000-02-29"), Some(11_016 * MICROS_PER_DAY));
        assert_eq!(timestamp("1969-12-31 23:59:59.5"), Some(-500_000));
        for bad in [
            "now",
            "2451545",
            "2000-02-29 ",
            "2000-02-29 12:00 UTC",
            "2000-02-29x12:00",
            "2000-02-2é 12:00",
        ] {
            assert_eq!(timestamp(bad), None, "{bad}");
        }
    }

    #[test]
    fn plain_timestamps_are_read_as_all_are() {
        let text = "2024-02-29 23:59:59";
        assert_eq!(plain_timestamp(text.as_bytes()), timestamp(text));

        let mut accepted = 0;
        for at in 0..text.len() {
            for byte in 0..=u8::MAX {
                let mut bytes = text.as_bytes().to_vec();
                bytes[at] = byte;
                let plain = plain_timestamp(&bytes);
                if byte == b'T' && at == 10 {
                    assert_eq!(plain, None, "{bytes:?}");
                    continue;
                }
                assert_eq!(
                    plain,
                    std::str::from_utf8(&bytes).ok().and_then(timestamp),
                    "{bytes:?}"
                );
                accepted += usize::from(plain.is_some());
            }
        }
        assert!((50..100).contains(&accepted), "{accepted}");

        for days in (date("0000-01-01").unwrap()..=date("9999-12-31").unwrap()).step_by(17) {
            let (year, month, day) = civil_from_days(days);
            let text = format!("{year:04}-{month:02}-{day:02} 01:02:03");
            assert_eq!(plain_timestamp(text.as_bytes()), timestamp(&text), "{text}");
        }

        for bad in [
            "",
            "2024-02-29",
            "2024-02-29 23:59",
            "2024-02-29 23:59:59Z",
            "2023-02-29 00:00:00",
        ] {
            assert_eq!(plain_timestamp(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn numbers_are_read_as_sqlite_reads_them() {
        let times = [
            (2_460_369.5, "2024-02-29 00:00:00"),
            (2_460_370.020_833_3, "2024-02-29 12:29:59.997"),
            (1_721_425.5, "0001-01-01 00:00:00"),
            (5_373_484.499_999, "9999-12-31 23:59:59.914"),
            (5_373_484.5, "1970-03-04 04:38:04.5"),
            (1_709_164_800.0, "2024-02-29 00:00:00"),
            (1_709_210_096.125, "2024-02-29 12:34:56.125"),
            (-0.5, "1969-12-31 23:59:59.5"),
            (253_402_300_799.0, "9999-12-31 23:59:59"),
        ];
        for (number, text) in times {
            assert_eq!(
                timestamp_of_number(number)
                    .and_then(timestamp_text)
                    .as_deref(),
                Some(text),
                "{number}"
            );
        }

        let others = [
            0.0,
            1984.0,
            1_721_425.4,
            253_402_300_800.0,
            1.7e12,
            1.7e11,
            -3e10,
            -6.3e10,
            1e300,
            f64::NEG_INFINITY,
            f64::NAN,
        ];
        for number in others {
            assert_eq!(timestamp_of_number(number), None, "{number}");
        }
        assert_eq!(date_of_number(2_460_369.5), Some(19_782));
        assert_eq!(date_of_number(-86_400.0), Some(-1));
        assert_eq!(date_of_number(20_240_229.0), None);
    }

    #[test]
    fn texts_read_back() {
        for days in (date("0001-01-01").unwrap()..=date("9999-12-31").unwrap()).step_by(13) {
            assert_eq!(date(&date_text(days).unwrap()), Some(days));
        }
        assert_eq!(date_text(date("0000-12-31").unwrap()), None);
        assert_eq!(date_text(date("9999-12-31").unwrap() + 1), None);
        for text in [
            "1969-12-31 23:59:59.5",
            "2000-02-29 12:00:00",
            "2024-12-31 00:00:00.000001",
        ] {
            assert_eq!(
                timestamp(text).and_then(timestamp_text).as_deref(),
                Some(text)
            );
        }
    }
}

//! Medians, percentiles, and the tables that a report is made of.

use std::fmt::Write;

use rustix::time::{ClockId, clock_gettime};

/// The middle value; of an even number of values the lower middle one.
pub fn median(values: &[f64]) -> f64 {
    percentile(values, 50.0)
}

/// The smallest value that at least `percent` percent of the values don't exceed (nearest rank).
///
/// # Panics
/// If there are no values.
pub fn percentile(values: &[f64], percent: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (percent / 100.0 * sorted.len() as f64).ceil() as usize;
    sorted[rank.clamp(1, sorted.len()) - 1]
}

/// The median, and in brackets the minimum and maximum.
pub fn spread(values: &[f64]) -> String {
    let [middle, least, greatest] = [50.0, 0.0, 100.0].map(|percent| number(percentile(values, percent)));
    format!("{middle} ({least} to {greatest})")
}

/// A Markdown table.
pub struct Table {
    text: String,
    columns: usize,
}

impl Table {
    pub fn new(columns: &[&str]) -> Self {
        let mut table = Self { text: String::new(), columns: columns.len() };
        table.row(columns);
        table.text += &format!("|{}\n", "---|".repeat(columns.len()));
        table
    }

    /// With columns that are computed.
    pub fn of(columns: impl Iterator<Item = String>) -> Self {
        Self::new(&columns.collect::<Vec<_>>().iter().map(String::as_str).collect::<Vec<_>>())
    }

    pub fn add(&mut self, cells: impl Iterator<Item = String>) {
        self.row(&cells.collect::<Vec<_>>().iter().map(String::as_str).collect::<Vec<_>>());
    }

    pub fn row(&mut self, cells: &[&str]) {
        assert_eq!(cells.len(), self.columns, "a row has as many cells as the table has columns");
        let _ = writeln!(self.text, "| {} |", cells.join(" | "));
    }

    pub fn finish(self) -> String {
        self.text
    }
}

/// How long this thread, or this process, has been on a processor.
pub fn processor_seconds(of: ClockId) -> f64 {
    let time = clock_gettime(of);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// With thousands separators, or decimals where the number is small.
pub fn number(value: f64) -> String {
    if value < 100.0 {
        return format!("{value:.1}");
    }
    let digits = format!("{value:.0}");
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks() {
        let values: Vec<f64> = (1..=100).rev().map(f64::from).collect();
        assert_eq!(median(&values), 50.0);
        assert_eq!(percentile(&values, 99.0), 99.0);
        assert_eq!(percentile(&values, 100.0), 100.0);
        assert_eq!(percentile(&[7.0], 50.0), 7.0);
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
    }

    #[test]
    fn numbers() {
        assert_eq!(number(0.25), "0.2");
        assert_eq!(number(999.6), "1,000");
        assert_eq!(number(1_234_567.0), "1,234,567");
    }
}

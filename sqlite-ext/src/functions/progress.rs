//! Shows the progress of long calls on standard error, if that is a terminal.

use std::cell::OnceCell;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// Shorter calls show nothing.
const DELAY: Duration = Duration::from_secs(1);
const TEMPLATE: &str =
    "maniac: {percent:>3}% {msg} [{wide_bar}] {decimal_bytes_per_sec}, {eta} left";
const PERCENT_TEMPLATE: &str = "maniac: {percent:>3}% {msg} [{wide_bar}] {prefix}, {eta} left";
const ELAPSED_TEMPLATE: &str = "maniac: {msg} for {elapsed}";

/// A bar with the rate and the remaining time. Dropping it erases the bar.
pub(crate) struct ProgressDisplay {
    verb: &'static str,
    start: Instant,
    bar: OnceCell<ProgressBar>,
}

impl ProgressDisplay {
    pub(crate) fn new(verb: &'static str) -> ProgressDisplay {
        ProgressDisplay {
            verb,
            start: Instant::now(),
            bar: OnceCell::new(),
        }
    }

    /// Updates the bar. The amounts are in bytes.
    pub(crate) fn report(&self, completed: u64, total: u64) {
        self.update(TEMPLATE, completed, total);
    }

    /// Updates a bar that has a phase instead of a rate.
    pub(crate) fn report_percent(&self, phase: &'static str, percent: u8) {
        self.update(PERCENT_TEMPLATE, percent.into(), 100);
        if let Some(bar) = self.bar.get()
            && bar.prefix() != phase
        {
            bar.set_prefix(phase);
        }
    }

    /// Shows only the time, for work whose amount is unknown.
    pub(crate) fn report_elapsed(&self) {
        self.update(ELAPSED_TEMPLATE, 0, 1);
    }

    /// Moves the bar, which is created with `template` at the first call after the delay.
    fn update(&self, template: &str, completed: u64, total: u64) {
        if total == 0 || self.start.elapsed() < DELAY {
            return;
        }
        let bar = self.bar.get_or_init(|| {
            let style = ProgressStyle::with_template(template)
                .expect("the template is valid")
                .progress_chars("=> ");
            let bar = ProgressBar::new(total)
                .with_style(style)
                .with_message(self.verb)
                .with_position(completed);
            // The work before the delay must not count towards the rate.
            bar.reset_eta();
            bar.with_finish(ProgressFinish::AndClear)
        });
        bar.set_length(total);
        bar.set_position(completed.min(total));
    }
}

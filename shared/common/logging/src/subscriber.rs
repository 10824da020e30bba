//! Writes each event as one line, with one system call.
//!
//! `tracing_subscriber::fmt` is not used because it relies on thread-local values and locks. Maniac
//! logs from exit hooks, when thread-local values are already destroyed, and in forked children,
//! where a lock may be held by a thread that no longer exists.

use std::cell::RefCell;
use std::fmt::{Debug, Write as _};

use jiff::Timestamp;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::filter::{Filter, OWN_TARGETS};
use crate::output::Output;

thread_local! {
    /// The formatted fields of this thread's open spans, from the outermost to the innermost.
    static SPANS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// A subscriber without shared mutable state.
///
/// A span adds its fields to the events of the thread that created it, until it is dropped. It must
/// therefore be a local variable, and must not be cloned.
pub(crate) struct LineSubscriber {
    filter: Filter,
    output: Output,
}

impl LineSubscriber {
    pub(crate) fn new(filter: Filter, output: Output) -> LineSubscriber {
        LineSubscriber { filter, output }
    }
}

impl Subscriber for LineSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // Maniac's spans bypass the filter, since they only add their fields to enabled events.
        (metadata.is_span() && metadata.target().starts_with(OWN_TARGETS))
            || self.filter.enables(metadata.target(), *metadata.level())
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.filter.max_level())
    }

    fn event(&self, event: &Event<'_>) {
        // A full disk must not fail the operation that is being logged.
        let _ = self.output.write(&format_line(event));
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let fields = format_fields(|visitor| span.record(visitor));
        // The list is unavailable only while the thread exits.
        let _ = SPANS.try_with(|spans| spans.borrow_mut().push(fields));
        // Spans are a stack in each thread and are never looked up, so all get the same id.
        Id::from_u64(1)
    }

    fn try_close(&self, _: Id) -> bool {
        SPANS.try_with(|spans| spans.borrow_mut().pop()).is_ok()
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Formats the fields that `record` visits, each after a space.
fn format_fields(record: impl FnOnce(&mut dyn Visit)) -> String {
    let mut fields = String::new();
    record(&mut |field: &Field, value: &dyn Debug| {
        // If a value fails to format itself, the line keeps the part that was written.
        let _ = match field.name() {
            "message" => write!(fields, " {value:?}"),
            name => write!(fields, " {name}={value:?}"),
        };
    });
    // `redact` masks the credentials that a value may contain.
    maniac_base::redact(&fields)
}

/// Formats the time, level, process id, target and fields of an event, and the fields of the
/// thread's open spans.
fn format_line(event: &Event<'_>) -> String {
    let mut fields = format_fields(|visitor| event.record(visitor));
    fields += &SPANS
        .try_with(|spans| spans.borrow().concat())
        .unwrap_or_default();
    let level = event.metadata().level();
    let target = event.metadata().target();
    let mut line = format!(
        "{:.3} {level:5} [{}] {target}:",
        Timestamp::now(),
        std::process::id()
    );
    // Table names and paths can contain line breaks, which must not forge a line of the log.
    for character in fields.chars() {
        if character.is_control() {
            line.extend(character.escape_default())
        } else {
            line.push(character)
        }
    }
    line.push('\n');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_enabled_event_is_exactly_one_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let output = Output::open(Some(file.path())).unwrap();
        let subscriber = LineSubscriber::new(Filter::parse("info").unwrap().unwrap(), output);

        tracing::subscriber::with_default(subscriber, || {
            drop(tracing::error_span!("closed", mirror = "other").entered());
            let _span = tracing::error_span!("mirror", mirror = %"shop").entered();
            tracing::info!(target: "maniac_test", rows = 7, table = %"a\nb", "table loaded");
            tracing::debug!("too detailed");
            tracing::error!(target: "h2", "another crate");
        });

        let text = std::fs::read_to_string(file.path()).unwrap();
        let (time, rest) = text.split_once(' ').unwrap();
        assert!(time.parse::<Timestamp>().is_ok(), "{time}");
        assert_eq!(
            rest,
            format!(
                "INFO  [{}] maniac_test: table loaded rows=7 table=a\\nb mirror=shop\n",
                std::process::id()
            )
        );
    }
}

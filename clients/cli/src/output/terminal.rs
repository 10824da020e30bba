//! Writes lines that are coloured and fitted to the width of the terminal.

use std::env;
use std::io::{BufWriter, IsTerminal, Stdout, Write, stdout};

use unicode_width::UnicodeWidthChar;

use crate::failure::Result;

/// The width of output that goes to a file or a pipe.
const DEFAULT_WIDTH: usize = 100;
const MIN_WIDTH: usize = 40;

/// The values are the parameters of the ANSI escape sequence.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Style {
    Plain = 0,
    Bold = 1,
    Red = 31,
    Green = 32,
    Yellow = 33,
    Cyan = 36,
}

/// A text in one style. Its leading spaces are dropped if it starts a continuation line.
pub(crate) type Span = (Style, String);

/// Standard output. `COLUMNS`, `NO_COLOR` and `CLICOLOR_FORCE` override what is detected.
pub(crate) struct Terminal {
    out: BufWriter<Stdout>,
    has_colour: bool,
    pub width: usize,
}

impl Terminal {
    pub(crate) fn new() -> Terminal {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let is_capable =
            stdout().is_terminal() && variable("TERM").is_none_or(|name| name != "dumb");
        let width = variable("COLUMNS")
            .and_then(|text| text.parse().ok())
            .or_else(window_width);
        Terminal {
            out: BufWriter::new(stdout()),
            has_colour: variable("NO_COLOR").is_none()
                && (is_capable || variable("CLICOLOR_FORCE").is_some()),
            width: width.unwrap_or(DEFAULT_WIDTH).max(MIN_WIDTH),
        }
    }

    /// Writes a line, with control characters escaped. What does not fit continues after `indent`
    /// spaces, and a span is split only if it is longer than such a line.
    pub(crate) fn line(&mut self, indent: usize, spans: impl IntoIterator<Item = Span>) -> Result {
        let mut used = 0;
        // Reduce an indentation that would leave too little room for the text.
        let indent = if indent + MIN_WIDTH / 2 > self.width {
            2
        } else {
            indent
        };
        for (style, text) in spans {
            let text = crate::output::text(&text.into());
            let mut rest = text.as_str();
            while !rest.is_empty() {
                // Wrap before a span that does not fit, unless this line has no text yet.
                if used > indent && used + width_of(prefix(rest, self.width)) > self.width {
                    write!(self.out, "\n{:indent$}", "")?;
                    used = indent;
                    rest = rest.trim_start();
                }
                let part = prefix(rest, self.width - used);
                if self.has_colour && style != Style::Plain {
                    write!(self.out, "\x1b[{}m{part}\x1b[0m", style as u8)?
                } else {
                    write!(self.out, "{part}")?
                }
                used += width_of(part);
                rest = &rest[part.len()..];
            }
        }
        Ok(writeln!(self.out)?)
    }

    /// Writes a text that is wrapped between its words.
    pub(crate) fn paragraph(&mut self, indent: usize, style: Style, text: &str) -> Result {
        let words = text.split(' ').enumerate().map(|(index, word)| {
            let separator = if index > 0 { " " } else { "" };
            (style, format!("{separator}{word}"))
        });
        self.line(indent, words)
    }

    pub(crate) fn flush(&mut self) -> Result {
        Ok(self.out.flush()?)
    }
}

/// Returns the number of cells that a text occupies.
pub(crate) fn width_of(text: &str) -> usize {
    if text.is_ascii() {
        text.len()
    } else {
        text.chars().map(|letter| letter.width().unwrap_or(1)).sum()
    }
}

/// Returns the longest start of a text that fits in `width` cells.
pub(crate) fn prefix(text: &str, width: usize) -> &str {
    if text.is_ascii() {
        return &text[..width.min(text.len())];
    }
    let mut used = 0;
    let end = text.find(|letter: char| {
        used += letter.width().unwrap_or(1);
        used > width
    });
    &text[..end.unwrap_or(text.len())]
}

#[allow(unsafe_code, reason = "the standard library cannot measure a terminal")]
fn window_width() -> Option<usize> {
    let mut size = libc::winsize {
        ws_row: 0,
        ws_col: 0,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: this request writes one `winsize`, or nothing if it fails.
    unsafe { libc::ioctl(libc::STDOUT_FILENO, libc::TIOCGWINSZ, &raw mut size) };
    (size.ws_col > 0).then_some(size.ws_col.into())
}

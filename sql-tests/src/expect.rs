//! Assertions on a command-line session. All of them panic on failure.

use std::time::Duration;

use crate::session::Session;

pub trait Expect {
    fn session(&mut self) -> &mut Session;

    /// Runs statements, and returns the values of their results with `|` between them.
    #[track_caller]
    fn text(&mut self, sql: &str) -> String {
        match try_text(self.session(), sql) {
            Ok(text) => text,
            Err(error) => panic!("{sql}: {error}"),
        }
    }

    fn last_error(&mut self) -> String {
        self.text("SELECT maniac_last_error()")
    }

    /// Asserts that a statement fails with `words` in its message, and returns the message.
    #[track_caller]
    fn refuses(&mut self, sql: &str, words: &str) -> String {
        let error = try_text(self.session(), sql).expect_err(sql);
        assert!(error.contains(words), "{sql}: {error}");
        error
    }

    /// Repeats a query until it returns 1. It panics after 80 s, so that no test hangs.
    #[track_caller]
    fn comes_to(&mut self, sql: &str) {
        for _ in 0..4000 {
            if try_text(self.session(), sql).is_ok_and(|text| text == "1") {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("{sql}: {:?}", try_text(self.session(), sql));
    }
}

impl Expect for Session {
    fn session(&mut self) -> &mut Session {
        self
    }
}

fn try_text(session: &mut Session, sql: &str) -> Result<String, String> {
    let rows = session.run(sql).map_err(|error| error.to_string())?;
    Ok(rows
        .iter()
        .flatten()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("|"))
}

//! Writes the messages of services to standard error.

use std::io::Write;

use serde_json::json;

use crate::context::Context;

/// Writes one line. `subject` names the store, bucket or service that the message concerns.
pub(crate) fn log(context: &Context, level: &str, subject: &str, message: &str) {
    let line = if context.output.json {
        format!(
            "{}\n",
            json!({"level": level, "store": subject, "message": message})
        )
    } else {
        format!("maniac: {level}: {subject}: {message}\n")
    };
    // Ignore a failure, because a service must outlive the reader of its log.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Logs the problems of one service when they begin and end.
pub(crate) struct ProblemLog {
    context: Context,
    subject: String,
    current: Vec<String>,
}

impl ProblemLog {
    pub(crate) fn new(context: &Context, subject: String) -> ProblemLog {
        ProblemLog {
            context: context.clone(),
            subject,
            current: Vec::new(),
        }
    }

    /// Logs that the service has started, which ends its problems.
    pub(crate) fn started(&mut self, message: &str) {
        log(&self.context, "info", &self.subject, message);
        self.current.clear();
    }

    /// Logs once that the service waits for something that is expected to happen.
    pub(crate) fn waiting(&mut self, message: String) {
        if !self.current.contains(&message) {
            log(&self.context, "info", &self.subject, &message);
        }
        self.current = vec![message];
    }

    /// Replaces the current problems. It logs the new ones, and a recovery if none is left.
    pub(crate) fn set(&mut self, problems: Vec<String>) {
        for problem in problems
            .iter()
            .filter(|problem| !self.current.contains(problem))
        {
            log(&self.context, "error", &self.subject, problem);
        }
        if problems.is_empty() && !self.current.is_empty() {
            self.started("recovered");
        }
        self.current = problems;
    }
}

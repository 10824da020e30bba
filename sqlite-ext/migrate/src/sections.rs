//! Reads the comments with which migration tools annotate their files.

use crate::error::{MigrateError, Result};

/// Separates the statements of drizzle-kit.
const BREAKPOINT: &str = "--> statement-breakpoint";
const MISSING_STEP: &str = "lacks an operation that \"cannot be written as SQL\", such as Django's RunPython. Run the \
                            migration with its own tool, or replace that comment by SQL";
const VARIABLES: &str =
    "asks goose to substitute environment variables. Substitute them, and remove ENVSUB";
const OUTSIDE: &str =
    "has statements before its first section. Move them below the line that begins the up section";

/// The part of a file to which a line belongs.
#[derive(Clone, Copy, PartialEq)]
enum Section {
    /// No section has begun.
    Outside,
    Up,
    Down,
}

/// The part of a file that its tool runs to migrate forwards.
pub(crate) struct UpSection {
    pub sql: String,
    /// True if the tool would run it in a transaction.
    pub is_in_transaction: bool,
}

impl UpSection {
    /// Reads a file of goose, dbmate or sql-migrate line by line, as they do. Any other file is one
    /// up section.
    pub(crate) fn of(file: &str) -> Result<UpSection> {
        let mut sql = String::new();
        let mut section = Section::Outside;
        let mut has_up = false;
        let mut opts_out_of_transaction = false;
        // Skip a byte order mark.
        for line in file.trim_start_matches('\u{feff}').split_inclusive('\n') {
            let comment = line
                .trim()
                .strip_prefix("--")
                .unwrap_or_default()
                .to_ascii_lowercase();
            let was_outside = section == Section::Outside;
            match Vec::from_iter(comment.split_whitespace()).as_slice() {
                ["+goose" | "+migrate", "up", options @ ..] | ["migrate:up", options @ ..] => {
                    section = Section::Up;
                    has_up = true;
                    opts_out_of_transaction |= options.contains(&"notransaction")
                        || options.contains(&"transaction:false");
                    if !was_outside {
                        // The previous up section may end without a semicolon.
                        sql.push(';');
                    }
                }
                ["+goose" | "+migrate", "down", ..] | ["migrate:down", ..] => {
                    section = Section::Down
                }
                ["+goose", "no", "transaction"] => opts_out_of_transaction = true,
                _ if section == Section::Down => {}
                // This ends a statement with semicolons inside, which may lack a final one.
                ["+goose" | "+migrate", "statementend"] => sql.push_str(";\n"),
                ["+goose", "envsub", "on"] => return Err(MigrateError::BadScript(VARIABLES)),
                // Django's `sqlmigrate` writes this comment in place of a step in Python.
                [.., "cannot", "be", "written", "as", "sql" | "sql:"] => {
                    return Err(MigrateError::BadScript(MISSING_STEP));
                }
                // The semicolon goes on a new line, in case the statement ends with a comment.
                _ => match line.trim_end().strip_suffix(BREAKPOINT) {
                    Some(statement_end) => {
                        sql.push_str(statement_end);
                        sql.push_str("\n;");
                    }
                    None => sql.push_str(line),
                },
            }

            // Only comments may precede the first section.
            if was_outside
                && section != Section::Outside
                && maniac_sqlite_format::tokens(&sql).is_none_or(|tokens| !tokens.is_empty())
            {
                return Err(MigrateError::BadScript(OUTSIDE));
            }
        }
        if section != Section::Outside && !has_up {
            return Err(MigrateError::BadScript(
                "has a down section, but no up section",
            ));
        }
        Ok(UpSection {
            sql,
            is_in_transaction: (has_up || file.contains(BREAKPOINT)) && !opts_out_of_transaction,
        })
    }
}

//! Brackets each DDL statement of a transaction with a check, and aborts the transaction if that
//! fails.
//!
//! The check is for DuckLake, whose transactions do not own the cached schema to which they refer.
//! The guard keeps that schema alive from a second connection, and verifies afterwards that it has
//! not been reloaded. See docs/design/lakes.md#schema-pins.

use std::cell::{Cell, RefCell};

use maniac_model::error::{DatabaseCause, Error, ErrorClass, Result};

/// The checks around a DDL statement on the session `S`. They return false if the transaction must
/// be repeated.
pub trait DdlGuard<S>: Send {
    /// Prepares for the statement.
    ///
    /// # Errors
    /// Fails if a statement of its own does. The DDL statement is then not run.
    fn before(&mut self, session: &S) -> Result<bool>;

    /// Verifies that the preparation has held.
    ///
    /// # Errors
    /// Fails if a statement of its own does. The transaction is then aborted.
    fn after(&mut self, session: &S) -> Result<bool>;
}

/// The guard of a session's current transaction.
pub(crate) struct GuardSlot<S> {
    guard: RefCell<Option<Box<dyn DdlGuard<S>>>>,
    /// True if only a rollback is safe. Other statements are then refused, in case the caller has
    /// ignored the error.
    is_aborted: Cell<bool>,
    /// True if the present guard has checked a statement.
    has_seen_ddl: Cell<bool>,
}

impl<S> GuardSlot<S> {
    pub(crate) fn new() -> GuardSlot<S> {
        GuardSlot {
            guard: RefCell::new(None),
            is_aborted: Cell::new(false),
            has_seen_ddl: Cell::new(false),
        }
    }

    pub(crate) fn has_seen_ddl(&self) -> bool {
        self.has_seen_ddl.get()
    }

    /// Replaces the guard. Fails if the previous one has aborted its transaction.
    pub(crate) fn replace(&self, guard: Option<Box<dyn DdlGuard<S>>>) -> Result<()> {
        // Asking whether a COMMIT may run yields the error of an aborted transaction.
        let outcome = self.check("COMMIT");
        self.is_aborted.set(false);
        self.has_seen_ddl.set(false);
        drop(self.guard.replace(guard));
        outcome
    }

    /// Fails if the statement may not start.
    pub(crate) fn check(&self, sql: &str) -> Result<()> {
        if !self.is_aborted.get() || sql == "ROLLBACK" {
            return Ok(());
        }
        Err(Error::Database {
            class: ErrorClass::Transaction,
            cause: Some(DatabaseCause::SchemaReloaded),
            message: "DuckLake reloaded the lake's schema during a schema change, which was rolled back: try again"
                .into(),
            statement: "COMMIT".into(),
        })
    }

    /// Calls `run`, which executes `sql`. A DDL statement runs between the guard's checks.
    pub(crate) fn around<T>(
        &self,
        session: &S,
        sql: &str,
        run: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        self.check(sql)?;
        if !is_ddl(sql) {
            return run();
        }
        // The guard runs statements itself, which come through here, so it is taken out meanwhile.
        let Some(mut guard) = self.guard.take() else {
            return run();
        };
        self.has_seen_ddl.set(true);
        let outcome = self.run_guarded(guard.as_mut(), session, sql, run);
        self.guard.replace(Some(guard));
        outcome
    }

    /// Runs the statement between the two checks. After each, `check` turns an abort into an error.
    fn run_guarded<T>(
        &self,
        guard: &mut dyn DdlGuard<S>,
        session: &S,
        sql: &str,
        run: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let is_prepared = guard.before(session)?;
        self.is_aborted.set(!is_prepared);
        self.check(sql)?;

        let value = run()?;

        let has_held = guard.after(session);
        // A check that fails with an error aborts the transaction too.
        self.is_aborted.set(!matches!(has_held, Ok(true)));
        has_held?;
        self.check(sql)?;
        Ok(value)
    }
}

/// Returns true if a statement changes the schema of a database other than the temporary one.
fn is_ddl(sql: &str) -> bool {
    let mut words = sql.split_whitespace();
    if !matches!(words.next(), Some("CREATE" | "ALTER" | "DROP" | "COMMENT")) {
        return false;
    }
    // Four words reach past `OR REPLACE` and the kind of object, to the object's name.
    let is_temporary = words
        .take(4)
        .any(|word| matches!(word, "TEMP" | "TEMPORARY") || word.starts_with("temp."));
    !is_temporary
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A guard whose two checks have fixed results.
    struct Verdicts {
        before: bool,
        after: bool,
    }

    impl DdlGuard<()> for Verdicts {
        fn before(&mut self, (): &()) -> Result<bool> {
            Ok(self.before)
        }

        fn after(&mut self, (): &()) -> Result<bool> {
            Ok(self.after)
        }
    }

    #[test]
    fn after_a_failed_check_only_a_rollback_runs() {
        let statements = [
            "CREATE OR REPLACE TEMP TABLE t",
            "ALTER TABLE t",
            "INSERT",
            "COMMIT",
            "ROLLBACK",
        ];
        // `expected` lists the positions of the statements that are executed.
        for (before, after, expected) in [
            (true, true, "01234"),
            (true, false, "014"),
            (false, true, "04"),
        ] {
            let slot = GuardSlot::new();
            let mut executed = String::new();
            slot.replace(Some(Box::new(Verdicts { before, after })))
                .unwrap();
            let checks_pass = before && after;

            for (sql, digit) in statements.into_iter().zip('0'..) {
                let run = || {
                    executed.push(digit);
                    Ok(())
                };
                assert_eq!(
                    slot.around(&(), sql, run).is_ok(),
                    checks_pass || "04".contains(digit)
                );
            }

            assert_eq!(executed, expected);
            assert_eq!(slot.replace(None).is_ok(), checks_pass);
            assert!(slot.check("BEGIN").is_ok());
        }
    }
}

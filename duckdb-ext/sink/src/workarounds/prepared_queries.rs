//! Works around [`Fault::StalePreparedStatistics`], so that a prepared query sees new rows.

use maniac_duckdb_host::{Fault, Session, table_exists};
use maniac_model::error::{Error, Result};
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{literal, sql};

use crate::Target;

const OPTIMIZER: &str = "statistics_propagation";

/// Keeps statistics out of the plans of all queries, if the target has native tables. DuckDB has
/// that setting only for the whole instance.
pub(crate) fn plan_without_statistics(session: &Session, target: &Target) -> Result<()> {
    if target.is_lake() || !Fault::StalePreparedStatistics.is_present() {
        return Ok(());
    }
    disable_optimizer(session)?;

    // A query that was prepared before has the statistics already. Any change of the catalog makes
    // DuckDB plan it again, and a new mirror changes the catalog anyway.
    if table_exists(session, &target.catalog, &target.schema, STATE_TABLE) {
        let state = target.table(STATE_TABLE);
        session.run(&sql!("COMMENT ON COLUMN {state}.version IS NULL"))?;
    }
    Ok(())
}

fn disable_optimizer(session: &Session) -> Result<()> {
    let setting = session.value("SELECT current_setting('disabled_optimizers')")?;
    let setting = setting.unwrap_or_default();
    let mut disabled: Vec<&str> = setting.split_terminator(',').collect();
    if disabled.contains(&OPTIMIZER) {
        return Ok(());
    }
    disabled.push(OPTIMIZER);

    let statement = sql!("SET disabled_optimizers = {}", literal(&disabled.join(",")));
    if let Err(error) = session.run(&statement) {
        return Err(Error::input(format!(
            "in DuckDB 1.5, a prepared query would miss the mirror's new rows: run {statement} \
             before you set lock_configuration, or use DuckDB 2.0 ({})",
            error.summary()
        )));
    }
    Ok(())
}

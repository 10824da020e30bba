//! Lets a series of attaches share the results of queries about the whole instance.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_model::error::Result;
use parking_lot::Mutex;

/// A row of a text result; `None` is NULL.
pub type TextRow = Vec<Option<String>>;

/// Results by the text of their query. Clones share them. They are never invalidated, so a cache
/// must serve each mirror at most once.
#[derive(Clone, Default)]
pub struct CatalogCache(Arc<Mutex<HashMap<String, Arc<[TextRow]>>>>);

impl CatalogCache {
    /// Returns the cached rows of `sql`, or else calls `run` and caches its rows.
    pub(crate) fn get_or_run(
        &self,
        sql: &str,
        run: impl FnOnce() -> Result<Vec<TextRow>>,
    ) -> Result<Arc<[TextRow]>> {
        if let Some(rows) = self.0.lock().get(sql) {
            return Ok(rows.clone());
        }
        let rows: Arc<[TextRow]> = run()?.into();
        self.0.lock().insert(sql.to_owned(), rows.clone());
        Ok(rows)
    }
}

//! Reading, searching, publishing and erasing the history of a store.

mod follow;
mod relations;
mod schema_steps;

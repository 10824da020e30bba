//! Reading, searching, publishing and erasing the history of a store.

mod erasing;
mod events;
mod finding;
mod follow;
mod large_changes;
mod relations;
mod schema_steps;

//! The `maniac` command, its services, and monitoring.

mod logging;
mod monitoring;

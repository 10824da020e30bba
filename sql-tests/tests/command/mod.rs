//! The `maniac` command, its services, and monitoring.

mod command_line;
mod logging;
mod monitoring;
mod served_mirrors;
mod services;
mod verification;

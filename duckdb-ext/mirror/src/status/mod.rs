//! Collects what `maniac_status` reports about a mirror.

pub(crate) mod report;
pub(crate) mod warnings;

//! Backups, restores and replicas in object storage.

mod backups;
mod bucket_kills;
mod bucket_leaders;
mod bucket_maintenance;
mod bucket_past;
mod bucket_replicas;
mod bucket_safety;
mod bucket_stalls;
mod bucket_writers;
mod buckets;
mod partial_stores;

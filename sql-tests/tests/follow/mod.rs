//! Following a plain SQLite file.

mod copies;
mod followed_files;
mod follower_health;

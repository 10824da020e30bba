//! Following a plain SQLite file.

mod capture_health;
mod copies;
mod followed_files;

//! Following a plain SQLite file.

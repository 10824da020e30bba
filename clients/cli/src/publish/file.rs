//! Writes each event as a line of JSON, to standard output or to the end of a file.
//!
//! Each line ends with its event's position. The file may be rotated, so a [`PositionFile`] keeps
//! the last position too.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use maniac_base::Kind;
use maniac_disk::os::{access_for_copy, hand_over, restrict};

use super::position_file::{PositionFile, is_at, lock};
use super::sink::{Event, Opened, Sink, SinkState};
use crate::failure::{Failure, Result, at_path};

const LINE_START: &str = r#"{"topic":""#;
const BEFORE_POSITION: &str = r#","position":""#;
const LINE_END: &str = "\"}\n";
/// The unit in which the end of a file is searched, in bytes. It exceeds the length of a position.
const BLOCK: u64 = 64 << 10;

/// The sink that appends lines to a file.
pub(crate) struct Lines {
    file: File,
    path: PathBuf,
    buffer: String,
    /// Present if the file is a regular one, and so can be rotated.
    rotation: Option<Rotation>,
}

/// What is needed to open the file again after it was rotated.
struct Rotation {
    name: String,
    store: PathBuf,
    /// `None` if the path names a descriptor, as `/dev/stdout` does.
    record: Option<PositionFile>,
}

impl Lines {
    pub(crate) fn stdout() -> Result<Lines> {
        let file = io::stdout().as_fd().try_clone_to_owned()?.into();
        Ok(Lines {
            file,
            path: "standard output".into(),
            buffer: String::new(),
            rotation: None,
        })
    }

    /// Locks the file, and removes the incomplete line that a killed publisher may have left. The
    /// file is closed to the users who cannot read `store`.
    pub(crate) fn open(path: &Path, name: &str, store: &Path) -> Result<Opened> {
        let (lines, state) = Lines::open_file(path, name, store, None)?;
        Ok((Box::new(lines), state))
    }

    /// Continues in a new file if this one has been renamed or deleted.
    fn reopen_if_rotated(&mut self) -> Result {
        if self.rotation.is_none() || is_at(&self.file, &self.path) {
            return Ok(());
        }
        if let Some(Rotation {
            name,
            store,
            record,
        }) = self.rotation.take()
        {
            // The record keeps its lock, unless it has been removed as well.
            let record = record.filter(PositionFile::exists);
            let (lines, _) = Lines::open_file(&self.path, &name, &store, record)?;
            *self = lines;
        }
        Ok(())
    }

    /// Opens the file, and returns the position that it or its record has. `record` is the one that
    /// is still open from before a rotation.
    fn open_file(
        path: &Path,
        name: &str,
        store: &Path,
        mut record: Option<PositionFile>,
    ) -> Result<(Lines, SinkState)> {
        // A pipe that its writer also reads would never report that the consumer has gone, so only
        // a regular file is opened for reading.
        let is_regular = path.metadata().map_or(true, |metadata| metadata.is_file());
        let is_new = !path.exists();
        // The events of an encrypted or private store are plain text, so a new file starts private.
        let file = OpenOptions::new()
            .read(is_regular)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path);
        let mut lines = Lines {
            file: file.map_err(at_path(path))?,
            path: path.to_owned(),
            buffer: String::new(),
            rotation: None,
        };
        // A pipe or a device has no position, and needs neither a lock nor a record.
        if !is_regular {
            return Ok((lines, SinkState::Empty));
        }

        // Such a path names an open descriptor, and has no directory that could hold a record.
        let is_descriptor = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"]
            .iter()
            .any(|prefix| path.starts_with(prefix));
        if record.is_none() && !is_descriptor {
            record = Some(PositionFile::open(path)?);
        }
        lock(&lines.file, path)?;

        // Find the position of the last event.
        let foreign = || {
            Failure::new(
                Kind::Input,
                format!("{} has other content than events", path.display()),
            )
        };
        // `recover` returns `None` if the file has something other than events.
        let mut state = lines
            .recover()
            .map_err(at_path(path))?
            .ok_or_else(foreign)?;
        if matches!(state, SinkState::At(_))
            && !lines.ends_with_event_of(name).map_err(at_path(path))?
        {
            let message = format!(
                "{} has the events of another name: give that --name, or another file",
                path.display()
            );
            return Err(Failure::new(Kind::NotFound, message));
        }

        // The file must not be more accessible than the store. If this process is root, a new one
        // is also given to the store's owner.
        let access = access_for_copy(store, path).map_err(at_path(store))?;
        if is_new {
            hand_over(path, access).map_err(at_path(path))?;
        } else {
            restrict(path, access).map_err(at_path(path))?;
        }

        // Update the record from the file. If the file has no events, the record has the position.
        if let Some(record) = &record {
            hand_over(&record.path, access).map_err(at_path(&record.path))?;
            match (&state, record.read(name)?) {
                (SinkState::At(position), _) => record.write(name, position)?,
                (_, Some(position)) => {
                    state = SinkState::Rotated {
                        position,
                        record: record.path.clone(),
                    }
                }
                (_, None) => record.write(name, "")?,
            }
        }
        lines.rotation = Some(Rotation {
            name: name.to_owned(),
            store: store.to_owned(),
            record,
        });
        Ok((lines, state))
    }

    /// Returns true if the topic of the last line is `name`, or starts with it and a dot.
    fn ends_with_event_of(&self, name: &str) -> io::Result<bool> {
        let length = self.file.metadata()?.len();
        let prefix = format!("{LINE_START}{name}");
        // The search skips the last byte, which is the line break of the last line.
        let start = self.end_of_last_line(length - 1)?;
        let head = self.read(start, length.min(start + prefix.len() as u64 + 1))?;
        Ok(matches!(
            head.strip_prefix(prefix.as_bytes()),
            Some(b"." | b"\"")
        ))
    }

    /// Removes an incomplete last line, and returns the position of the last event. Returns `None`,
    /// and changes nothing, if the file does not end with events.
    fn recover(&self) -> io::Result<Option<SinkState>> {
        let length = self.file.metadata()?.len();
        let complete = self.end_of_last_line(length)?;
        let torn = self.read(complete, length.min(complete + LINE_START.len() as u64))?;
        let last_block = self.read(complete.saturating_sub(BLOCK), complete)?;
        let last_block = String::from_utf8_lossy(&last_block);
        let position = last_block
            .strip_suffix(LINE_END)
            .and_then(|line| line.rsplit_once(BEFORE_POSITION));
        // An incomplete line is removed only if it begins as an event does.
        if !LINE_START.as_bytes().starts_with(&torn) {
            return Ok(None);
        }
        let state = match position {
            Some((_, position)) => SinkState::At(position.to_owned()),
            None if complete == 0 => SinkState::Empty,
            None => return Ok(None),
        };
        self.file.set_len(complete)?;
        Ok(Some(state))
    }

    /// Returns the offset after the last line break before `end`, or 0.
    fn end_of_last_line(&self, mut end: u64) -> io::Result<u64> {
        while end > 0 {
            let start = end.saturating_sub(BLOCK);
            if let Some(index) = self
                .read(start, end)?
                .iter()
                .rposition(|byte| *byte == b'\n')
            {
                return Ok(start + index as u64 + 1);
            }
            end = start;
        }
        Ok(0)
    }

    fn read(&self, start: u64, end: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (end - start) as usize];
        self.file.read_exact_at(&mut bytes, start)?;
        Ok(bytes)
    }
}

impl Sink for Lines {
    fn send(&mut self, events: Vec<Event>) -> Result {
        self.reopen_if_rotated()?;
        self.buffer.clear();
        // Topics and positions have no characters that JSON escapes, so they are copied as is.
        for Event {
            topic,
            key,
            value,
            position,
        } in &events
        {
            let value = value.as_deref().unwrap_or("null");
            self.buffer
                .extend([LINE_START, topic, r#"","key":"#, key, r#","value":"#, value]);
            self.buffer.extend([BEFORE_POSITION, position, LINE_END]);
        }
        let written = self
            .file
            .write_all(self.buffer.as_bytes())
            .map_err(at_path(&self.path));

        // Without a record, there is no position to keep.
        let Some(Rotation {
            name,
            record: Some(record),
            ..
        }) = &self.rotation
        else {
            return written;
        };
        // After a power failure, an empty file would count as rotated, and its events be skipped.
        // Sync the first events of a file before their position is recorded.
        if self.file.metadata().map_err(at_path(&self.path))?.len() <= self.buffer.len() as u64 {
            self.file.sync_data().map_err(at_path(&self.path))?;
        }
        if written.is_ok()
            && let Some(last) = events.last()
        {
            record.write(name, &last.position)?;
        } else if let Ok(Some(SinkState::At(position))) = self.recover() {
            // A file that has filled the disk may be moved away before the next attempt, so record
            // how far it has come.
            record.write(name, &position)?;
        }
        written
    }
}

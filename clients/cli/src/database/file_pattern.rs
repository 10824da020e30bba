//! Lists the database files that a pattern such as `runs/*.db` matches.

use std::path::{Path, PathBuf};

use glob::{Pattern, PatternError};
use maniac_base::Kind;

use crate::context::utf8;
use crate::failure::{Failure, Result, at_path};

/// The endings of SQLite's other files.
const SIBLINGS: [&str; 3] = ["-wal", "-shm", "-journal"];

/// A `file` with wildcards, which stands for one database for each match.
#[derive(Clone, Debug)]
pub(crate) struct FilePattern {
    /// The directory before the first wildcard.
    pub directory: PathBuf,
    /// The pattern, relative to `directory`.
    rest: PathBuf,
}

impl FilePattern {
    /// Returns `None` if `file`, which is relative to `directory`, is the name of one file.
    pub(crate) fn parse(
        directory: &Path,
        file: &Path,
    ) -> std::result::Result<Option<FilePattern>, PatternError> {
        let wildcard = file
            .iter()
            .position(|part| part.to_string_lossy().contains(['*', '?', '[']));
        let Some(wildcard) = wildcard else {
            return Ok(None);
        };
        // A file may have a wildcard character in its own name.
        if directory.join(file).exists() {
            return Ok(None);
        }

        let rest: PathBuf = file.iter().skip(wildcard).collect();
        // This only validates the pattern, so that a mistake is reported with the configuration.
        Pattern::new(&rest.to_string_lossy())?;
        let directory = Path::new(".")
            .join(directory)
            .join(PathBuf::from_iter(file.iter().take(wildcard)));
        Ok(Some(FilePattern {
            directory: std::path::absolute(&directory).unwrap_or(directory),
            rest,
        }))
    }

    /// Returns true if a path relative to `directory` matches, or is the pattern itself.
    pub(crate) fn covers(&self, relative: &Path) -> bool {
        let options = glob::MatchOptions {
            require_literal_separator: true,
            ..glob::MatchOptions::new()
        };
        let pattern = Pattern::new(&self.rest.to_string_lossy());
        relative == self.rest
            || pattern.is_ok_and(|pattern| pattern.matches_path_with(relative, options))
    }

    /// Returns the matches relative to `directory`, and a failure for each unreadable directory.
    pub(crate) fn list(&self) -> Vec<Result<PathBuf>> {
        let paths = match self.glob() {
            Ok(paths) => paths,
            Err(failure) => return vec![Err(failure)],
        };
        let mut databases = Vec::new();
        for path in paths {
            match path {
                Ok(path) => {
                    let is_sibling = SIBLINGS
                        .iter()
                        .any(|suffix| path.to_string_lossy().ends_with(suffix));
                    if let Some(relative) = self.relative(&path)
                        && !is_sibling
                        && path.is_file()
                    {
                        databases.push(Ok(relative));
                    }
                }
                Err(error) => {
                    // An unreadable directory is no failure if it would be skipped anyway.
                    if self.relative(error.path()).is_some() {
                        databases.push(Err(Failure::new(Kind::Unavailable, &error)));
                    }
                }
            }
        }
        databases
    }

    /// Starts the search. Fails if `directory` itself cannot be read.
    fn glob(&self) -> Result<glob::Paths> {
        self.directory
            .read_dir()
            .map_err(at_path(&self.directory))?;
        let pattern = Path::new(&Pattern::escape(utf8(&self.directory)?)).join(&self.rest);
        glob::glob(utf8(&pattern)?).map_err(|error| Failure::new(Kind::Input, error))
    }

    /// Returns `None` for a path that is hidden, or belongs to Maniac or to the file system.
    fn relative(&self, path: &Path) -> Option<PathBuf> {
        let relative = path.strip_prefix(&self.directory).ok()?;
        let is_skipped =
            |part: &str| part.starts_with('.') || part.contains(".maniac") || part == "lost+found";
        if relative.to_string_lossy().split('/').any(is_skipped) {
            return None;
        }
        Some(relative.to_owned())
    }
}

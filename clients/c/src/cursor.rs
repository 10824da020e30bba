//! The cursor file, which records the last version that a consumer acknowledged.
//!
//! The file holds the version in decimal and a line feed. It is replaced atomically.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use maniac_base::Version;

pub(crate) struct Cursor {
    path: PathBuf,
    version: Version,
}

impl Cursor {
    /// Reads the file. A missing file means version 0.
    pub(crate) fn open(path: &Path) -> io::Result<Cursor> {
        let version = match fs::read_to_string(path) {
            Ok(text) => text.trim().parse().map(Version).map_err(|_| {
                io::Error::new(io::ErrorKind::InvalidData, "it holds no version number")
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Version(0),
            Err(error) => return Err(error),
        };
        // A daemon changes its working directory after it has opened its files, so keep an absolute
        // path.
        Ok(Cursor {
            path: std::path::absolute(path)?,
            version,
        })
    }

    pub(crate) fn version(&self) -> Version {
        self.version
    }

    /// Durably records a newer version. Older versions are ignored.
    pub(crate) fn advance(&mut self, version: Version) -> io::Result<()> {
        if version <= self.version {
            return Ok(());
        }

        // Write a new file and rename it, so that a crash leaves either the old or the new version.
        let mut temporary = self.path.clone().into_os_string();
        temporary.push(".new");
        let mut file = File::create(&temporary)?;
        writeln!(file, "{version}")?;
        file.sync_all()?;
        fs::rename(&temporary, &self.path)?;

        // The rename is durable only once the directory is synced.
        let folder = self
            .path
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty());
        File::open(folder.unwrap_or(Path::new(".")))?.sync_all()?;
        self.version = version;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persists_and_never_moves_back() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cursor");
        let mut cursor = Cursor::open(&path).unwrap();
        assert_eq!(cursor.version(), Version(0));

        cursor.advance(Version(7)).unwrap();
        cursor.advance(Version(5)).unwrap();

        assert_eq!(Cursor::open(&path).unwrap().version(), Version(7));
        assert_eq!(fs::read_to_string(&path).unwrap(), "7\n");
    }

    #[test]
    fn does_not_follow_the_working_directory() {
        let cursor = Cursor::open(Path::new("no such cursor")).unwrap();
        assert_eq!(
            cursor.path,
            std::env::current_dir().unwrap().join("no such cursor")
        );
    }

    #[test]
    fn rejects_an_invalid_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cursor");
        fs::write(&path, "seven").unwrap();

        assert_eq!(
            Cursor::open(&path).err().unwrap().kind(),
            io::ErrorKind::InvalidData
        );
    }
}

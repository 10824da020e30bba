//! The error of decoders that do not know the path of their input.

/// The reason why a file cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unreadable {
    /// A newer version of Maniac wrote the file.
    Newer {
        /// The format of the file.
        found: u32,
        /// The newest format that this build reads.
        supported: u32,
    },
    /// The file is corrupt, for the given reason.
    Corrupt(String),
}

impl From<String> for Unreadable {
    fn from(reason: String) -> Unreadable {
        Unreadable::Corrupt(reason)
    }
}

impl From<&str> for Unreadable {
    fn from(reason: &str) -> Unreadable {
        reason.to_owned().into()
    }
}

//! What can go wrong between a store and its bucket. No message has anything secret in it.

use std::path::Path;

use maniac_base::{Kind, Version};
use maniac_log::LogError;
use maniac_store::StoreError;

#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("\"{url}\" cannot hold a store: {reason}")]
    BadUrl { url: String, reason: String },
    #[error("options of {url}: {reason}")]
    BadOptions { url: String, reason: String },
    /// The storage refused, or did not answer.
    #[error("{url}: {action} failed: {reason}")]
    Storage { url: String, action: String, reason: String, kind: Kind },
    #[error("{url} has no store: check the bucket and the prefix")]
    Empty { url: String },
    #[error("{url} has another store already: choose another prefix")]
    AnotherStore { url: String },
    #[error(
        "{url} has versions up to {there}, and this store went another way after a version before that, or keeps too \
         little of its past to tell: another copy of it has written there. Choose another prefix, or restore that copy with maniac_restore"
    )]
    Diverged { url: String, there: Version },
    /// Somebody else writes there now.
    #[error(
        "another copy of this store has taken over {url} (at version {there}), and nothing more is uploaded from here; \
         maniac_remote('{url}') takes it back if that copy has nothing that this one lacks"
    )]
    Fenced { url: String, there: Version },
    /// Another process of this store has written there.
    #[error("another process uploads to {url} at the same time")]
    Outrun { url: String },
    #[error("{url}/{object} is damaged: {reason}")]
    Damaged { url: String, object: String, reason: String },
    #[error("{cause}. Version {whole} is the newest that is whole there: restore that one")]
    Incomplete { cause: Box<RemoteError>, whole: Version },
    #[error("{url} was written by a newer Maniac (format {found}): this one reads formats up to {supported}")]
    NewerFormat { url: String, found: u32, supported: u32 },
    #[error("{url} has nothing at {asked}: it reaches from version {oldest} to version {newest}")]
    NotThere { url: String, asked: String, oldest: Version, newest: Version },
    /// What `SHIPPED` says.
    #[error("{reason}")]
    Refused { reason: String },
    #[error("{url} has versions up to {there}, but not version {wanted}: {reason}")]
    NotUploaded { url: String, there: Version, wanted: Version, reason: String },
    #[error("{what} was interrupted")]
    Interrupted { what: &'static str },
    #[error("{path} is not copied anywhere: SELECT maniac_remote('s3://bucket/prefix') says where to")]
    NoRemote { path: String },
}

impl RemoteError {
    /// Whether it says that an object is missing or damaged.
    pub(crate) fn is_loss_of(&self, name: &str) -> bool {
        match self {
            RemoteError::Damaged { object, .. } => object == name,
            RemoteError::Storage { action, kind: Kind::NotFound | Kind::Corrupt, .. } => action.ends_with(name),
            _ => false,
        }
    }

    pub fn kind(&self) -> Kind {
        match self {
            RemoteError::Store(error) => error.kind(),
            RemoteError::Storage { kind, .. } => *kind,
            RemoteError::Empty { .. } | RemoteError::NotThere { .. } => Kind::NotFound,
            RemoteError::Damaged { .. } | RemoteError::Incomplete { .. } => Kind::Corrupt,
            RemoteError::NewerFormat { .. } => Kind::NewerFormat,
            RemoteError::Interrupted { .. } => Kind::Interrupted,
            RemoteError::Outrun { .. } | RemoteError::NotUploaded { .. } => Kind::Busy,
            RemoteError::BadUrl { .. }
            | RemoteError::BadOptions { .. }
            | RemoteError::AnotherStore { .. }
            | RemoteError::Diverged { .. }
            | RemoteError::Fenced { .. }
            | RemoteError::Refused { .. }
            | RemoteError::NoRemote { .. } => Kind::Input,
        }
    }
}

impl From<LogError> for RemoteError {
    fn from(error: LogError) -> RemoteError {
        StoreError::from(error).into()
    }
}

/// What the operating system said about a file.
pub fn io(path: &Path, action: &'static str) -> impl FnOnce(std::io::Error) -> RemoteError + use<> {
    let path = path.to_owned();
    move |source| StoreError::from(LogError::Io { path, action, source }).into()
}

/// What went wrong with a request, in words without anything secret.
pub fn reason(error: &object_store::Error) -> String {
    without_secrets(&error.to_string())
}

fn without_secrets(text: &str) -> String {
    // Servers repeat tokens and signed headers in the other elements of their answers.
    let (words, answer) = text.split_at(text.find("<?xml").or(text.find("<Error")).unwrap_or(text.len()));
    let element = |name: &str| Some(answer.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let said = [element("Code"), element("Message")].into_iter().flatten().collect::<Vec<_>>().join(": ");
    let word = |word: &str| match word.split_once("://") {
        Some((scheme, rest)) => {
            let behind_password = rest.rsplit('@').next().unwrap_or_default();
            format!("{scheme}://{}", behind_password.split('?').next().unwrap_or_default())
        }
        None => word.split('?').next().unwrap_or_default().to_owned(),
    };
    words.split_whitespace().chain(said.split_whitespace()).map(word).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_no_password_signature_or_token() {
        let text = "Error performing PUT http://me:hunter2@host/b/root?sig=hunter2 in 2ms - 400 Bad Request: \
                    <?xml version=\"1.0\"?>\n<Error><Code>ExpiredToken</Code><Message>It has expired.</Message>\
                    <Token-0>hunter2</Token-0></Error>";
        let told = "Error performing PUT http://host/b/root in 2ms - 400 Bad Request: ExpiredToken: It has expired.";
        assert_eq!(without_secrets(text), told);
    }
}

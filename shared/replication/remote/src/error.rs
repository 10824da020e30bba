//! The crate's error type. Its messages never contain credentials.

use std::io::ErrorKind;
use std::path::Path;

use maniac_base::{Kind, Version};
use maniac_log::LogError;
use maniac_store::StoreError;

/// An error in uploading to a bucket or reading from it.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the fields")]
pub enum RemoteError {
    /// The local store or its disk failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The URL is invalid, or its server lacks a required feature.
    #[error("\"{url}\" cannot hold a store: {reason}")]
    BadUrl { url: String, reason: String },
    /// An option or an argument is invalid.
    #[error("options of {url}: {reason}")]
    BadOptions { url: String, reason: String },
    /// The server rejected a request, or did not answer. `object` is set if a download has failed.
    #[error("{url}: {action} failed: {reason}")]
    Storage {
        url: String,
        action: String,
        reason: String,
        kind: Kind,
        object: Option<String>,
    },
    /// The bucket has no root under the prefix.
    #[error("{url} has no store: check the bucket and the prefix")]
    Empty { url: String },
    /// The prefix has no store that can be restored, but is not empty either.
    #[error(
        "{url} has no store, but has other objects such as {object}: check the prefix, or choose an empty one"
    )]
    NotEmpty { url: String, object: String },
    /// The prefix has a store, but something that its newest version needs is missing, or the
    /// restore cannot write to its target.
    #[error(transparent)]
    Unrestorable(Box<RemoteError>),
    /// The prefix belongs to a different store.
    #[error("{url} has another store already: choose another prefix")]
    AnotherStore { url: String },
    /// The bucket has commits that the store lacks or cannot compare.
    #[error(
        "{url} has versions up to {remote_version}, and this store has diverged from them or lacks the \
         history to check. Restore from the prefix, or replace its history with `maniac backup --replace` or \
         maniac_remote(url, options, 'replace')"
    )]
    Diverged {
        url: String,
        remote_version: Version,
    },
    /// Another copy of the store has become the bucket's writer.
    #[error(
        "another copy of this store has taken over {url} (at version {remote_version}), so uploads from this copy have stopped; \
         maniac_remote('{url}') takes it back if this copy has all of the bucket's commits"
    )]
    Fenced {
        url: String,
        remote_version: Version,
    },
    /// A service with another copy of the store holds the lease.
    #[error("{holder} holds the lease of {url}: stop that instance, or choose another prefix")]
    Leased { url: String, holder: String },
    /// The store's disk may be a clone of one whose service still owns the prefix.
    #[error(
        "{holder} has not released the lease of {url}, and this store is now on another device or in another boot, so \
         it may be a clone. Uploads continue once a service has acquired the lease, or after maniac_remote('{url}')"
    )]
    PossibleClone { url: String, holder: String },
    /// The root or the store changed during an upload. A retry may succeed.
    #[error("another process uploads to {url} at the same time: try again later")]
    ConcurrentUpload { url: String },
    /// An object is missing or corrupt.
    #[error("{url}/{object} is corrupt: {reason}")]
    Corrupt {
        url: String,
        object: String,
        reason: String,
    },
    /// An upload has found a file of the store itself corrupt or unreadable.
    #[error("the local store cannot be uploaded: {reason}")]
    CorruptStore { reason: String },
    /// Objects are lost, but an older version can still be restored.
    #[error("{cause}. Version {newest_intact} is the newest restorable version: restore that one")]
    Incomplete {
        cause: Box<RemoteError>,
        newest_intact: Version,
    },
    /// The bucket needs another version of Maniac.
    #[error(
        "{url} has format {found}, and this Maniac reads format {supported}: use the version that wrote it"
    )]
    OtherFormat {
        url: String,
        found: u32,
        supported: u32,
    },
    /// The bucket does not cover the requested version or time.
    #[error(
        "{url} has nothing at {asked}: its history spans from version {oldest} to version {newest}"
    )]
    OutOfRange {
        url: String,
        asked: String,
        oldest: Version,
        newest: Version,
    },
    /// Uploads cannot proceed. The reason may have been recorded by another process.
    #[error("{reason}")]
    Refused { reason: String },
    /// A version did not reach the bucket in time. It may still be uploaded later.
    #[error("{url} has versions up to {remote_version}, but not version {wanted}: {reason}")]
    NotUploaded {
        url: String,
        remote_version: Version,
        wanted: Version,
        reason: String,
    },
    /// The caller cancelled the operation.
    #[error("{what} was interrupted")]
    Interrupted { what: &'static str },
    /// The store has no bucket.
    #[error("{path} has no bucket: set one with SELECT maniac_remote('s3://bucket/prefix')")]
    NoRemote { path: String },
}

impl RemoteError {
    pub(crate) fn storage(
        url: &str,
        action: &str,
        kind: Kind,
        reason: impl ToString,
    ) -> RemoteError {
        RemoteError::Storage {
            url: url.into(),
            action: action.into(),
            reason: reason.to_string(),
            kind,
            object: None,
        }
    }

    /// Returns true if the error reports the named object as missing or corrupt.
    pub(crate) fn is_loss_of(&self, name: &str) -> bool {
        match self {
            RemoteError::Corrupt { object, .. } => object == name,
            RemoteError::Storage {
                object: Some(object),
                kind: Kind::NotFound | Kind::Corrupt,
                ..
            } => object == name,
            _ => false,
        }
    }

    /// Returns true if a file of the store is corrupt, truncated, missing or on a bad sector.
    pub(crate) fn is_local_loss(&self) -> bool {
        const EIO: i32 = 5;
        match self {
            RemoteError::Store(StoreError::Log(LogError::Io {
                source,
                action: "open" | "read",
                ..
            })) => {
                matches!(
                    source.kind(),
                    ErrorKind::NotFound | ErrorKind::UnexpectedEof
                ) || source.raw_os_error() == Some(EIO)
            }
            RemoteError::Store(StoreError::Log(LogError::NotAStore { .. })) => true,
            RemoteError::Store(error) => error.kind() == Kind::Corrupt,
            _ => false,
        }
    }

    /// Returns true if the operating system has refused a local path.
    fn is_inaccessible_path(&self) -> bool {
        // A missing file counts as lost data, and not as a refusal.
        let cause = std::error::Error::source(self)
            .and_then(|cause| cause.downcast_ref::<std::io::Error>());
        cause.is_some_and(|cause| cause.kind() != ErrorKind::NotFound)
    }

    /// Returns the category of the error, from which the hosts derive their error codes.
    pub fn kind(&self) -> Kind {
        match self {
            RemoteError::Store(error) => error.kind(),
            RemoteError::Storage { kind, .. } => *kind,
            RemoteError::NotEmpty { .. } => Kind::Input,
            RemoteError::Unrestorable(cause) if cause.is_inaccessible_path() => Kind::Unavailable,
            RemoteError::Unrestorable(_) => Kind::Corrupt,
            RemoteError::Empty { .. } | RemoteError::OutOfRange { .. } => Kind::NotFound,
            RemoteError::Corrupt { .. }
            | RemoteError::CorruptStore { .. }
            | RemoteError::Incomplete { .. } => Kind::Corrupt,
            RemoteError::OtherFormat { .. } => Kind::NewerFormat,
            RemoteError::Interrupted { .. } => Kind::Interrupted,
            RemoteError::ConcurrentUpload { .. }
            | RemoteError::Leased { .. }
            | RemoteError::PossibleClone { .. }
            | RemoteError::NotUploaded { .. } => Kind::Busy,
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

/// Returns a function that adds the path and the action to an I/O error.
pub(crate) fn io(
    path: &Path,
    action: &'static str,
) -> impl FnOnce(std::io::Error) -> RemoteError + use<> {
    let path = path.to_owned();
    move |source| {
        StoreError::from(LogError::Io {
            path,
            action,
            source,
        })
        .into()
    }
}

/// The codes with which servers say that the bucket itself does not exist.
const NO_BUCKET: &[&str] = &["NoSuchBucket", "ContainerNotFound"];

/// Texts that identify the cause of a failed request, and its remedy. The first match counts.
const REMEDIES: [(&[&str], &str); 9] = [
    (NO_BUCKET, "Create the bucket, or correct its name"),
    (&["RequestTimeTooSkewed"], "Correct this machine's clock"),
    (&["ExpiredToken"], "Renew the credentials"),
    (
        &[
            "InvalidAccessKeyId",
            "SignatureDoesNotMatch",
            "401 Unauthorized",
        ],
        "Correct the credentials",
    ),
    (
        &[
            "AuthorizationHeaderMalformed",
            "incorrectly configured region",
        ],
        "Set the bucket's region",
    ),
    (
        &["403 Forbidden"],
        "Allow these credentials to read, write and list the prefix",
    ),
    (
        &["peer certificate"],
        "Check the server's name, and install its CA or name that in AWS_CA_BUNDLE or SSL_CERT_FILE",
    ),
    (
        &["//169.254.169.254/"],
        "Set credentials, because this machine has no role",
    ),
    (
        &["error sending request"],
        "Check the endpoint, the server and the network",
    ),
];

/// Returns true if the bucket itself does not exist, which servers report like a missing object.
pub(crate) fn lacks_bucket(error: &object_store::Error) -> bool {
    let text = error.to_string();
    NO_BUCKET
        .iter()
        .any(|code| text.contains(&format!("<Code>{code}<")))
}

/// The message for the HTTP status 501.
pub(crate) const NOT_IMPLEMENTED: &str = "501 Not Implemented";

/// Returns true if the server does not implement a request, so that a retry cannot succeed.
pub(crate) fn is_unsupported(error: &object_store::Error) -> bool {
    let text = error.to_string();
    let signs = [
        NOT_IMPLEMENTED,
        "<Code>NotImplemented<",
        "405 Method Not Allowed",
        "non-partial response",
    ];
    signs.iter().any(|sign| text.contains(sign))
}

/// Returns the cause of a failed request and its remedy, without passwords, signatures and tokens.
pub(crate) fn reason(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    let root_cause =
        std::iter::successors(std::error::Error::source(error), |error| error.source()).last();
    if let Some(cause) = root_cause.map(ToString::to_string)
        && !text.contains(&cause)
    {
        text = format!("{text}: {cause}");
    }
    let text = maniac_base::redact(&without_secrets(&text));
    match REMEDIES
        .iter()
        .find(|(signs, _)| signs.iter().any(|sign| text.contains(sign)))
    {
        Some((_, remedy)) => format!("{}. {remedy}", text.trim_end_matches(['.', ':'])),
        None => text,
    }
}

/// Returns a URL without user, password and query, for messages.
pub(crate) fn public_url(url: &str) -> String {
    let scheme = url.find("://").map_or(0, |at| at + 3);
    // A user and a password end at the last `@`.
    let rest = url[scheme..].rsplit('@').next().unwrap_or_default();
    [&url[..scheme], rest.split('?').next().unwrap_or_default()].concat()
}

/// Reduces the text of a failed request to the parts that cannot contain a secret.
fn without_secrets(text: &str) -> String {
    // Only `Code` and `Message` are kept: other elements echo tokens and signed headers.
    let xml_start = text.find("<?xml").or(text.find("<Error"));
    let (words, xml) = text.split_at(xml_start.unwrap_or(text.len()));
    let element = |name: &str| {
        let (_, rest) = xml.split_once(&format!("<{name}>"))?;
        let (content, _) = rest.split_once('<')?;
        Some(content)
    };
    let server_message = [element("Code"), element("Message")]
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(": ");

    // A query string may hold a signature, so drop it from every word.
    let redact = |word: &str| {
        if word.contains("://") {
            public_url(word)
        } else {
            word.split('?').next().unwrap_or_default().to_owned()
        }
    };
    words
        .split_whitespace()
        .chain(server_message.split_whitespace())
        .map(redact)
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_passwords_signatures_and_tokens() {
        let text = "Error performing PUT http://me:hunter2@host/b/root?sig=hunter2 in 2ms - 400 Bad Request: \
                    <?xml version=\"1.0\"?>\n<Error><Code>ExpiredToken</Code><Message>It has expired.</Message>\
                    <Token-0>hunter2</Token-0></Error>";
        let expected = "Error performing PUT http://host/b/root in 2ms - 400 Bad Request: ExpiredToken: It has expired.";
        assert_eq!(without_secrets(text), expected);
    }
}

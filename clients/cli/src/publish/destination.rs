//! Selects a sink by its URL.

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use super::file::Lines;
use super::sink::{Broker, Opened, SinkState};
use crate::failure::{Failure, FailureKind, Result};

/// The URL argument. It displays without credentials.
pub(crate) enum Destination {
    Stdout,
    File(PathBuf),
    Broker(Box<dyn Broker>),
}

impl Destination {
    pub(crate) fn parse(url: &str) -> Result<Destination> {
        let resembles_url = || {
            url.split('/')
                .next()
                .is_some_and(|first| first.contains(':'))
        };
        match url.split_once("://") {
            None if url == "-" => Ok(Destination::Stdout),
            // The argument is not repeated, because a mistyped URL may have a password.
            None if resembles_url() => Err(Failure::new(
                FailureKind::Usage,
                "the destination is not a URL: begin it with kafka:// or nats://, or with ./ if it is a file",
            )),
            None => Ok(Destination::File(url.into())),
            #[cfg(feature = "kafka")]
            Some(("kafka", servers)) => super::kafka::parse(servers).map(Destination::Broker),
            #[cfg(feature = "nats")]
            Some(("nats" | "tls", _)) => super::nats::parse(url).map(Destination::Broker),
            Some((scheme, _)) if ["kafka", "nats", "tls"].contains(&scheme) => {
                let feature = scheme.replace("tls", "nats");
                let message = format!(
                    "{scheme}:// needs the Cargo feature `{feature}`: use a default build of Maniac"
                );
                Err(Failure::new(FailureKind::Usage, message))
            }
            Some((scheme, _)) => Err(Failure::new(
                FailureKind::Usage,
                format!(
                    "cannot publish to {scheme}://: give kafka://, nats://, the path of a file, or -"
                ),
            )),
        }
    }

    /// Opens the sink for the topics that start with `name`. `store` is the directory of the store.
    pub(crate) fn open(&self, name: &str, store: &Path) -> Result<Opened> {
        match self {
            // Standard output cannot be read back, so it always counts as a sink without events.
            Destination::Stdout => Ok((Box::new(Lines::stdout()?), SinkState::Empty)),
            Destination::File(path) => Lines::open(path, name, store),
            Destination::Broker(broker) => broker.open(name),
        }
    }
}

impl Display for Destination {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Destination::Stdout => formatter.write_str("standard output"),
            Destination::File(path) => path.display().fmt(formatter),
            Destination::Broker(broker) => broker.fmt(formatter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_url_is_a_usage_error_that_hides_the_password() {
        for (url, reason) in [
            (
                "redis://user:secret@localhost",
                "cannot publish to redis://",
            ),
            ("user:secret@localhost:4222", "is not a URL"),
        ] {
            let failure = Destination::parse(url).err().expect(url);
            assert!(
                failure.message.contains(reason) && !failure.message.contains("secret"),
                "{failure}"
            );
            assert_eq!(failure.kind.exit_code(), 2);
        }
    }
}

//! Validates where and how a server listens, and reads its token and certificate.

use std::fmt::Display;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::Kind;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::access::Access;

const MIN_TOKEN_LENGTH: usize = 16;

/// The settings of a server. The field names are those of the SQL arguments.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ListenOptions {
    /// The IP address to listen on, by default 127.0.0.1. An address outside loopback requires the
    /// token and TLS.
    pub address: Option<String>,
    /// The TCP port. With 0, the system chooses one.
    pub port: u16,
    /// A file with the token that requests must present, except for the status of `/healthz`.
    pub token_file: Option<PathBuf>,
    /// A PEM file with the certificate chain, beginning with the server's certificate.
    pub tls_cert: Option<PathBuf>,
    /// A PEM file with the certificate's private key.
    pub tls_key: Option<PathBuf>,
}

/// The reason why a server cannot start.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ListenError {
    /// `Exists` if the port is in use, `Unavailable` for other failures of the system, and
    /// otherwise `Input`.
    pub kind: Kind,
    pub(crate) message: String,
}

/// Validated settings.
pub(crate) struct Endpoint {
    pub address: SocketAddr,
    pub access: Access,
    pub tls: Option<Arc<ServerConfig>>,
}

impl ListenOptions {
    /// Checks the settings and their files without listening.
    ///
    /// # Errors
    /// Fails with `Kind::Input`, naming the setting.
    pub fn validate(&self) -> Result<(), ListenError> {
        self.endpoint()?;
        Ok(())
    }

    /// Validates the settings, and reads the files that they name.
    pub(crate) fn endpoint(&self) -> Result<Endpoint, ListenError> {
        let ip = match self.address.as_deref() {
            None | Some("localhost") => IpAddr::V4(Ipv4Addr::LOCALHOST),
            Some(text) => text.parse().map_err(|_| {
                invalid(format!(
                    "address must be an IP address, such as '127.0.0.1'; got '{text}'"
                ))
            })?,
        };
        let token = match &self.token_file {
            Some(path) => Some(read_token(path)?),
            None => None,
        };
        let (tls, certificate) = match (&self.tls_cert, &self.tls_key) {
            (Some(cert), Some(key)) => {
                let (config, certificate) = read_identity(cert, key)?;
                (Some(config), Some(certificate))
            }
            (None, None) => (None, None),
            _ => {
                return Err(invalid(
                    "tls_cert and tls_key must be given together".into(),
                ));
            }
        };

        if !ip.is_loopback() && (token.is_none() || tls.is_none()) {
            return Err(invalid(format!(
                "other machines can reach the address {ip}: give token_file, tls_cert and tls_key, or listen on \
                 127.0.0.1"
            )));
        }
        Ok(Endpoint {
            address: SocketAddr::new(ip, self.port),
            access: Access { token, certificate },
            tls,
        })
    }
}

fn invalid(message: String) -> ListenError {
    ListenError {
        kind: Kind::Input,
        message,
    }
}

fn unusable(setting: &str, path: &Path, reason: impl Display) -> ListenError {
    invalid(format!(
        "{setting} {} cannot be used: {reason}",
        path.display()
    ))
}

/// Returns the token in a file.
///
/// # Errors
/// Fails with `Kind::Input` if the file cannot be read, or the token is too short.
pub fn read_token(path: &Path) -> Result<String, ListenError> {
    let text = fs::read_to_string(path).map_err(|error| unusable("token_file", path, error))?;
    let token = text.trim();
    if token.len() < MIN_TOKEN_LENGTH || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let reason = format!(
            "a token has at least {MIN_TOKEN_LENGTH} ASCII characters and no spaces. Create one with \
             `openssl rand -hex 32`"
        );
        return Err(unusable("token_file", path, reason));
    }
    Ok(token.to_owned())
}

/// Returns the TLS configuration and the server's own certificate.
#[allow(
    deprecated,
    reason = "newer versions of rustls prefer aws-lc, but Maniac links only ring"
)]
fn read_identity(
    cert: &Path,
    key: &Path,
) -> Result<(Arc<ServerConfig>, CertificateDer<'static>), ListenError> {
    let chain =
        CertificateDer::pem_file_iter(cert).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|error| unusable("tls_cert", cert, error))?;
    let server_certificate = chain
        .first()
        .cloned()
        .ok_or_else(|| unusable("tls_cert", cert, "it has no certificate in PEM format"))?;
    let private =
        PrivateKeyDer::from_pem_file(key).map_err(|error| unusable("tls_key", key, error))?;
    #[expect(
        deprecated,
        reason = "the provider with post-quantum key exchange would add a second C library"
    )]
    let config =
        ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .and_then(|builder| {
                builder
                    .with_no_client_auth()
                    .with_single_cert(chain, private)
            })
            .map_err(|error| {
                unusable(
                    "tls_key",
                    key,
                    format!("it must be the key of {}: {error}", cert.display()),
                )
            })?;
    Ok((Arc::new(config), server_certificate))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_or_incomplete_settings_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let file = |text: &str| {
            let path = directory.path().join(text);
            fs::write(&path, text).unwrap();
            Some(path)
        };
        let on = |address: &str| ListenOptions {
            address: Some(address.into()),
            ..ListenOptions::default()
        };
        for (options, reason) in [
            (on("0.0.0.0"), "give token_file, tls_cert and tls_key"),
            (on("db.example"), "must be an IP address"),
            (
                ListenOptions {
                    token_file: file("0123456789abcdef"),
                    ..on("0.0.0.0")
                },
                "other machines can reach",
            ),
            (
                ListenOptions {
                    token_file: file("0123456789abcde"),
                    ..on("localhost")
                },
                "at least 16",
            ),
            (
                ListenOptions {
                    tls_cert: file("cert"),
                    ..on("localhost")
                },
                "given together",
            ),
            (
                ListenOptions {
                    tls_key: file("key"),
                    ..on("localhost")
                },
                "given together",
            ),
        ] {
            let error = options.validate().expect_err(reason);

            assert!(error.kind == Kind::Input, "{options:?}: {error:?}");
            assert!(error.message.contains(reason), "{options:?}: {error:?}");
        }
    }
}

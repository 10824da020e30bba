//! Mutual TLS for connections between machines. New connections use renewed certificates.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_disk::os::Os;
use maniac_disk::read_whole;
use maniac_store::StoreError;
use parking_lot::Mutex;
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};
use tonic::transport::{Certificate, ClientTlsConfig, Identity, ServerTlsConfig};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The files are read at most this often.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The files of a certificate, its key and its authority, and their last valid content.
pub(crate) struct Tls {
    paths: [PathBuf; 3],
    /// The host that the certificate must name.
    host: Option<ServerName<'static>>,
    loaded: Mutex<Loaded>,
}

struct Loaded {
    current: Arc<Credentials>,
    read_at: Instant,
    /// The number of consecutive reloads that have failed.
    failures: u64,
}

/// The content of the three files.
#[derive(PartialEq)]
pub(crate) struct Credentials {
    certificate: Vec<u8>,
    key: Vec<u8>,
    authority: Vec<u8>,
}

/// Returns a clause for error messages that names the likely TLS cause of a failed connection.
pub(crate) fn tls_hint(tls: Option<&Tls>) -> String {
    match tls.map(Tls::defect) {
        None => "or requires a client certificate".into(),
        Some(Some(defect)) => format!("or refuses {defect}"),
        Some(None) => "or both sides don't trust each other's certificates".into(),
    }
}

impl Tls {
    /// Loads the three PEM files. Either all of them or none must be given. `address` is the one
    /// at which peers connect, if that is known.
    pub(crate) fn open(
        paths: [&Option<PathBuf>; 3],
        address: Option<&str>,
    ) -> Result<Option<Arc<Tls>>, StoreError> {
        let invalid = |reason| StoreError::BadNode { reason };
        let paths = match paths {
            [Some(certificate), Some(key), Some(authority)] => {
                [certificate, key, authority].map(PathBuf::clone)
            }
            [None, None, None] => return Ok(None),
            _ => {
                return Err(invalid(
                    "give tls_cert, tls_key and tls_ca, or none of them".into(),
                ));
            }
        };
        let current = Arc::new(Credentials::read(&paths).map_err(invalid)?);
        let host = address.and_then(|address| {
            address
                .rsplit_once(':')?
                .0
                .trim_matches(['[', ']'])
                .to_owned()
                .try_into()
                .ok()
        });
        Ok(Some(Arc::new(Tls {
            paths,
            host,
            loaded: Mutex::new(Loaded {
                current,
                read_at: Instant::now(),
                failures: 0,
            }),
        })))
    }

    /// Returns the same `Arc` until the files are renewed. They are replaced one at a time, so a
    /// set that peers would refuse is ignored.
    pub(crate) fn current(&self) -> Arc<Credentials> {
        let Loaded {
            current,
            read_at,
            failures,
        } = &mut *self.loaded.lock();
        if read_at.elapsed() >= RELOAD_INTERVAL {
            *read_at = Instant::now();
            let renewed = Credentials::read(&self.paths).and_then(|read| {
                if read == **current {
                    Ok(None)
                } else {
                    read.verify(UnixTime::now(), self.host.as_ref())
                        .map(|()| Some(read))
                        .map_err(|error| error.to_string())
                }
            });
            *failures = if renewed.is_ok() { 0 } else { *failures + 1 };
            match renewed {
                Ok(Some(renewed)) => *current = Arc::new(renewed),
                Err(error) if *failures == 2 => {
                    tracing::error!(
                        error,
                        "cannot reload the TLS files; keeping the previous ones"
                    )
                }
                _ => (),
            }
        }
        current.clone()
    }

    /// Returns the reason why peers would refuse the certificate. They disconnect without giving one.
    pub(crate) fn defect(&self) -> Option<String> {
        let error = self
            .current()
            .verify(UnixTime::now(), self.host.as_ref())
            .err()?;
        let [own, _, trusted] = &self.paths;
        Some(format!(
            "{}, which fails verification against {} ({error})",
            own.display(),
            trusted.display()
        ))
    }
}

#[expect(
    deprecated,
    reason = "the provider with post-quantum key exchange would add a second C library"
)]
fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

impl Credentials {
    fn read([certificate, key, authority]: &[PathBuf; 3]) -> Result<Credentials, String> {
        let read = |path: &Path| {
            read_whole(&Os, path, u64::MAX)
                .map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        Ok(Credentials {
            certificate: read(certificate)?,
            key: read(key)?,
            authority: read(authority)?,
        })
    }

    pub(crate) fn server(&self) -> ServerTlsConfig {
        let config =
            ServerTlsConfig::new().identity(Identity::from_pem(&self.certificate, &self.key));
        config
            .client_ca_root(Certificate::from_pem(&self.authority))
            .timeout(HANDSHAKE_TIMEOUT)
    }

    pub(crate) fn client(&self) -> ClientTlsConfig {
        let config =
            ClientTlsConfig::new().identity(Identity::from_pem(&self.certificate, &self.key));
        config
            .ca_certificate(Certificate::from_pem(&self.authority))
            .timeout(HANDSHAKE_TIMEOUT)
    }

    /// Returns the certificate's `notAfter`, in seconds since the Unix epoch. rustls reports that
    /// field only in the error of a verification at a later time.
    pub(crate) fn expiry(&self) -> Option<u64> {
        match self
            .verify(UnixTime::since_unix_epoch(Duration::MAX), None)
            .err()?
            .downcast_ref()?
        {
            rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after,
                ..
            }) => Some(not_after.as_secs()),
            _ => None,
        }
    }

    /// Verifies the certificate and its key as a peer with the same authority would.
    fn verify(&self, at: UnixTime, host: Option<&ServerName<'_>>) -> Result<(), Box<dyn Error>> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(&self.authority).collect::<Result<Vec<_>, _>>()?,
        );
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::new(provider()))
                .build()?;
        let chain =
            CertificateDer::pem_slice_iter(&self.certificate).collect::<Result<Vec<_>, _>>()?;
        let (own, others) = chain.split_first().ok_or("it has no certificate")?;
        verifier.verify_client_cert(own, others, at)?;
        host.map_or(Ok(()), |host| verify_server_name(&own.try_into()?, host))?;
        Ok(CertifiedKey::from_der(
            chain,
            PrivateKeyDer::from_pem_slice(&self.key)?,
            &provider(),
        )
        .map(drop)?)
    }
}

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
/// One failed reload is normal while the files are being replaced, so only the second is logged.
const FAILURES_BEFORE_LOGGING: u64 = 2;

/// The files of a certificate, its key and its authority, and their last valid content.
pub(crate) struct Tls {
    paths: TlsPaths,
    /// The host that the certificate must name.
    host: Option<ServerName<'static>>,
    loaded: Mutex<Loaded>,
}

struct TlsPaths {
    certificate: PathBuf,
    key: PathBuf,
    authority: PathBuf,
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
    let Some(tls) = tls else {
        return "or requires a client certificate".into();
    };
    match tls.defect() {
        Some(defect) => format!("or refuses {defect}"),
        None => "or both sides don't trust each other's certificates".into(),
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
            [Some(certificate), Some(key), Some(authority)] => TlsPaths {
                certificate: certificate.clone(),
                key: key.clone(),
                authority: authority.clone(),
            },
            [None, None, None] => return Ok(None),
            _ => {
                return Err(invalid(
                    "give tls_cert, tls_key and tls_ca, or none of them".into(),
                ));
            }
        };
        let current = Arc::new(Credentials::read(&paths).map_err(invalid)?);
        // The brackets enclose an IPv6 address.
        let host = address.and_then(|address| {
            let (host, _port) = address.rsplit_once(':')?;
            host.trim_matches(['[', ']']).to_owned().try_into().ok()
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
            match self.reload(current) {
                Ok(renewed) => {
                    *failures = 0;
                    if let Some(renewed) = renewed {
                        *current = Arc::new(renewed);
                    }
                }
                Err(error) => {
                    *failures += 1;
                    if *failures == FAILURES_BEFORE_LOGGING {
                        tracing::error!(
                            error,
                            "cannot reload the TLS files; keeping the previous ones"
                        );
                    }
                }
            }
        }
        current.clone()
    }

    /// Reads and verifies the files. Returns `None` if their content is still `current`.
    fn reload(&self, current: &Credentials) -> Result<Option<Credentials>, String> {
        let credentials = Credentials::read(&self.paths)?;
        if credentials == *current {
            return Ok(None);
        }
        credentials
            .verify(UnixTime::now(), self.host.as_ref())
            .map_err(|error| error.to_string())?;
        Ok(Some(credentials))
    }

    /// Returns the reason why peers would refuse the certificate. They disconnect without giving
    /// one.
    pub(crate) fn defect(&self) -> Option<String> {
        let error = self
            .current()
            .verify(UnixTime::now(), self.host.as_ref())
            .err()?;
        Some(format!(
            "{}, which fails verification against {} ({error})",
            self.paths.certificate.display(),
            self.paths.authority.display()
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
    fn read(paths: &TlsPaths) -> Result<Credentials, String> {
        let read = |path: &Path| {
            read_whole(&Os, path, u64::MAX)
                .map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        Ok(Credentials {
            certificate: read(&paths.certificate)?,
            key: read(&paths.key)?,
            authority: read(&paths.authority)?,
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
        let end_of_time = UnixTime::since_unix_epoch(Duration::MAX);
        let error = self.verify(end_of_time, None).err()?;
        match error.downcast_ref()? {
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
        let (leaf, intermediates) = chain.split_first().ok_or("it has no certificate")?;
        verifier.verify_client_cert(leaf, intermediates, at)?;
        if let Some(host) = host {
            verify_server_name(&leaf.try_into()?, host)?;
        }

        // This fails unless the key belongs to the certificate.
        let key = PrivateKeyDer::from_pem_slice(&self.key)?;
        CertifiedKey::from_der(chain, key, &provider())?;
        Ok(())
    }
}

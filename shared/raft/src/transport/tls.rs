//! Mutual TLS for connections between machines.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_disk::{Disk, read_whole};
use maniac_store::StoreError;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use tonic::transport::{Certificate, ClientTlsConfig, Identity, ServerTlsConfig};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Tls {
    pub server: ServerTlsConfig,
    pub client: ClientTlsConfig,
    /// The reason why peers would reject this certificate. They would disconnect without giving
    /// one.
    defect: Option<String>,
}

/// Returns a clause for error messages that names the likely TLS cause of a failed connection.
pub fn tls_hint(tls: Option<&Tls>) -> String {
    match tls {
        None => "or requires a client certificate".into(),
        Some(Tls { defect: Some(defect), .. }) => format!("or refuses {defect}"),
        Some(_) => "or both sides don't trust each other's certificates".into(),
    }
}

/// Loads the three PEM files. Either all of them or none must be given.
pub fn read_tls(
    disk: &dyn Disk,
    certificate: Option<&Path>,
    key: Option<&Path>,
    authority: Option<&Path>,
) -> Result<Option<Tls>, StoreError> {
    let (own, key, trusted) = match (certificate, key, authority) {
        (Some(certificate), Some(key), Some(authority)) => (certificate, key, authority),
        (None, None, None) => return Ok(None),
        _ => {
            let reason = "give tls_cert, tls_key and tls_ca, or none of them".into();
            return Err(StoreError::BadNode { reason });
        }
    };
    let (certificate, key, authority) = (read(disk, own)?, read(disk, key)?, read(disk, trusted)?);
    let defect = verify(&certificate, &authority).err();
    let defect = defect
        .map(|error| format!("{}, which fails verification against {} ({error})", own.display(), trusted.display()));
    let (identity, authority) = (Identity::from_pem(certificate, key), Certificate::from_pem(authority));
    Ok(Some(Tls {
        server: ServerTlsConfig::new()
            .identity(identity.clone())
            .client_ca_root(authority.clone())
            .timeout(HANDSHAKE_TIMEOUT),
        client: ClientTlsConfig::new().identity(identity).ca_certificate(authority),
        defect,
    }))
}

/// Verifies a certificate as a peer that trusts `authority` would.
fn verify(certificate: &[u8], authority: &[u8]) -> Result<(), Box<dyn Error>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authority).flatten());
    #[expect(deprecated, reason = "the provider with post-quantum key exchange would add a second C library")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
    let chain = CertificateDer::pem_slice_iter(certificate).collect::<Result<Vec<_>, _>>()?;
    let (own, others) = chain.split_first().ok_or("it has no certificate")?;
    Ok(verifier.verify_client_cert(own, others, UnixTime::now()).map(drop)?)
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>, StoreError> {
    read_whole(disk, path, u64::MAX)
        .map_err(|error| StoreError::BadNode { reason: format!("cannot read {}: {error}", path.display()) })
}

//! How both sides of a connection prove who they are.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_store::StoreError;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use tonic::transport::{Certificate, ClientTlsConfig, Identity, ServerTlsConfig};

/// Whoever takes longer to show a certificate is disconnected.
const HANDSHAKE: Duration = Duration::from_secs(5);

pub struct Tls {
    pub server: ServerTlsConfig,
    pub client: ClientTlsConfig,
    /// Why others would refuse this side's certificate. They hang up without saying it.
    defect: Option<String>,
}

/// What else it can be that a node seems not to answer.
pub fn doubt(tls: Option<&Tls>) -> String {
    match tls {
        None => "or only to those who have a certificate".into(),
        Some(Tls { defect: Some(defect), .. }) => format!("or refuses {defect}"),
        Some(_) => "or both sides don't trust each other's certificates".into(),
    }
}

/// Three files in PEM, or none of them.
pub fn read_tls(
    certificate: Option<&Path>,
    key: Option<&Path>,
    authority: Option<&Path>,
) -> Result<Option<Tls>, StoreError> {
    let (own, key, trusted) = match (certificate, key, authority) {
        (Some(certificate), Some(key), Some(authority)) => (certificate, key, authority),
        (None, None, None) => return Ok(None),
        _ => {
            let reason = "give a certificate, a key and an authority, or none of them".into();
            return Err(StoreError::BadNode { reason });
        }
    };
    let (certificate, key, authority) = (read(own)?, read(key)?, read(trusted)?);
    let defect = verify(&certificate, &authority).err();
    let defect =
        defect.map(|error| format!("{}, which fails the check by {} ({error})", own.display(), trusted.display()));
    let (identity, authority) = (Identity::from_pem(certificate, key), Certificate::from_pem(authority));
    Ok(Some(Tls {
        server: ServerTlsConfig::new().identity(identity.clone()).client_ca_root(authority.clone()).timeout(HANDSHAKE),
        client: ClientTlsConfig::new().identity(identity).ca_certificate(authority),
        defect,
    }))
}

/// Checks a certificate as a node does that trusts the authority.
fn verify(certificate: &[u8], authority: &[u8]) -> Result<(), Box<dyn Error>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authority).flatten());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
    let chain = CertificateDer::pem_slice_iter(certificate).collect::<Result<Vec<_>, _>>()?;
    let (own, others) = chain.split_first().ok_or("it has no certificate")?;
    Ok(verifier.verify_client_cert(own, others, UnixTime::now()).map(drop)?)
}

fn read(path: &Path) -> Result<Vec<u8>, StoreError> {
    std::fs::read(path)
        .map_err(|error| StoreError::BadNode { reason: format!("cannot read {}: {error}", path.display()) })
}

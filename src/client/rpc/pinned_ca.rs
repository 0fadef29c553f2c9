//! Verifies controllers when only the fingerprint of the cluster's CA is known. Controllers send the CA certificate in the TLS
//! handshake, so it is checked before the connection can carry a token.

use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use rustls::{
    DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
};

/// A certificate verifier that trusts the CAs with the given fingerprints. There are several while a CA is being replaced.
#[derive(Debug)]
pub(super) struct PinnedCa {
    fingerprints: Vec<String>,
    /// The CA certificates received so far that match a trusted fingerprint. A login saves them.
    received: Mutex<Vec<CertificateDer<'static>>>,
    provider: Arc<CryptoProvider>,
}

#[derive(Debug, thiserror::Error)]
enum PinError {
    #[error(
        "the server's CA does not match the fingerprint in the join string, so no token was sent; check the address, or ask for a new join string"
    )]
    Mismatch,
    #[error("the server did not send its CA certificate; check the address")]
    NotSent,
}

/// Returns the SHA-256 hash of a certificate, in URL-safe base64.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, certificate))
}

impl PinnedCa {
    pub(super) fn new(fingerprints: Vec<String>, provider: Arc<CryptoProvider>) -> PinnedCa {
        PinnedCa { fingerprints, received: Mutex::default(), provider }
    }

    /// Saves the certificates in `chain` that match a trusted fingerprint, and returns all certificates saved so far.
    pub(super) fn learn(&self, chain: &[CertificateDer<'_>]) -> Vec<CertificateDer<'static>> {
        let mut received = self.received.lock();
        for ca in chain.iter().filter(|it| self.fingerprints.contains(&fingerprint(it))) {
            let ca = ca.clone().into_owned();
            if !received.contains(&ca) {
                received.push(ca);
            }
        }
        received.clone()
    }
}

impl ServerCertVerifier for PinnedCa {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.learn(chain));
        let builder =
            WebPkiServerVerifier::builder_with_provider(roots.into(), self.provider.clone());
        // Building fails only if there is no trusted CA.
        let verifier = builder.build().map_err(|_| {
            let error = if chain.is_empty() { PinError::NotSent } else { PinError::Mismatch };
            Error::Other(OtherError(Arc::new(error)))
        })?;
        verifier.verify_server_cert(certificate, chain, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

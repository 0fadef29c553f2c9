//! Verifies controllers when only the fingerprint of the cluster's CA is known. Controllers send the CA certificate in the TLS
//! handshake, so it is checked before the connection can carry a token.

use std::sync::{Arc, OnceLock};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use rustls::{
    DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use crate::rpc::{authority::fingerprint, derived_ca};
use drigs_core::model::TokenName;

/// The most CA certificates that a controller sends. A large CA bundle would exceed the size limit of a TLS handshake.
pub(super) const MAX_CAS: usize = 4;

/// The fingerprints of the trusted CAs. There are several while a CA is being replaced.
#[derive(derive_more::Debug)]
#[debug("Pins({fingerprints:?})")]
pub(crate) struct Pins {
    fingerprints: OnceLock<Vec<String>>,
    /// The cluster secret, from which the fingerprint is derived when a server first offers TLS.
    secret: Option<String>,
}

/// A certificate verifier that trusts only the pinned CAs.
#[derive(Debug)]
pub(super) struct PinnedCa {
    pins: Pins,
    /// The CA certificates received so far that match a trusted fingerprint. A login saves them.
    received: Mutex<Vec<CertificateDer<'static>>>,
    provider: Arc<CryptoProvider>,
}

#[derive(Debug, thiserror::Error)]
enum PinError {
    #[error(
        "the server's CA does not match the fingerprint in the join string or token, so no token was sent; check the address, or ask for a new join string"
    )]
    Mismatch,
    #[error(
        "the server's CA does not follow from this cluster secret, so the secret was not sent; check the address and --token-file or DRIGS_TOKEN, or pass --tls-ca if the cluster has its own certificates"
    )]
    OtherSecret,
    #[error(
        "this cluster requires TLS, and the token does not name its CA, so the token was not sent; ask an admin for a new one, or pass --tls-ca"
    )]
    Unknown,
    #[error("the server did not send its CA certificate; check the address")]
    NotSent,
}

/// Appends the fingerprints of a cluster's CAs to a new token, each after a dash, so that its holder can verify the controllers.
pub fn add_to_token(token: &str, fingerprints: &[String]) -> String {
    let decoded = fingerprints.iter().filter_map(|it| BASE64_URL_SAFE_NO_PAD.decode(it).ok());
    decoded.take(MAX_CAS).fold(token.to_owned(), |token, it| token + "-" + &HEXLOWER.encode(&it))
}

/// Returns the fingerprints that [`add_to_token`] has appended.
pub fn in_token(token: &str) -> Vec<String> {
    let decoded =
        tail(token).split('-').skip(1).filter_map(|it| HEXLOWER.decode(it.as_bytes()).ok());
    decoded.map(|it| BASE64_URL_SAFE_NO_PAD.encode(it)).collect()
}

/// Whether a token ends within a fingerprint.
pub(super) fn is_truncated(token: &str) -> bool {
    const DIGITS: usize = 64;
    let mut parts = tail(token).split('-');
    parts.next().is_some_and(|it| it.len() == DIGITS) && parts.any(|it| it.len() < DIGITS)
}

/// Returns what follows a token's name: its secret and its fingerprints.
fn tail(token: &str) -> &str {
    TokenName::of(token).and(token.rsplit_once('_')).map_or("", |(_, tail)| tail)
}

impl Pins {
    pub(crate) fn given(fingerprints: Vec<String>) -> Pins {
        Pins { fingerprints: fingerprints.into(), secret: None }
    }

    pub(super) fn none() -> Pins {
        Pins::given(Vec::new())
    }

    pub(super) fn of_secret(secret: &str) -> Pins {
        Pins { fingerprints: OnceLock::new(), secret: Some(secret.to_owned()) }
    }

    fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        let known = self.fingerprints.get();
        known.is_some_and(|it| it.contains(&fingerprint(certificate)))
    }

    fn derive(&self) -> Result<(), Error> {
        if let (None, Some(secret)) = (self.fingerprints.get(), &self.secret) {
            let derived = derived_ca::fingerprint(secret);
            let derived = derived.map_err(|error| Error::General(format!("{error:#}")))?;
            self.fingerprints.get_or_init(|| vec![derived]);
        }
        Ok(())
    }

    fn mismatch(&self) -> PinError {
        match self.fingerprints.get() {
            _ if self.secret.is_some() => PinError::OtherSecret,
            Some(known) if !known.is_empty() => PinError::Mismatch,
            Some(_) | None => PinError::Unknown,
        }
    }
}

impl PinnedCa {
    pub(super) fn new(pins: Pins, provider: Arc<CryptoProvider>) -> PinnedCa {
        PinnedCa { pins, received: Mutex::default(), provider }
    }

    /// Saves the certificates in `chain` that match a trusted fingerprint, and returns all certificates saved so far.
    pub(super) fn learn(&self, chain: &[CertificateDer<'_>]) -> Vec<CertificateDer<'static>> {
        let mut received = self.received.lock();
        for ca in chain.iter().filter(|it| self.pins.contains(it)) {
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
        self.pins.derive()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.learn(chain));
        let builder =
            WebPkiServerVerifier::builder_with_provider(roots.into(), self.provider.clone());
        // Building fails only if there is no trusted CA.
        let verifier = builder.build().map_err(|_| {
            let error = if chain.is_empty() { PinError::NotSent } else { self.pins.mismatch() };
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

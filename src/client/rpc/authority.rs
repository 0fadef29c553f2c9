//! The cluster's certificate authority (CA).

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, Error, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use ring::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, ServerName};

use drigs_core::model::{Millis, Timestamp};

/// The fixed DNS name in every controller certificate. Clients verify this name instead of the address that they dialled, so any
/// address, port or tunnel that passes TLS through works. That is safe because only the cluster's CA issues the name.
pub const CONTROLLER: &str = "controller.drigs.internal";

/// A certificate and its private key, in PEM format.
pub struct Issued {
    pub certificate: String,
    pub key: String,
}

const NAME: &str = "DRIGS cluster authority";
/// Maximum lifetime of a controller's certificate. Some TLS clients reject certificates that last longer.
pub const MAX_LIFETIME: Millis = Millis::from_hours(820 * 24);
/// Certificates are valid from this long before they are issued, for clocks that are behind.
const BACKDATING: Millis = Millis::from_hours(24);

/// Returns the SHA-256 hash of a certificate, in URL-safe base64.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, certificate))
}

/// Whether `key` is the key of one of the `certificates`, and these were made by [`create`].
pub fn is_key_of(key: &str, certificates: &[CertificateDer<'_>]) -> bool {
    let Ok(key) = KeyPair::from_pem(key) else { return false };
    let contains = |der: &[u8], part: &[u8]| der.windows(part.len()).any(|it| it == part);
    certificates
        .iter()
        .any(|it| contains(it, key.public_key_raw()) && contains(it, NAME.as_bytes()))
}

/// Creates a CA. Fails if no key can be generated.
pub fn create(now: Timestamp, lifetime: Millis) -> Result<Issued, Error> {
    let key = new_key()?;
    let certificate = ca_params(now, lifetime)?.self_signed(&key)?.pem();
    Ok(Issued { certificate, key: key.serialize_pem() })
}

/// Issues the certificate of the controller on `host`. Fails if the key or the host name is invalid.
pub fn issue(ca_key: &str, host: &str, now: Timestamp, lifetime: Millis) -> Result<Issued, Error> {
    issue_with_aliases(ca_key, host, &[], now, lifetime)
}

/// Like [`issue`], for a host with further names. Leaves out those that are neither DNS names nor IP addresses, because some clients would reject the
/// whole certificate.
pub fn issue_with_aliases(
    ca_key: &str,
    host: &str,
    aliases: &[String],
    now: Timestamp,
    lifetime: Millis,
) -> Result<Issued, Error> {
    let ca = Issuer::new(ca_params(now, lifetime)?, KeyPair::from_pem(ca_key)?);
    let mut names =
        Vec::from([CONTROLLER, host, "localhost", "127.0.0.1", "::1"].map(str::to_owned));
    for alias in aliases.iter().map(|it| it.trim_end_matches('.').to_ascii_lowercase()) {
        if ServerName::try_from(alias.as_str()).is_ok() && !names.contains(&alias) {
            names.push(alias);
        }
    }
    let mut params = params(host, names, now, lifetime)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Controllers are also TLS clients of each other.
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let key = new_key()?;
    Ok(Issued { certificate: params.signed_by(&key, &ca)?.pem(), key: key.serialize_pem() })
}

/// Controllers check each other over new connections, and a handshake costs many times more with rcgen's default, P-384.
fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

pub(super) fn ca_params(now: Timestamp, lifetime: Millis) -> Result<CertificateParams, Error> {
    let mut params = params(NAME, Vec::new(), now, lifetime)?;
    // A CA is never renewed, so it must also be valid if the clock was ahead.
    params.not_before = date_time_ymd(1970, 1, 2);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(
    subject: &str,
    names: Vec<String>,
    now: Timestamp,
    lifetime: Millis,
) -> Result<CertificateParams, Error> {
    let now = date_time_ymd(1970, 1, 1) + Millis(now.0).to_duration();
    let mut params = CertificateParams::new(names)?;
    params.not_before = now - BACKDATING.to_duration();
    params.not_after = now + lifetime.to_duration();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    Ok(params)
}

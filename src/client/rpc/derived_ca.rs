//! The CA of a cluster without certificate files. It is derived from the cluster secret, so everyone with that secret computes the
//! same one. Nothing here may change: saved logins and tokens pin the result.

use std::{
    env, fs,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use anyhow::{anyhow, ensure};
use argon2::{Algorithm, Argon2, Params, Version};
use p256::{
    ecdsa::{DerSignature, SigningKey, signature::Signer as _},
    pkcs8::EncodePrivateKey as _,
};
use rcgen::{KeyPair, PublicKeyData, SignatureAlgorithm};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use zeroize::Zeroizing;

use crate::durable;
use crate::rpc::authority::{self, Issued};
use drigs_core::model::{Millis, Timestamp};

/// Anyone who connects gets the CA's public key, and can test guesses of the secret against it.
const MIN_SECRET_LEN: usize = 20;
/// The cost of one guess with Argon2id (RFC 9106).
const MEMORY_KIB: u32 = 32 << 10;
const PASSES: u32 = 3;
const SALT: &[u8] = b"DRIGS cluster authority 1";
/// Counted from 1970, so that the certificate does not depend on a clock.
const LIFETIME: Millis = Millis::from_hours(200 * 365 * 24);

/// Fails if `secret` is too short for a CA.
pub fn check_secret(secret: &str) -> anyhow::Result<()> {
    ensure!(
        secret.chars().count() >= MIN_SECRET_LEN,
        "the cluster secret is too short for TLS, which needs at least {MIN_SECRET_LEN} characters; give all machines a new one from `head -c 32 /dev/urandom | base64`"
    );
    Ok(())
}

/// Derives the CA, which is slow on purpose.
///
/// # Errors
/// The secret is too short, or the memory for the derivation is not available.
pub fn derive(secret: &str) -> anyhow::Result<Issued> {
    check_secret(secret)?;
    let failed = |error| anyhow!("cannot derive the CA from the cluster secret: {error}");
    let params = Params::new(MEMORY_KIB, PASSES, 1, None).map_err(failed)?;
    let mut seed = Zeroizing::new([0; 32]);
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(secret.as_bytes(), SALT, &mut *seed)
        .map_err(failed)?;
    // A key must be below the order of the curve, which is above 2^255.
    seed[0] &= 0x7f;
    let private = p256::SecretKey::from_slice(&*seed).map_err(|error| anyhow!("{error}"))?;
    let encoded = private.to_pkcs8_der().map_err(|error| anyhow!("{error}"))?;
    let key =
        DeterministicKey { pair: KeyPair::try_from(encoded.as_bytes())?, private: private.into() };
    let certificate = authority::ca_params(Timestamp(0), LIFETIME)?.self_signed(&key)?.pem();
    Ok(Issued { certificate, key: key.pair.serialize_pem() })
}

/// Returns the fingerprint of the CA. It is kept in the user's cache, so that only the first command pays for the derivation.
pub(super) fn fingerprint(secret: &str) -> anyhow::Result<String> {
    // Under sudo, the variables can name another user's directory.
    let is_own = |dir: &PathBuf| {
        dir.metadata().is_ok_and(|it| it.uid() == rustix::process::geteuid().as_raw())
    };
    let variable = |name| env::var_os(name).map(PathBuf::from).filter(is_own);
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    cached_fingerprint(secret, cache.map(|it| it.join("drigs/ca")).as_deref())
}

/// An entry has a MAC under the secret, so whoever can write to the cache still cannot choose the CA.
fn cached_fingerprint(secret: &str, cache: Option<&Path>) -> anyhow::Result<String> {
    let key = blake3::derive_key("DRIGS cache of CA fingerprints 1", secret.as_bytes());
    let mac = |text: &str| blake3::keyed_hash(&key, text.as_bytes()).to_hex();
    let entry = |fingerprint: &str| format!("{fingerprint} {}", mac(fingerprint));
    let file = cache.map(|dir| dir.join(&mac("")[..16]));
    if let Some(text) = file.as_ref().and_then(|it| fs::read_to_string(it).ok())
        && let Some((fingerprint, _)) = text.split_once(' ')
        && text == entry(fingerprint)
    {
        return Ok(fingerprint.to_owned());
    }
    let certificate = CertificateDer::from_pem_slice(derive(secret)?.certificate.as_bytes())?;
    let fingerprint = authority::fingerprint(&certificate);
    if let Some((dir, file)) = cache.zip(file) {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        // Without the entry, the next command is only slower.
        let _ =
            created.and_then(|()| durable::replace(&file, entry(&fingerprint).as_bytes(), 0o600));
    }
    Ok(fingerprint)
}

/// Signs without a random number (RFC 6979), so that the certificate has the same bytes each time.
struct DeterministicKey {
    pair: KeyPair,
    private: SigningKey,
}

impl PublicKeyData for DeterministicKey {
    fn der_bytes(&self) -> &[u8] {
        self.pair.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.pair.algorithm()
    }
}

impl rcgen::SigningKey for DeterministicKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: DerSignature = self.private.sign(message);
        Ok(signature.as_bytes().to_vec())
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    const SECRET: &str = "correct horse battery staple";

    /// A new value here would end every login and token of such clusters.
    #[test]
    fn the_ca_of_a_secret_never_changes() {
        let fingerprint = cached_fingerprint(SECRET, None).unwrap();
        expect!["0J03CJOZB4hBnB_hVthd1Rwgbm-npfzXkSrh8ZE1dGI"].assert_eq(&fingerprint);
        assert_ne!(cached_fingerprint(&format!("{SECRET}s"), None).unwrap(), fingerprint);
    }

    #[test]
    fn only_a_short_secret_is_refused() {
        assert!(check_secret(&"x".repeat(20)).is_ok());
        for short in ["x".repeat(19), "é".repeat(19)] {
            let error = derive(&short).err().unwrap().to_string();
            assert!(error.contains("at least 20 characters") && !error.contains(&short), "{error}");
        }
    }

    #[test]
    fn a_forged_cache_entry_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let right = cached_fingerprint(SECRET, Some(dir.path())).unwrap();
        let file = fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap().path();
        let entry = fs::read_to_string(&file).unwrap();
        for forged in [entry.replace(&right, "another"), String::new()] {
            fs::write(&file, forged).unwrap();
            assert_eq!(cached_fingerprint(SECRET, Some(dir.path())).unwrap(), right);
            assert_eq!(fs::read_to_string(&file).unwrap(), entry);
        }
        assert_eq!(cached_fingerprint(SECRET, Some(&file)).unwrap(), right, "an unusable cache");
    }
}

//! The key that encrypts secrets, its file format, and the format of an encrypted secret.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::Path,
};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    rand::{SecureRandom as _, SystemRandom},
};
use zeroize::Zeroizing;

use drigs_client::api::SecretValue;
use drigs_core::model::{SecretId, text};

const KEY_LEN: usize = 32;
const MAX_FILE_LEN: u64 = 1024;

/// A ChaCha20-Poly1305 key. Its file is one line of base64.
#[derive(Clone, Debug)]
pub struct Key(SecretValue);

impl Key {
    pub fn generate() -> Key {
        Key(SecretValue(random::<KEY_LEN>().to_vec()))
    }

    pub fn from_bytes(bytes: SecretValue) -> Option<Key> {
        (bytes.0.len() == KEY_LEN).then_some(Key(bytes))
    }

    pub fn bytes(&self) -> &SecretValue {
        &self.0
    }

    /// Returns the key's public name. It is a hash of the key, so it also detects a wrong or damaged key file.
    pub fn id(&self) -> String {
        let hash = blake3::derive_key("drigs secret key id v1", &self.0.0);
        blake3::Hash::from_bytes(hash).to_hex()[..32].to_owned()
    }

    /// Encrypts a secret, and returns the nonce, ciphertext and tag in base64. It decrypts only under the same user and name.
    pub fn encrypt(&self, id: &SecretId, value: &SecretValue) -> String {
        let (nonce, mut data) = (random(), value.0.clone());
        self.cipher()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), binding(id), &mut data)
            .expect("a secret is far below the cipher's size limit");
        BASE64_STANDARD.encode([&nonce[..], &data[..]].concat())
    }

    /// Returns a hash that is equal for equal values under one key, user and name, and reveals nothing else.
    pub fn digest(&self, id: &SecretId, value: &SecretValue) -> String {
        let key = blake3::derive_key("drigs value digest v1", &self.0.0);
        let mut hasher = blake3::Hasher::new_keyed(&key);
        hasher.update(binding(id).as_ref()).update(&[0]).update(&value.0).finalize().to_hex()[..32]
            .to_owned()
    }

    /// Decrypts a secret. Returns `None` if it was altered, or was encrypted with another key, user or name.
    pub fn decrypt(&self, id: &SecretId, ciphertext: &str) -> Option<SecretValue> {
        let mut bytes = Zeroizing::new(BASE64_STANDARD.decode(ciphertext).ok()?);
        let (nonce, data) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        Some(SecretValue(self.cipher().open_in_place(nonce, binding(id), data).ok()?.to_vec()))
    }

    /// Finds the key with the given id in `dir`. The file may have any name, because operators restore it by hand.
    pub fn find(dir: &Path, id: &str) -> io::Result<Option<Key>> {
        if !dir.try_exists()? {
            return Ok(None);
        }
        let mut outcome = Ok(None);
        for entry in fs::read_dir(dir)? {
            match Key::read(&entry?.path()) {
                Ok(Some(key)) if key.id() == id => return Ok(Some(key)),
                Ok(_) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Stores the key in `dir` with mode 600, and syncs it to disk.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let (name, text) = self.file();
        let path = dir.join(name);
        if !matches!(Key::read(&path), Ok(Some(stored)) if stored.id() == self.id()) {
            drigs_client::durable::replace_with(&path, 0o600, |file| writeln!(file, "{}", *text))?;
        }
        [&path, dir, &dir.join("..")]
            .into_iter()
            .try_for_each(|it: &Path| File::open(it)?.sync_all())
    }

    /// Returns the name and the line of the key's file.
    pub fn file(&self) -> (String, Zeroizing<String>) {
        (format!("{}.key", self.id()), Zeroizing::new(BASE64_STANDARD.encode(&self.0.0)))
    }

    fn read(path: &Path) -> io::Result<Option<Key>> {
        let mut bytes = Zeroizing::new(Vec::new());
        if path.is_file() {
            File::open(path)?.take(MAX_FILE_LEN).read_to_end(&mut bytes)?;
        }
        let text = Zeroizing::new(text::decode(&bytes).unwrap_or_default());
        let key = BASE64_STANDARD.decode(text.trim());
        Ok(key.ok().map(SecretValue).and_then(Key::from_bytes))
    }

    fn cipher(&self) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.0.0);
        LessSafeKey::new(key.expect("the key's length was checked"))
    }
}

/// Returns the associated data that binds a ciphertext to its user and name. A name cannot contain `=`.
fn binding(id: &SecretId) -> Aad<String> {
    Aad::from(format!("{}={}", id.name, id.user))
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random numbers");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY_FILE: &str = "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=\n";

    fn key() -> Key {
        Key(SecretValue(vec![7; KEY_LEN]))
    }

    fn id(user: &str, name: &str) -> SecretId {
        SecretId { user: user.into(), name: name.into() }
    }

    #[test]
    fn stored_ciphertexts_stay_readable() {
        let stored = "AAECAwQFBgcICQoLX0aSUQnvCRfNQcKqMcPpU/NaVbkrFg==";
        assert_eq!(key().decrypt(&id("ann", "A"), stored).unwrap().0, b"s3cret");
        assert_eq!(key().id(), "623363740ead76642bdd0d5eb08667fc");
    }

    #[test]
    fn a_ciphertext_is_bound_to_its_key_user_and_name() {
        let (own, value) = (id("ann", "A"), SecretValue(b"s3cret".to_vec()));
        let stored = key().encrypt(&own, &value);
        assert_ne!(stored, key().encrypt(&own, &value), "the nonce was reused");
        assert_eq!(key().decrypt(&own, &stored), Some(value));
        assert_eq!(Key::generate().decrypt(&own, &stored), None);
        for other in [id("bob", "A"), id("ann", "B"), id("nn", "Aa")] {
            assert_eq!(key().decrypt(&other, &stored), None);
        }
        assert!((0..stored.len()).all(|len| key().decrypt(&own, &stored[..len]).is_none()));
    }

    #[test]
    fn key_files_are_found_by_content_and_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(format!("{}.key", key().id()));
        let is_found = || Key::find(dir.path(), &key().id()).unwrap().is_some();
        fs::write(&path, KEY_FILE.replace('H', "I")).unwrap();
        assert!(!is_found());
        fs::write(dir.path().join("copy"), format!("\u{feff} {}\r\n", KEY_FILE.trim())).unwrap();
        assert!(is_found());
        key().save(dir.path()).unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), KEY_FILE);
    }
}

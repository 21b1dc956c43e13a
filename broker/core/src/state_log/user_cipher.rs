//! Encrypts ACL users before they are written to the log, because the log is also copied to
//! Apache's slaves and to backups.
//!
//! The cipher is ChaCha20-Poly1305 (RFC 8439) with a random nonce. Its key is derived with
//! HKDF-SHA256 (RFC 5869) from the secret that the brokers of a group share.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use remoting::signature::Credentials;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::metadata::changes::AclUserTableChanges;

/// The HKDF `info` value. It makes the derived key differ from other keys that are derived from the
/// same secret.
const KEY_INFO: &[u8] = b"rocketcluster state log users 1";

/// Encrypts and decrypts the rows of the state log that contain users.
pub struct AclUserRecordCipher(LessSafeKey);

impl AclUserRecordCipher {
    /// Creates the cipher from `innerClientAuthenticationCredentials`. All brokers with the same
    /// credentials get the same cipher. Returns `None` if the secret is empty.
    pub fn new(credentials: &Credentials) -> Option<Self> {
        let secret = Some(&credentials.secret_key).filter(|secret| !secret.is_empty())?;
        let salt = Salt::new(HKDF_SHA256, credentials.access_key.as_bytes());
        let extracted = salt.extract(secret.as_bytes());
        let key = extracted.expand(&[KEY_INFO], &CHACHA20_POLY1305).ok()?;
        Some(Self(LessSafeKey::new(key.into())))
    }

    /// Encrypts changes to the user table. Returns the nonce and the encrypted JSON in Base64, or
    /// `None` if the system provides no random numbers.
    pub(super) fn seal(&self, changes: &AclUserTableChanges) -> Option<String> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).ok()?;
        let mut data = serde_json::to_vec(changes).ok()?;
        self.0
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut data)
            .ok()?;
        Some(BASE64.encode([&nonce[..], &data].concat()))
    }

    /// Decrypts the result of [`Self::seal`]. Returns `None` if it was encrypted with another key,
    /// or has been altered.
    pub(super) fn open(&self, sealed: &str) -> Option<AclUserTableChanges> {
        let mut bytes = BASE64.decode(sealed).ok()?;
        let (nonce, data) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        serde_json::from_slice(self.0.open_in_place(nonce, Aad::empty(), data).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use protocol::body::DataVersion;

    use super::*;
    use crate::access::users::AclUser;

    fn cipher(secret: &str) -> Option<AclUserRecordCipher> {
        AclUserRecordCipher::new(&Credentials {
            access_key: "broker".to_owned(),
            secret_key: secret.to_owned(),
            security_token: None,
        })
    }

    #[test]
    fn only_a_broker_with_the_same_secret_reads_the_users() {
        let changes = AclUserTableChanges {
            version: DataVersion::default(),
            users: vec![AclUser::administrator("root", "password-of-root")],
            deleted: vec!["former".to_owned()],
        };
        let own = cipher("one").unwrap();
        let sealed = own.seal(&changes).unwrap();
        assert_ne!(own.seal(&changes).unwrap(), sealed);
        let bytes = BASE64.decode(&sealed).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains("password"));
        assert_eq!(cipher("one").unwrap().open(&sealed), Some(changes));
        assert_eq!(cipher("two").unwrap().open(&sealed), None);
        assert_eq!(own.open(&BASE64.encode(&bytes[..bytes.len() - 1])), None);
        assert_eq!(own.open(""), None);
        assert!(cipher("").is_none());
    }
}

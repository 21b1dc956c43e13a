//! Decrypts password-protected private keys (PKCS #8). Two schemes are supported: PBES2, which
//! OpenSSL uses by default, and `PBE-SHA1-RC4-128`, which upstream's guide asks for.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rc4::{KeyInit as _, Rc4, StreamCipher as _};
use sha1::{Digest as _, Sha1};
use tokio_rustls::rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

/// `pbeWithSHAAnd128BitRC4` (RFC 7292, appendix C).
const SHA1_RC4_128: &[u64] = &[1, 2, 840, 113_549, 1, 12, 1, 1];
const RC4_KEY_BYTES: usize = 16;
const SHA1_BLOCK_BYTES: usize = 64;

/// Decrypts the private key in a PEM text. Returns `None` if the password is wrong or the format is
/// not supported.
pub(super) fn decrypt(pem: &[u8], password: &str) -> Option<PrivateKeyDer<'static>> {
    let pem = String::from_utf8_lossy(pem);
    let (_, rest) = pem.split_once("-----BEGIN ENCRYPTED PRIVATE KEY-----")?;
    let encoded: String = rest.split_once("-----END")?.0.split_whitespace().collect();

    // The DER is a sequence of the encryption algorithm and the encrypted key.
    let (algorithm, mut key) = yasna::parse_der(&STANDARD.decode(encoded).ok()?, |reader| {
        reader.read_sequence(|info| Ok((info.next().read_der()?, info.next().read_bytes()?)))
    })
    .ok()?;

    match rc4_parameters(&algorithm) {
        Some((salt, iterations)) => Rc4::new_from_slice(&rc4_key(password, &salt, iterations))
            .ok()?
            .apply_keystream(&mut key),
        None => {
            key = pkcs5::EncryptionScheme::try_from(&algorithm[..])
                .ok()?
                .decrypt(password, &key)
                .ok()?
        }
    }

    // RC4 does not detect a wrong password, so check that the result is valid DER.
    yasna::parse_der(&key, |reader| reader.read_der()).ok()?;
    Some(PrivatePkcs8KeyDer::from(key).into())
}

/// The salt and the number of iterations, if the algorithm is [`SHA1_RC4_128`].
fn rc4_parameters(algorithm: &[u8]) -> Option<(Vec<u8>, u32)> {
    let (name, parameters) = yasna::parse_der(algorithm, |reader| {
        reader.read_sequence(|fields| {
            let name = fields.next().read_oid()?;
            let parameters = fields.next().read_sequence(|fields| {
                Ok((fields.next().read_bytes()?, fields.next().read_u32()?))
            })?;
            Ok((name, parameters))
        })
    })
    .ok()?;
    (name.components() == SHA1_RC4_128).then_some(parameters)
}

/// The key derivation of RFC 7292, appendix B.2, for a key that is shorter than one digest.
fn rc4_key(password: &str, salt: &[u8], iterations: u32) -> Vec<u8> {
    const PURPOSE_KEY: u8 = 1;
    let password: Vec<u8> = password
        .encode_utf16()
        .chain([0])
        .flat_map(u16::to_be_bytes)
        .collect();

    let mut bytes = vec![PURPOSE_KEY; SHA1_BLOCK_BYTES];
    for part in [salt, &password] {
        bytes.extend(
            part.iter()
                .cycle()
                .take(part.len().next_multiple_of(SHA1_BLOCK_BYTES)),
        );
    }

    for _ in 0..iterations {
        bytes = Sha1::digest(&bytes).to_vec();
    }
    bytes.truncate(RC4_KEY_BYTES);
    bytes
}

//! The account that signs requests to the controller.
//!
//! This account is derived from the brokers' account by a one-way function. Brokers and tools
//! therefore need no second secret. A name server that has only the derived account cannot sign in
//! to a broker.

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

use crate::request_code;

/// The suffix of a derived account's name.
const SUFFIX: &str = "@controller";

/// The requests for which the controller requires a signature.
pub const SIGNED_REQUESTS: [i32; 4] = [
    request_code::CONTROLLER_ELECT_MASTER,
    request_code::CLEAN_BROKER_DATA,
    request_code::CONTROLLER_MEMBER_HEARTBEAT,
    request_code::CONTROLLER_RAFT_MESSAGE,
];

/// Derives the access key and secret key for the controller. An already derived account is returned
/// unchanged.
///
/// The new access key is the given one with `@controller` appended. The new secret key is the
/// HMAC-SHA256 (RFC 2104) of the new access key, keyed with the given secret key and written in
/// hexadecimal.
pub fn derive(access_key: &str, secret_key: &str) -> (String, String) {
    if access_key.ends_with(SUFFIX) {
        return (access_key.to_owned(), secret_key.to_owned());
    }

    let name = format!("{access_key}{SUFFIX}");
    // HMAC accepts a key of any length, so the fallback is never used.
    let mut mac = Hmac::<Sha256>::new_from_slice(secret_key.as_bytes())
        .unwrap_or_else(|_| Hmac::new(&[0; 64].into()));
    mac.update(name.as_bytes());
    let digest = mac.finalize().into_bytes();
    let secret = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    (name, secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secret_is_the_one_that_the_documented_command_prints() {
        // printf 'brokers@controller' | openssl dgst -sha256 -hmac 12345678
        let (name, secret) = derive("brokers", "12345678");
        assert_eq!(name, "brokers@controller");
        assert_eq!(
            secret,
            "954547b78e8c7505f37ee843bb48c3ec7d88dd2170916654452b3d96efb3b24f"
        );
        assert_eq!(derive(&name, &secret), (name, secret));
    }
}

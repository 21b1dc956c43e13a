//! Request signatures, as Apache's ACL defines them (upstream `AclUtils`). A signature is an
//! HMAC-SHA1 whose key is the user's secret. It covers the values of all ext fields, sorted by
//! field name, followed by the body.
//!
//! The types in this module never reveal a secret in logs or errors.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use protocol::controller::account;
use protocol::{EscapedHeaderText, RemotingCommand, RemotingHeaderView};
use serde::Deserialize;
use sha1::Sha1;

/// Field with the name of the user.
pub const ACCESS_KEY: &str = "AccessKey";
const SIGNATURE: &str = "Signature";
const SECURITY_TOKEN: &str = "SecurityToken";
/// A query field that some clients include in the signature and others add after signing.
const UNIQUE_KEY_QUERY: &[u8] = b"_UNIQUE_KEY_QUERY";

/// A user's name and secret, with which a client signs its requests.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Credentials {
    /// The user name, sent in clear text as `AccessKey`.
    pub access_key: String,
    /// The HMAC key, which is not sent with the request.
    pub secret_key: String,
    /// Token of temporary credentials, sent as `SecurityToken`.
    #[serde(default)]
    pub security_token: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("access_key", &self.access_key)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Derives the credentials with which this user signs requests to the controller.
    #[must_use]
    pub fn for_controller(&self) -> Self {
        let (access_key, secret_key) = account::derive(&self.access_key, &self.secret_key);
        Self {
            access_key,
            secret_key,
            security_token: None,
        }
    }

    /// Adds the user's name and the signature. The request must not change afterwards. Requests to
    /// the controller are signed with the derived account from [`Self::for_controller`].
    pub fn sign(&self, request: &mut RemotingCommand) {
        if account::SIGNED_REQUESTS.contains(&request.code) {
            self.for_controller().add_signature(request);
        } else {
            self.add_signature(request);
        }
    }

    fn add_signature(&self, request: &mut RemotingCommand) {
        let fields = &mut request.ext_fields;
        fields.remove(SIGNATURE);
        fields.insert(ACCESS_KEY.to_owned(), self.access_key.clone());
        if let Some(token) = &self.security_token {
            fields.insert(SECURITY_TOKEN.to_owned(), token.clone());
        }

        let mut mac = SigningKey::new(&self.secret_key).0;
        for value in fields.values() {
            mac.update(value.as_bytes());
        }
        mac.update(&request.body);
        let signature = STANDARD.encode(mac.finalize().into_bytes());
        fields.insert(SIGNATURE.to_owned(), signature);
    }
}

/// A user's secret key, prepared for signing and verifying.
#[derive(Clone)]
pub struct SigningKey(Hmac<Sha1>);

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl SigningKey {
    /// Prepares the HMAC state for a secret of any length.
    pub fn new(text: &str) -> Self {
        // HMAC accepts keys of any length, so the all-zero fallback key is never used.
        Self(Hmac::new_from_slice(text.as_bytes()).unwrap_or_else(|_| Hmac::new(&[0; 64].into())))
    }
}

impl SigningKey {
    /// Signs `text` and returns the signature in Base64.
    pub fn sign(&self, text: &str) -> String {
        let mut mac = self.0.clone();
        mac.update(text.as_bytes());
        STANDARD.encode(mac.finalize().into_bytes())
    }

    /// Whether `signature` is the Base64-encoded signature of `text` under this key.
    pub fn verify_base64(&self, text: &str, signature: &[u8]) -> bool {
        let signature = STANDARD.decode(signature);
        signature.is_ok_and(|signature| self.verify_raw(text.as_bytes(), &signature))
    }

    /// Whether `signature` is the raw signature of `text` under this key.
    pub fn verify_raw(&self, text: &[u8], signature: &[u8]) -> bool {
        let mut mac = self.0.clone();
        mac.update(text);
        mac.verify_slice(signature).is_ok()
    }
}

/// The fields of a request that concern its signature.
#[derive(Debug)]
pub struct RequestSignatureFields<'a> {
    /// Name and value of each field except the signature. [`Self::is_signed_by`] sorts them by
    /// name.
    fields: Vec<(EscapedHeaderText<'a>, EscapedHeaderText<'a>)>,
    access_key: Option<EscapedHeaderText<'a>>,
    signature: Option<EscapedHeaderText<'a>>,
    body: &'a [u8],
}

impl<'a> RequestSignatureFields<'a> {
    /// Collects the signature and what it covers, without verifying it.
    pub fn read(header: &RemotingHeaderView<'a>, body: &'a [u8]) -> Self {
        let mut signature_fields = Self {
            fields: Vec::with_capacity(20),
            access_key: None,
            signature: None,
            body,
        };

        for (name, value) in header.ext() {
            if name.eq_bytes(SIGNATURE.as_bytes()) {
                signature_fields.signature = Some(value);
                continue;
            }
            if name.eq_bytes(ACCESS_KEY.as_bytes()) {
                signature_fields.access_key = Some(value);
            }
            signature_fields.fields.push((name, value));
        }
        signature_fields
    }

    /// The name of the user who has signed, if the request has one.
    pub fn access_key(&self) -> Option<std::borrow::Cow<'a, str>> {
        self.access_key.map(|key| key.to_cow())
    }

    /// The value of a field; the last one if there are several.
    pub fn field(&self, name: &str) -> Option<EscapedHeaderText<'a>> {
        let (_, value) = self
            .fields
            .iter()
            .rev()
            .find(|(key, _)| key.raw() == name.as_bytes())?;
        Some(*value)
    }

    /// Whether the request's signature was made with `secret`, and covers the request's fields and
    /// body.
    ///
    /// A field name is *ambiguous* if it contains escapes, or occurs twice with different values. A
    /// request with such a name counts as unsigned.
    pub fn is_signed_by(&mut self, secret: &SigningKey) -> bool {
        let Some(signature) = self.signature else {
            return false;
        };
        let Ok(signature) = STANDARD.decode(signature.to_cow().trim()) else {
            return false;
        };

        // The signature covers the field values, sorted by field name. A field that is repeated with
        // the same value is signed only once.
        self.fields.sort_by_key(|(name, _)| name.raw());
        self.fields
            .dedup_by(|(name, value), (previous_name, previous_value)| {
                name.raw() == previous_name.raw() && value.raw() == previous_value.raw()
            });

        // Reject ambiguous names, because the request's handler could otherwise read a different
        // value from the one that is verified here.
        if self.has_ambiguous_field_name() {
            return false;
        }

        // The sender is not authenticated yet, so allocate room for only one copy of the values.
        let value_bytes = self.fields.iter().map(|(_, value)| value.raw().len()).sum();
        let mut buffer = Vec::with_capacity(value_bytes);
        if self.matches(secret, &signature, SignedFields::All, &mut buffer) {
            return true;
        }

        // Some clients add `_UNIQUE_KEY_QUERY` after signing, so try again without that field.
        let has_unique_key_query = self
            .fields
            .iter()
            .any(|(name, _)| name.eq_bytes(UNIQUE_KEY_QUERY));
        has_unique_key_query
            && self.matches(
                secret,
                &signature,
                SignedFields::AllButUniqueKeyQuery,
                &mut buffer,
            )
    }

    /// Whether a field name is ambiguous. A name is ambiguous if it occurs twice. A name with
    /// escapes is also ambiguous, because it could be another spelling of a different field's name.
    /// The fields must be sorted by name.
    fn has_ambiguous_field_name(&self) -> bool {
        let names = || self.fields.iter().map(|(name, _)| name);
        let mut neighbors = names().zip(names().skip(1));
        neighbors.any(|(name, next_name)| name.raw() == next_name.raw())
            || names().any(|name| name.is_escaped())
    }

    /// Whether `signature` matches the `signed_fields` and the body. The values of the fields are
    /// collected in `buffer`.
    fn matches(
        &self,
        secret: &SigningKey,
        signature: &[u8],
        signed_fields: SignedFields,
        buffer: &mut Vec<u8>,
    ) -> bool {
        buffer.clear();
        for (name, value) in &self.fields {
            if signed_fields == SignedFields::All || !name.eq_bytes(UNIQUE_KEY_QUERY) {
                value.append_to(buffer);
            }
        }

        let mut mac = secret.0.clone();
        mac.update(buffer);
        mac.update(self.body);
        // The comparison runs in constant time.
        mac.verify_slice(signature).is_ok()
    }
}

/// The fields of a request that a signature covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SignedFields {
    All,
    /// All fields except [`UNIQUE_KEY_QUERY`].
    AllButUniqueKeyQuery,
}

#[cfg(test)]
mod tests {
    use protocol::SerializeType;
    use protocol::frame::split_frame;

    use super::*;

    fn credentials(secret: &str) -> Credentials {
        Credentials {
            access_key: "RocketMQ".to_owned(),
            secret_key: secret.to_owned(),
            security_token: None,
        }
    }

    #[test]
    fn a_signed_header_has_one_value_for_each_name() {
        let key = SigningKey::new("secret");
        for (fields, signed, expected) in [
            (r#""a":"1","b":"2""#, "12", true),
            (r#""a":"1","a":"1""#, "1", true),
            (r#""a":"1","a":"2""#, "12", false),
            (r#""\u0061":"1""#, "1", false),
        ] {
            let signature = key.sign(signed);
            let header =
                format!(r#"{{"code":1,"extFields":{{{fields},"Signature":"{signature}"}}}}"#);
            let header = RemotingHeaderView::parse(SerializeType::Json, header.as_bytes()).unwrap();
            let is_signed = RequestSignatureFields::read(&header, b"").is_signed_by(&key);
            assert_eq!(is_signed, expected, "{fields}");
        }
    }

    fn is_valid(frame: &[u8], secret: &str) -> bool {
        let (kind, header, body) = split_frame(&frame[4..]).unwrap();
        let header = RemotingHeaderView::parse(kind, header).unwrap();
        let mut signed = RequestSignatureFields::read(&header, body);
        assert_eq!(signed.access_key().as_deref(), Some("RocketMQ"));
        signed.is_signed_by(&SigningKey::new(secret))
    }

    #[test]
    fn the_signature_is_that_of_upstream() {
        let mut request = RemotingCommand::request(10)
            .with_ext("topic", "T")
            .with_ext("b", "2")
            .with_body(&b"body"[..]);
        credentials("12345678").sign(&mut request);
        // printf 'RocketMQ2Tbody' | openssl dgst -sha1 -hmac 12345678 -binary | base64
        assert_eq!(request.ext(SIGNATURE), Some("4HEvNpvyHyyX18moFMHtVTho0t8="));
    }

    #[test]
    fn a_signature_covers_everything_but_nothing_else() {
        for kind in [SerializeType::Json, SerializeType::RocketMq] {
            let mut request = RemotingCommand::request(310)
                .with_ext("i", "KEYS\u{1}ä\"\u{2}")
                .with_ext("b", "topic")
                .with_body(&b"body"[..]);
            request.serialize_type = kind;
            credentials("12345678").sign(&mut request);
            assert!(is_valid(&request.to_frame(), "12345678"));
            assert!(!is_valid(&request.to_frame(), "12345679"));

            let mut other = request.clone();
            other.body = (&b"bodY"[..]).into();
            assert!(!is_valid(&other.to_frame(), "12345678"), "another body");
            let other = request.clone().with_ext("b", "other");
            assert!(!is_valid(&other.to_frame(), "12345678"), "another topic");

            let other = request.clone().with_ext("z", "1");
            assert!(!is_valid(&other.to_frame(), "12345678"), "a field more");

            // Old clients add this field after signing.
            let other = request.clone().with_ext("_UNIQUE_KEY_QUERY", "true");
            assert!(is_valid(&other.to_frame(), "12345678"));
            for signature in ["", "x", "AAAA"] {
                let other = request.clone().with_ext(SIGNATURE, signature);
                assert!(!is_valid(&other.to_frame(), "12345678"), "{signature}");
            }
        }
    }

    #[test]
    fn secrets_are_not_shown() {
        let shown = format!(
            "{:?} {:?}",
            credentials("12345678"),
            SigningKey::new("12345678")
        );
        assert!(
            shown.contains("RocketMQ") && !shown.contains("1234"),
            "{shown}"
        );
    }
}

//! Renews the operator's own certificate authority (CA) by changing the Secret that holds the CA.
//!
//! In that Secret, `tls.crt` and `tls.key` always belong to the signing CA. A renewal has three
//! [steps](CaRenewalStep). Each step changes only the content of Secrets, which servers reload
//! while they run. A Secret key with an empty value is treated as absent.

use super::{CA_CERTIFICATE, CERTIFICATE, PRIVATE_KEY, SecretData, generate_ca, value};
use crate::api::{DurationSpec, RenewalSpec};

/// The Secret key for the certificate of the next CA, which is already trusted but does not sign
/// yet.
const NEXT_CERTIFICATE: &str = "next.crt";
const NEXT_PRIVATE_KEY: &str = "next.key";
/// The Secret key for the certificate of the previous CA, which is still trusted but no longer
/// signs.
const PREVIOUS_CERTIFICATE: &str = "previous.crt";
/// The Secret key that records which renewal request the newest CA satisfies. It holds the value of
/// the spec's `caRenewal.generation` at the time when that CA was created.
const GENERATION: &str = "generation";
/// The Secret key for the time of the last renewal step, in seconds since 1970.
const STEP_TIME: &str = "step-time";

/// The time between two steps of a CA renewal, if the spec does not set it.
const DEFAULT_OVERLAP: DurationSpec = DurationSpec::from_days(30);
/// A renewal begins this long before the CA expires, so no certificate outlives its CA.
const RENEW_BEFORE_SECONDS: i64 = 365 * 86_400;

/// A step of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaRenewalStep {
    /// A new CA is made, and trusted beside the old one.
    TrustNew,
    /// The new CA signs all certificates.
    SignWithNew,
    /// The old CA is no longer trusted.
    DropOld,
}

impl CaRenewalStep {
    /// Returns the next step of the CA renewal, and the time at which that step is due. `expires`
    /// is the expiry time of the signing CA. Times are in seconds since 1970.
    pub fn next(authority: &SecretData, expires: i64, spec: RenewalSpec) -> (Self, i64) {
        let number = |key| value(authority, key).parse::<i64>().ok();
        let overlap = spec.overlap.unwrap_or(DEFAULT_OVERLAP);
        let overlap_ends = number(STEP_TIME).unwrap_or(0) + overlap.as_secs();

        let has_next_ca = !value(authority, NEXT_CERTIFICATE).is_empty();
        let has_previous_ca = !value(authority, PREVIOUS_CERTIFICATE).is_empty();
        let is_renewal_requested = i64::from(spec.generation) > number(GENERATION).unwrap_or(1);

        if has_next_ca {
            (Self::SignWithNew, overlap_ends.min(expires))
        } else if has_previous_ca {
            (Self::DropOld, overlap_ends)
        } else if is_renewal_requested {
            // A time of 0 makes the step due at once.
            (Self::TrustNew, 0)
        } else {
            (Self::TrustNew, expires - RENEW_BEFORE_SECONDS)
        }
    }

    /// The content of the CA's Secret after this step.
    ///
    /// # Errors
    ///
    /// If no new CA can be made.
    pub fn apply(
        self,
        cluster: &str,
        authority: &SecretData,
        spec: RenewalSpec,
        now: i64,
    ) -> Result<SecretData, rcgen::Error> {
        let old = |key| value(authority, key);
        let time = now.to_string();

        Ok(match self {
            Self::TrustNew => with_next(authority, &generate(cluster, spec, now)?, now),
            Self::SignWithNew => with_values(
                authority,
                [
                    (CERTIFICATE, old(NEXT_CERTIFICATE)),
                    (PRIVATE_KEY, old(NEXT_PRIVATE_KEY)),
                    (PREVIOUS_CERTIFICATE, old(CERTIFICATE)),
                    (NEXT_CERTIFICATE, ""),
                    (NEXT_PRIVATE_KEY, ""),
                    (STEP_TIME, &time),
                ],
            ),
            Self::DropOld => {
                with_values(authority, [(PREVIOUS_CERTIFICATE, ""), (STEP_TIME, &time)])
            }
        })
    }

    /// Describes the completed step, for a Kubernetes event.
    pub fn describe(self) -> &'static str {
        match self {
            Self::TrustNew => {
                "ca.crt now contains a new CA in addition to the old one: distribute it to all clients"
            }
            Self::SignWithNew => "the new CA signs the certificates; the old one is still trusted",
            Self::DropOld => "the old CA is no longer trusted",
        }
    }
}

/// Creates a new CA and returns the content of its Secret. The Secret records the spec's renewal
/// generation, so that all renewals requested so far count as done.
///
/// # Errors
///
/// If no key or certificate can be made.
pub fn generate(cluster: &str, spec: RenewalSpec, now: i64) -> Result<SecretData, rcgen::Error> {
    let generation = spec.generation.to_string();
    let made = generate_ca(cluster, now)?;
    Ok(with_values(&made, [(GENERATION, &generation)]))
}

/// Handles the case that the Secret of the operator's CA was deleted or replaced. That Secret then
/// holds a new CA, which the servers do not trust.
///
/// Returns content for the Secret that makes the servers switch to the new CA through the steps of
/// a normal renewal. No certificate can be signed until the servers have switched. Returns `None`
/// if the servers already trust the CA in the Secret.
pub fn adopt(authority: &SecretData, servers: &SecretData, now: i64) -> Option<SecretData> {
    let trusted = value(servers, CA_CERTIFICATE);
    if trusted.is_empty() || trusted.contains(value(authority, CERTIFICATE)) {
        return None;
    }

    // The servers still trust the old CA, whose private key is lost. Record it as the signing CA
    // anyway, and record the CA that is now in the Secret as the next CA. A normal renewal then
    // moves the servers to the new CA.
    let lost_ca = [
        (CERTIFICATE, trusted),
        (PRIVATE_KEY, ""),
        (PREVIOUS_CERTIFICATE, ""),
    ];
    Some(with_next(&with_values(authority, lost_ca), authority, now))
}

/// Whether the private key of the signing CA is available. See [`adopt`] for the case in which it
/// is lost.
pub fn can_sign(authority: &SecretData) -> bool {
    !value(authority, PRIVATE_KEY).is_empty()
}

/// Returns the content of `ca.crt` for servers and clients: the certificates of all trusted CAs,
/// starting with the signing CA.
pub fn trust_bundle(authority: &SecretData) -> String {
    [CERTIFICATE, NEXT_CERTIFICATE, PREVIOUS_CERTIFICATE]
        .map(|key| value(authority, key))
        .concat()
}

/// Whether the certificate in `secret` was issued by the current signing CA. `secret` must be a
/// Secret that the operator wrote.
pub fn is_issuer(authority: &SecretData, secret: &SecretData) -> bool {
    value(secret, CA_CERTIFICATE).starts_with(value(authority, CERTIFICATE))
}

/// Adds `next` to the CA's Secret as the next CA. The next CA is already trusted, but does not sign
/// certificates yet.
fn with_next(authority: &SecretData, next: &SecretData, now: i64) -> SecretData {
    with_values(
        authority,
        [
            (NEXT_CERTIFICATE, value(next, CERTIFICATE)),
            (NEXT_PRIVATE_KEY, value(next, PRIVATE_KEY)),
            (GENERATION, value(next, GENERATION)),
            (STEP_TIME, &now.to_string()),
        ],
    )
}

fn with_values<const N: usize>(data: &SecretData, values: [(&str, &str); N]) -> SecretData {
    let mut data = data.clone();
    data.extend(values.map(|(key, value)| (key.to_owned(), value.to_owned())));
    data
}

#[cfg(test)]
mod tests {
    use super::CaRenewalStep::{DropOld, SignWithNew, TrustNew};
    use super::*;

    const DAY: i64 = 86_400;
    const EXPIRES: i64 = 3_650 * DAY;

    #[test]
    fn a_renewal_begins_a_year_before_the_end_and_waits_between_its_steps() {
        let spec = RenewalSpec::default();
        let mut authority = generate("demo", spec, 0).unwrap();
        let old = authority[CERTIFICATE].clone();
        let mut seen = Vec::new();
        for _ in 0..3 {
            let (step, due) = CaRenewalStep::next(&authority, EXPIRES, spec);
            authority = step.apply("demo", &authority, spec, due).unwrap();
            let trusted = trust_bundle(&authority);
            seen.push((
                step,
                due / DAY,
                trusted.matches("BEGIN").count(),
                trusted.find(&old).map(|at| at == 0),
            ));
        }

        assert_eq!(
            seen,
            [
                (TrustNew, 3_285, 2, Some(true)),
                (SignWithNew, 3_315, 2, Some(false)),
                (DropOld, 3_345, 1, None)
            ]
        );
    }

    #[test]
    fn a_renewal_request_takes_effect_once_and_no_overlap_outlasts_the_ca() {
        let spec = |generation| RenewalSpec {
            generation,
            overlap: None,
        };
        let authority = generate("demo", spec(2), 0).unwrap();
        let is_asked =
            |generation| CaRenewalStep::next(&authority, EXPIRES, spec(generation)).1 == 0;
        assert_eq!([1, 2, 3].map(is_asked), [false, false, true]);
        let late = TrustNew.apply("demo", &authority, spec(2), EXPIRES - DAY);
        assert_eq!(
            CaRenewalStep::next(&late.unwrap(), EXPIRES, spec(2)),
            (SignWithNew, EXPIRES)
        );
    }
}

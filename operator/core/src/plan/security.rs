//! Changes a cluster's authentication and TLS settings step by step.
//!
//! During a step, some servers have the new setting while others still have the old one. All
//! servers must still be able to reach each other. So servers begin to check each other's
//! certificates only when every server has one. Likewise, all servers trust a new certificate
//! authority before any server presents a certificate from that authority.

use std::collections::BTreeSet;

use serde_json::json;

use super::gate::{GatedStep, SafetyGate};
use super::{ObservedCluster, ObservedPod};
use crate::api::SecurityEnforcementMode;
use crate::build::tls_of;
use crate::names;
use crate::spec_hash::fingerprint;
use crate::validate::{PasswordRotation, SecuritySettings, ValidatedClusterSpec, ValidatedTlsSpec};

impl PasswordRotation {
    /// Returns the next step of rotating the brokers' internal password. Passwords are numbered by
    /// *generation*, and `desired` is the generation to reach. Each broker signs its requests with
    /// one generation, and may accept one more.
    ///
    /// A rotation has three steps. First all brokers accept both passwords, then they sign with the
    /// new password, and then they forget the old password.
    fn step_towards(desired: i32, pods: &[&ObservedPod]) -> Self {
        // Each broker's pod has a `password_rotation`, which names the generations that the broker
        // uses now.
        let rotations = || pods.iter().filter_map(|pod| pod.password_rotation);
        let signing_generations: BTreeSet<i32> =
            rotations().map(|rotation| rotation.signs_with).collect();

        // The generations other than `desired` with which some broker signs, in ascending order.
        let old_generations: Vec<i32> = signing_generations
            .into_iter()
            .filter(|generation| *generation != desired)
            .collect();
        let all_accept_desired = rotations().all(|rotation| {
            rotation.signs_with == desired || rotation.also_accepts == Some(desired)
        });

        match old_generations[..] {
            // All brokers sign with the desired password, so they can forget the old one.
            [] => Self::only(desired),
            // All brokers accept the desired password, so they can sign with it.
            [old] if all_accept_desired => Self {
                signs_with: desired,
                also_accepts: Some(old),
            },
            // Some brokers have yet to learn the desired password.
            [old] => Self {
                signs_with: old,
                also_accepts: Some(desired),
            },
            // Brokers sign with two different old passwords, because an earlier rotation from `old`
            // to `newer` was interrupted. All brokers accept both of these passwords, so finish the
            // earlier rotation first.
            [old, newer, ..] => Self {
                signs_with: newer,
                also_accepts: Some(old),
            },
        }
    }
}

impl ValidatedTlsSpec {
    /// Whether the server accepts peers with the certificate of this Secret.
    fn accepts(&self, secret: &str) -> bool {
        !self.verifies_peers || self.secret == secret || self.extra_ca.as_deref() == Some(secret)
    }

    /// Returns the intermediate step between no TLS and TLS: the server has its certificate, but
    /// requires none from its peers.
    fn without_verification(&self) -> Self {
        Self {
            secret: self.secret.clone(),
            extra_ca: None,
            verifies_peers: false,
            mode: SecurityEnforcementMode::Permissive,
        }
    }

    /// Returns the TLS settings for the next step of a change. The change leads from the settings
    /// of the running `pods` to `desired`. For both `desired` and the result, `None` means no TLS.
    ///
    /// Servers that verify their peers keep doing so during the change, unless `desired` turns TLS
    /// off.
    fn step_towards(
        desired: Option<&Self>,
        pods: &[&ObservedPod],
        gate: &SafetyGate<'_>,
    ) -> Option<Self> {
        let running_settings: Vec<&Self> = pods.iter().filter_map(|pod| pod.tls.as_ref()).collect();
        let verifying_settings = running_settings.iter().find(|tls| tls.verifies_peers);

        // TLS is turned off in two steps. While any server verifies its peers, the next settings
        // are TLS without verification. After that, the result is `None`.
        let Some(desired) = desired else {
            return verifying_settings.map(|tls| tls.without_verification());
        };

        // Find out whether the certificate has to change. `old_secrets` are the certificate Secrets
        // that servers still use instead of the desired one.
        let old_secrets: BTreeSet<&String> = running_settings
            .iter()
            .map(|tls| &tls.secret)
            .filter(|secret| **secret != desired.secret)
            .collect();
        let some_lack_tls = running_settings.len() < pods.len();
        let some_lack_desired_certificate = some_lack_tls || !old_secrets.is_empty();

        // A certificate can be changed in two ways. Try the simple way first: install the desired
        // certificate with peer verification turned off, and turn verification on in a later step.
        //
        // `gate` forbids this if it would interrupt a protection that the servers have now and that
        // the spec still asks for. The protections are peer verification and enforced TLS.
        let unverified_desired = desired.without_verification();
        if some_lack_desired_certificate
            && gate
                .check(GatedStep::ChangeTls(&unverified_desired))
                .is_ok()
        {
            return Some(unverified_desired);
        }

        // The other way keeps verification on, and takes three steps. In each step, `secret` names
        // the Secret whose certificate the servers present. `extra_ca` names a second Secret, whose
        // CA the servers also trust.
        let all_accept_desired = running_settings
            .iter()
            .all(|tls| tls.accepts(&desired.secret));
        let (secret, extra_ca) = match Vec::from_iter(old_secrets)[..] {
            // Step 3, or no change at all: all servers present the desired certificate, so they
            // need no extra CA.
            [] => (&desired.secret, None),
            // Step 2: all servers trust the desired CA, so they present the desired certificate.
            [old] if all_accept_desired => (&desired.secret, Some(old)),
            // Step 1: the servers keep the old certificate, and also trust the desired CA.
            [old] => (old, Some(&desired.secret)),
            // An earlier change was interrupted, so two old Secrets are in use. The servers first
            // agree on one of them.
            [first, second, ..] => (first, Some(second)),
        };
        Some(Self {
            secret: secret.clone(),
            extra_ca: extra_ca.cloned(),
            ..desired.clone()
        })
    }
}

/// Returns the security settings that the servers should use now. Changes of TLS and of passwords
/// take several steps, so these settings may be an intermediate step towards the spec.
pub fn effective_security(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> SecuritySettings {
    let desired = &cluster.security;
    let pods = Vec::from_iter(observed.staying_pods());

    // The name servers' pod template shows which TLS settings were last applied.
    let name_server_record = observed.records.get(&names::name_server(&cluster.name));
    let applied_pod_spec =
        name_server_record.and_then(|record| record.applied.template.spec.as_ref());
    let tls = match applied_pod_spec {
        // While the TLS Secret in the spec is unusable, keep the TLS settings that were last applied.
        // Changes of the other settings still proceed.
        Some(pod_spec) if observed.unusable_tls_secret.is_some() => tls_of(pod_spec),
        _ => {
            let gate = SafetyGate::new(cluster, observed);
            ValidatedTlsSpec::step_towards(desired.tls.as_ref(), &pods, &gate)
        }
    };

    // Authentication is turned off in two steps. The first step is the mode `Permissive`, in which
    // all servers and the operator keep their credentials. That step lasts while any broker still
    // rejects unauthenticated requests. `transitional_mode` takes effect only if the spec has no
    // authentication.
    let is_authentication_enforced = pods.iter().any(|pod| pod.enforces_users);
    let transitional_mode =
        is_authentication_enforced.then_some(SecurityEnforcementMode::Permissive);

    // The brokers sign their own requests with an internal password, whose versions are called
    // *generations*. With authentication on, the brokers rotate to the generation in the spec.
    // While authentication is being turned off, they all settle on a generation that one of them
    // already signs with.
    let running_rotation = pods.iter().find_map(|pod| pod.password_rotation);
    let password_rotation = if desired.authentication.is_some() {
        PasswordRotation::step_towards(desired.password_rotation.signs_with, &pods)
    } else if is_authentication_enforced && let Some(rotation) = running_rotation {
        PasswordRotation::step_towards(rotation.signs_with, &pods)
    } else {
        desired.password_rotation
    };

    SecuritySettings {
        authentication: desired.authentication.or(transitional_mode),
        password_rotation,
        tls,
        ..desired.clone()
    }
}

/// Replaces the security settings in `cluster` with the settings that the servers should use in the
/// current step.
pub(crate) fn apply_effective_security(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) {
    let effective = effective_security(cluster, observed);
    if effective == cluster.security {
        return;
    }

    // The security settings of the current step differ from those in the spec. Mix the step's
    // settings into the spec hashes, because the step is part of a change that the user has
    // requested. Otherwise the step would look like a change from a new operator version, and would
    // wait for the cluster's turn in the upgrade queue. Only the TLS settings are mixed into the
    // name servers' hash.
    let step = effective.fingerprint_fields();
    let hashes = &mut cluster.pod_spec_hashes;
    if effective.tls != cluster.security.tls {
        hashes.name_server = fingerprint(&json!({"spec": hashes.name_server, "tls": step["tls"]}));
    }
    hashes.broker = fingerprint(&json!({"spec": hashes.broker, "step": step}));
    cluster.security = effective;
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::{cluster, healthy};
    use crate::plan::plan;

    /// Restarts all pods with the planned settings, and returns their TLS settings as text.
    fn roll(cluster: &ValidatedClusterSpec, observed: &mut ObservedCluster) -> String {
        let next = plan(cluster, observed).cluster;
        *observed = healthy(&next);
        text(next.security.tls)
    }

    fn text(tls: Option<ValidatedTlsSpec>) -> String {
        tls.map_or("none".to_owned(), |tls| {
            format!("{} {} {:?}", tls.secret, tls.verifies_peers, tls.mode)
        })
    }

    fn with(tls: Value) -> ValidatedClusterSpec {
        cluster(json!({"mode": "2m-2s-async", "security": {"tls": tls}}))
    }

    #[test]
    fn servers_check_certificates_only_when_all_have_them() {
        let own = "demo-rocketmq-tls";
        let enforcing = with(json!({"mode": "Enforcing"}));
        let has = |secret: &str| format!("{secret} false Permissive");
        // A new cluster gets its final TLS settings at once, because it has no running servers that
        // need intermediate steps.
        let new = plan(&enforcing, &ObservedCluster::default())
            .cluster
            .security
            .tls;
        assert_eq!(text(new), format!("{own} true Enforcing"));

        let plain = cluster(json!({"mode": "2m-2s-async"}));
        let mut observed = healthy(&plain);
        assert_eq!(roll(&enforcing, &mut observed), has(own));
        for _ in 0..2 {
            assert_eq!(
                roll(&enforcing, &mut observed),
                format!("{own} true Enforcing")
            );
        }
        let permissive = with(json!({"mode": "Permissive"}));
        assert_eq!(
            roll(&permissive, &mut observed),
            format!("{own} true Permissive")
        );
        assert_eq!(roll(&plain, &mut observed), has(own));
        assert_eq!(roll(&plain, &mut observed), "none");
    }

    #[test]
    fn an_ignored_pod_stuck_terminating_does_not_block_a_security_step() {
        let plain = cluster(json!({"mode": "2m-2s-async"}));
        let security = |generation: i32| {
            let security = json!({"tls": {}, "authentication": {}, "brokersPasswordRenewal": {"generation": generation}});
            cluster(json!({"mode": "2m-2s-async", "security": security}))
        };
        let first = security(1);
        let renewed = security(2);
        for (from, to) in [(&plain, &first), (&first, &renewed), (&first, &plain)] {
            let mut observed = healthy(from);
            let mut stuck = observed.pods.pop().unwrap();
            (stuck.terminating, stuck.ignored) = (true, true);
            for _ in 0..3 {
                roll(to, &mut observed);
                *observed.pods.last_mut().unwrap() = stuck.clone();
            }
            assert_eq!(effective_security(to, &observed), to.security);
        }
    }

    /// Restarts at most `limit` outdated pods, one at a time, and returns how many were restarted.
    /// After each restart, all servers must enforce TLS, verify their peers and accept each other.
    fn restart_pods(
        cluster: &ValidatedClusterSpec,
        observed: &mut ObservedCluster,
        limit: usize,
    ) -> usize {
        for restarts in 0..limit {
            let set = plan(cluster, observed).objects.stateful_sets.remove(0);
            let next = tls_of(&set.spec.unwrap().template.spec.unwrap());
            let Some(pod) = observed.pods.iter_mut().find(|pod| pod.tls != next) else {
                assert_eq!(next, cluster.security.tls);
                return restarts;
            };
            pod.tls = next;
            let all: Vec<&ValidatedTlsSpec> = observed
                .pods
                .iter()
                .map(|pod| pod.tls.as_ref().unwrap())
                .collect();
            for tls in &all {
                assert!(tls.verifies_peers && tls.enforces(), "{tls:?}");
                assert!(all.iter().all(|peer| tls.accepts(&peer.secret)), "{all:?}");
            }
        }

        limit
    }

    #[test]
    fn no_step_to_another_secret_is_weaker_than_the_spec() {
        let specs = [Value::Null, json!({"name": "a"}), json!({"name": "z"})]
            .map(|secret| with(json!({"mode": "Enforcing", "secretRef": secret})));
        for (from, to) in [(0, 1), (1, 0), (1, 2)] {
            let mut observed = healthy(&specs[from]);
            let pods = observed.pods.len();
            for _ in 0..3 * pods {
                assert_eq!(restart_pods(&specs[to], &mut observed, 1), 1);
                // At any point, the user may return to the old Secret or switch to a third Secret.
                // The rollout must then still finish within a bounded number of restarts.
                for spec in &specs {
                    assert!(restart_pods(spec, &mut observed.clone(), 5 * pods) <= 4 * pods);
                }
            }
            assert_eq!(restart_pods(&specs[to], &mut observed, 1), 0);
        }
    }

    #[test]
    fn servers_keep_verifying_peers_as_long_as_the_spec_has_tls() {
        let enforcing = with(json!({"mode": "Enforcing"}));
        let mut observed = healthy(&enforcing);
        observed.pods[0].tls = None;
        assert_eq!(
            effective_security(&enforcing, &observed),
            enforcing.security
        );
    }

    #[test]
    fn brokers_keep_their_credentials_until_none_enforces_authentication() {
        let strict = cluster(json!({"mode": "2m-2s-async", "security": {"authentication": {}}}));
        let plain = cluster(json!({"mode": "2m-2s-async"}));
        let mut observed = healthy(&strict);
        for expected in [Some(SecurityEnforcementMode::Permissive), None, None] {
            let next = plan(&plain, &observed).cluster;
            assert_eq!(next.security.authentication, expected);
            assert_eq!(
                next.pod_spec_hashes.name_server,
                plain.pod_spec_hashes.name_server
            );
            observed = healthy(&next);
        }
    }

    #[test]
    fn brokers_know_a_new_password_before_one_signs_with_it() {
        let with = |number: i32| {
            let renewal = json!({"generation": number});
            cluster(
                json!({"mode": "2m-2s-async", "security": {"authentication": {}, "brokersPasswordRenewal": renewal}}),
            )
        };
        let mut observed = healthy(&with(1));
        let mut steps = |wanted: i32| {
            let next = plan(&with(wanted), &observed).cluster;
            observed = healthy(&next);
            let signs = next.security.password_rotation;
            (signs.signs_with, signs.also_accepts)
        };
        assert_eq!(steps(1), (1, None));
        assert_eq!(steps(2), (1, Some(2)));
        assert_eq!(steps(2), (2, Some(1)));
        assert_eq!(steps(2), (2, None));
        // The user rotates the password again before all brokers have learned the password of the
        // previous rotation.
        assert_eq!(steps(3), (2, Some(3)));
        assert_eq!(
            [steps(4), steps(4), steps(4)],
            [(2, Some(4)), (4, Some(2)), (4, None)]
        );

        // If a password rotation is half done when the next one is requested, the earlier rotation
        // is finished first.
        let signs = |with, knows| ObservedPod {
            password_rotation: Some(PasswordRotation {
                signs_with: with,
                also_accepts: Some(knows),
            }),
            ..ObservedPod::default()
        };
        let halfway = [signs(1, 2), signs(2, 1)];
        assert_eq!(
            PasswordRotation::step_towards(3, &halfway.each_ref()),
            PasswordRotation {
                signs_with: 2,
                also_accepts: Some(1)
            }
        );
        assert_eq!(
            PasswordRotation::step_towards(1, &halfway.each_ref()),
            PasswordRotation {
                signs_with: 1,
                also_accepts: Some(2)
            }
        );
    }

    /// The operator stores these fingerprints during each step of a security change. If a new
    /// operator version computed different fingerprints, it would mistake its own changes for
    /// changes by the user. It would then restart pods before the cluster's turn in the upgrade
    /// queue.
    #[test]
    fn the_fingerprints_of_a_step_are_the_same_in_all_versions() {
        let secured = |secret: &str, generation: i32| {
            let security = json!({
                "tls": {"secretRef": {"name": secret}},
                "authentication": {},
                "brokersPasswordRenewal": {"generation": generation},
            });
            cluster(json!({"mode": "2m-2s-async", "security": security}))
        };
        let mut next = secured("new", 2);
        apply_effective_security(&mut next, &healthy(&secured("old", 1)));

        assert_eq!(
            [
                next.pod_spec_hashes.name_server,
                next.pod_spec_hashes.broker
            ],
            ["44c5b9a20280d21c", "1dfcab82bd324314"]
        );
    }

    #[test]
    fn a_security_step_is_not_queued_like_an_operator_update() {
        let enforcing = with(json!({"mode": "Enforcing"}));
        let mut observed = healthy(&cluster(json!({"mode": "2m-2s-async"})));
        roll(&enforcing, &mut observed);
        let last = plan(&enforcing, &observed);
        assert_eq!(last.queued_update, None);
        let args = |set: &k8s_openapi::api::apps::v1::StatefulSet| {
            let pod = set.spec.as_ref().unwrap().template.spec.as_ref().unwrap();
            pod.containers[0].args.clone().unwrap()
        };
        for set in &last.objects.stateful_sets {
            let mode = "-Dtls.server.mode=enforcing".to_owned();
            assert!(args(set).contains(&mode), "{:?}", args(set));
        }
    }
}

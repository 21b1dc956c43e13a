//! Changes the settings for users and TLS step by step.
//!
//! Every step from one setting to the next must leave all servers able to reach each other while
//! some of them already have the new setting. So servers check each other's certificates only when
//! all of them have one, and they trust a new authority before the first of them presents its
//! certificate.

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
    /// The next step to this number: first all brokers know both, then they sign with the new one,
    /// then they forget the old one.
    fn step_towards(wanted: i32, pods: &[&ObservedPod]) -> Self {
        let of_brokers = || pods.iter().filter_map(|pod| pod.signs);
        let in_use: BTreeSet<i32> = of_brokers().map(|signs| signs.with).collect();
        let all_know = |number| {
            let mut all = of_brokers();
            all.all(|signs| signs.with == number || signs.knows == Some(number))
        };
        let others: Vec<i32> = in_use.iter().copied().filter(|n| *n != wanted).collect();
        match others[..] {
            [] => Self::only(wanted),
            [old] if all_know(wanted) => Self {
                with: wanted,
                knows: Some(old),
            },
            [old] => Self {
                with: old,
                knows: Some(wanted),
            },
            // Another number was wanted before. All brokers know both of these.
            [old, newer, ..] => Self {
                with: newer,
                knows: Some(old),
            },
        }
    }
}

impl ValidatedTlsSpec {
    /// Whether the server accepts peers with the certificate of this Secret.
    fn accepts(&self, secret: &str) -> bool {
        !self.checks || self.secret == secret || self.extra_ca.as_deref() == Some(secret)
    }

    /// The step between no TLS and TLS: the server has its certificate, and requires none.
    fn unchecked(&self) -> Self {
        Self {
            secret: self.secret.clone(),
            extra_ca: None,
            checks: false,
            mode: SecurityEnforcementMode::Permissive,
        }
    }

    /// The next step to `wanted`. Once servers check peers, only a spec without TLS ends that.
    fn step_towards(
        wanted: Option<&Self>,
        pods: &[&ObservedPod],
        gate: &SafetyGate<'_>,
    ) -> Option<Self> {
        let running: Vec<&Self> = pods.iter().filter_map(|pod| pod.tls.as_ref()).collect();
        let checking = running.iter().find(|tls| tls.checks);
        let Some(wanted) = wanted else {
            return checking.map(|tls| tls.unchecked());
        };
        let other_secrets: BTreeSet<&String> = running
            .iter()
            .map(|tls| &tls.secret)
            .filter(|secret| **secret != wanted.secret)
            .collect();
        let unchecked = wanted.unchecked();
        if (running.len() < pods.len() || !other_secrets.is_empty())
            && gate.check(GatedStep::ChangeTls(&unchecked)).is_ok()
        {
            return Some(unchecked);
        }
        // First all servers trust both authorities, then they present the new certificate, then
        // they drop the old authority.
        let (secret, extra_ca) = match Vec::from_iter(other_secrets)[..] {
            [] => (&wanted.secret, None),
            [old] if running.iter().all(|tls| tls.accepts(&wanted.secret)) => {
                (&wanted.secret, Some(old))
            }
            [old] => (old, Some(&wanted.secret)),
            // An interrupted change: the servers agree on one of its two Secrets first.
            [first, second, ..] => (first, Some(second)),
        };
        Some(Self {
            secret: secret.clone(),
            extra_ca: extra_ca.cloned(),
            ..wanted.clone()
        })
    }
}

/// What the servers should use for now, on the way to what the spec asks for.
pub fn effective_security(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> SecuritySettings {
    let wanted = &cluster.security;
    let pods = Vec::from_iter(observed.staying_pods());
    let name_servers = observed.records.get(&names::name_server(&cluster.name));
    let applied = name_servers.and_then(|record| record.applied.template.spec.as_ref());
    let tls = match applied.filter(|_| observed.unusable_tls_secret.is_some()) {
        // TLS stays as it is, and all other changes go on.
        Some(applied) => tls_of(applied),
        None => {
            let gate = SafetyGate::new(cluster, observed);
            ValidatedTlsSpec::step_towards(wanted.tls.as_ref(), &pods, &gate)
        }
    };
    // Until no broker refuses requests without a user, all servers and the operator need theirs.
    let enforced = pods.iter().any(|pod| pod.enforces_users);
    let passing = enforced.then_some(SecurityEnforcementMode::Permissive);
    let last = pods.iter().find_map(|pod| pod.signs);
    let signs = match (wanted.authentication, passing, last) {
        (Some(_), ..) => PasswordRotation::step_towards(wanted.signs.with, &pods),
        (None, Some(_), Some(last)) => PasswordRotation::step_towards(last.with, &pods),
        (None, ..) => wanted.signs,
    };
    SecuritySettings {
        authentication: wanted.authentication.or(passing),
        signs,
        tls,
        ..wanted.clone()
    }
}

/// Lets a cluster have what its servers should use for now.
pub(crate) fn apply_effective_security(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) {
    let now = effective_security(cluster, observed);
    if now == cluster.security {
        return;
    }
    // Each step is a change that the user has asked for. Without a fingerprint of its own, it would
    // wait like a change that came with a new version of the operator.
    let step = now.fingerprint_fields();
    let asked = &mut cluster.asked;
    if now.tls != cluster.security.tls {
        asked.name_server = fingerprint(&json!({"spec": asked.name_server, "tls": step["tls"]}));
    }
    asked.broker = fingerprint(&json!({"spec": asked.broker, "step": step}));
    cluster.security = now;
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::{cluster, healthy};
    use crate::plan::plan;

    /// Lets all pods restart with what the plan asks for. Returns it.
    fn roll(cluster: &ValidatedClusterSpec, observed: &mut ObservedCluster) -> String {
        let next = plan(cluster, observed).cluster;
        *observed = healthy(&next);
        text(next.security.tls)
    }

    fn text(tls: Option<ValidatedTlsSpec>) -> String {
        tls.map_or("none".to_owned(), |tls| {
            format!("{} {} {:?}", tls.secret, tls.checks, tls.mode)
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
        // A new cluster has no servers that could be in the way.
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
    fn an_ignored_pod_that_does_not_end_holds_no_step_back() {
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

    /// Restarts at most `limit` outdated pods, one at a time, and returns their number. After each,
    /// all servers must enforce TLS, check their peers and accept each other.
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
                assert!(tls.checks && tls.enforces(), "{tls:?}");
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
                // The user may go back, or on to a third Secret, at any point.
                for spec in &specs {
                    assert!(restart_pods(spec, &mut observed.clone(), 5 * pods) <= 4 * pods);
                }
            }
            assert_eq!(restart_pods(&specs[to], &mut observed, 1), 0);
        }
    }

    #[test]
    fn servers_keep_checking_as_long_as_the_spec_has_tls() {
        let enforcing = with(json!({"mode": "Enforcing"}));
        let mut observed = healthy(&enforcing);
        observed.pods[0].tls = None;
        assert_eq!(
            effective_security(&enforcing, &observed),
            enforcing.security
        );
    }

    #[test]
    fn brokers_keep_their_users_until_none_of_them_asks_for_one() {
        let strict = cluster(json!({"mode": "2m-2s-async", "security": {"authentication": {}}}));
        let plain = cluster(json!({"mode": "2m-2s-async"}));
        let mut observed = healthy(&strict);
        for expected in [Some(SecurityEnforcementMode::Permissive), None, None] {
            let next = plan(&plain, &observed).cluster;
            assert_eq!(next.security.authentication, expected);
            assert_eq!(next.asked.name_server, plain.asked.name_server);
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
            let signs = next.security.signs;
            (signs.with, signs.knows)
        };
        assert_eq!(steps(1), (1, None));
        assert_eq!(steps(2), (1, Some(2)));
        assert_eq!(steps(2), (2, Some(1)));
        assert_eq!(steps(2), (2, None));
        // Somebody changes it again before all know the last one.
        assert_eq!(steps(3), (2, Some(3)));
        assert_eq!(
            [steps(4), steps(4), steps(4)],
            [(2, Some(4)), (4, Some(2)), (4, None)]
        );

        // A change that was interrupted in the middle is finished first.
        let signs = |with, knows| ObservedPod {
            signs: Some(PasswordRotation {
                with,
                knows: Some(knows),
            }),
            ..ObservedPod::default()
        };
        let halfway = [signs(1, 2), signs(2, 1)];
        assert_eq!(
            PasswordRotation::step_towards(3, &halfway.each_ref()),
            PasswordRotation {
                with: 2,
                knows: Some(1)
            }
        );
        assert_eq!(
            PasswordRotation::step_towards(1, &halfway.each_ref()),
            PasswordRotation {
                with: 1,
                knows: Some(2)
            }
        );
    }

    /// These values are stored during a step. If one of them changes, a new version of the operator
    /// takes its own changes for those of the user, and restarts pods before the cluster's turn.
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
            [next.asked.name_server, next.asked.broker],
            ["44c5b9a20280d21c", "1dfcab82bd324314"]
        );
    }

    #[test]
    fn a_step_does_not_wait_like_an_update_of_the_operator() {
        let enforcing = with(json!({"mode": "Enforcing"}));
        let mut observed = healthy(&cluster(json!({"mode": "2m-2s-async"})));
        roll(&enforcing, &mut observed);
        let last = plan(&enforcing, &observed);
        assert_eq!(last.update, None);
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

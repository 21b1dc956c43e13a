//! The operator's own CA and the servers' certificate. The steps of a renewal are decided in
//! [`operator_core::security::authority`].

use std::sync::atomic::Ordering;

use kube::runtime::events::EventType;
use operator_core::api::RenewalSpec;
use operator_core::names;
use operator_core::plan::{ObservedCluster, effective_security};
use operator_core::security::authority::{self, CaRenewalStep};
use operator_core::security::{self, CA_CERTIFICATE, CERTIFICATE, SecretData};
use remoting::tls;

use super::{
    OperatorClientCredentials, SecretReconciler, TLS, connect, pem_bundle, read, unusable,
};
use crate::controller::reference;
use crate::controller::snapshot_cache::MAX_AGE;
use crate::controller::status::now;
use crate::error::Error;

/// When the certificate in a Secret expires, in seconds since 1970.
fn expires(secret: &SecretData) -> Option<i64> {
    tls::expires(secret.get(CERTIFICATE)?)
}

/// Whether the certificate in a Secret can stay: it is not near its end, and its CA still signs.
pub(in crate::controller) fn is_current(ca: &SecretData, secret: &SecretData, now: i64) -> bool {
    authority::is_issuer(ca, secret)
        && expires(secret).is_some_and(|expires| !security::needs_renewal(expires, now))
}

impl SecretReconciler<'_> {
    fn ca_renewal(&self) -> RenewalSpec {
        let security = self.cluster.spec.security.as_ref();
        let asked = security.and_then(|security| security.ca_renewal);
        asked.unwrap_or_default()
    }

    /// The content of the servers' Secret `name`, which follows that of the CA.
    pub(super) async fn own_certificate(&self, name: &str) -> Result<Option<SecretData>, Error> {
        let cluster = &self.validated.name;
        let seconds = now().0.as_second();
        let failed = |error: rcgen::Error| unusable(name, &error);
        let of_ca = names::ca_secret(cluster);
        let make = || authority::generate(cluster, self.ca_renewal(), seconds).map_err(failed);
        let Some(mut ca) = self.ensure(&of_ca, TLS, make).await? else {
            return Ok(None);
        };
        let issue = |ca: &SecretData| {
            security::issue_certificate(self.validated, ca, seconds).map_err(failed)
        };
        // With the old CA's key and the certificate both lost, the renewal cannot wait.
        if !authority::can_sign(&ca)
            && !self.validated.paused
            && read(&self.api, name).await?.is_none()
        {
            let step = CaRenewalStep::SignWithNew;
            ca = step
                .apply(cluster, &ca, self.ca_renewal(), seconds)
                .map_err(failed)?;
            self.change(&of_ca, &ca).await?;
            self.report(step).await;
        }
        let Some(found) = self.ensure(name, TLS, || issue(&ca)).await? else {
            return Ok(None);
        };
        if self.validated.paused || !self.is_ours(name).await? {
            return Ok(Some(found));
        }
        if let Some(adopted) = authority::adopt(&ca, &found, seconds) {
            self.change(&of_ca, &adopted).await?;
            self.report(CaRenewalStep::TrustNew).await;
            ca = adopted;
        }
        let mut wanted = found.clone();
        let can_stay =
            is_current(&ca, &found, seconds) && security::covers_listeners(self.validated, &found);
        if authority::can_sign(&ca) && !can_stay {
            wanted.extend(issue(&ca)?);
        }
        wanted.insert(CA_CERTIFICATE.to_owned(), authority::trust_bundle(&ca));
        if wanted != found {
            self.change(name, &wanted).await?;
            self.has_changed_certificate.store(true, Ordering::Relaxed);
        }
        Ok(Some(wanted))
    }

    /// Takes the next step of a renewal if it is due, and if all servers are ready for it.
    pub(super) async fn renew_authority(
        &self,
        identity: &OperatorClientCredentials,
        observed: &ObservedCluster,
    ) -> Result<(), Error> {
        let namespace = &self.validated.namespace;
        let cluster = &self.validated.name;
        let name = names::tls_secret(cluster);
        let of_ca = names::ca_secret(cluster);
        // Other changes of TLS come first.
        let is_settled = effective_security(self.validated, observed)
            .tls
            .is_some_and(|tls| tls.secret == name && tls.checks && tls.extra_ca.is_none());
        if !is_settled || self.validated.paused {
            return Ok(());
        }
        let Some(ca) = read(&self.api, &of_ca).await? else {
            return Ok(());
        };
        let spec = self.ca_renewal();
        let seconds = now().0.as_second();
        let (step, due) = CaRenewalStep::next(&ca, expires(&ca).unwrap_or(0), spec);
        let wait = u64::try_from(due - seconds).unwrap_or(0);
        if wait > MAX_AGE.as_secs() || !self.is_ours(&name).await? {
            return Ok(());
        }
        // No watch reports that a step is due, so the next reconcile has to come here again.
        self.context.snapshots.invalidate(namespace, cluster);
        // After a failed write, the servers' Secret has only just caught up with the last step.
        if wait > 0 || self.has_changed_certificate.load(Ordering::Relaxed) {
            return Ok(());
        }
        let failed = |error: rcgen::Error| unusable(&of_ca, &error);
        let renewed = step.apply(cluster, &ca, spec, seconds).map_err(failed)?;
        let trial = security::issue_certificate(self.validated, &renewed, seconds);
        let trial = OperatorClientCredentials {
            user: identity.user.clone(),
            tls: Some(pem_bundle(trial.map_err(failed)?)),
        };
        if let Some(pod) = self.unreachable_pod(&trial, observed).await? {
            let step = match step {
                CaRenewalStep::TrustNew => "trust the new CA",
                CaRenewalStep::SignWithNew => "sign with the new CA",
                CaRenewalStep::DropOld => "drop the old CA",
            };
            tracing::info!(
                namespace,
                cluster,
                "the renewal of the CA waits for {pod} before it can {step}"
            );
            return Ok(());
        }
        self.change(&of_ca, &renewed).await?;
        self.report(step).await;
        self.own_certificate(&name).await.map(drop)
    }

    /// A ready server that cannot be reached with these certificates. The kubelet hands a changed
    /// Secret to its pods only after a while.
    async fn unreachable_pod(
        &self,
        trial: &OperatorClientCredentials,
        observed: &ObservedCluster,
    ) -> Result<Option<String>, Error> {
        let of_ca = names::ca_secret(&self.validated.name);
        let client = connect(trial).map_err(|error| unusable(&of_ca, &error))?;
        let servers = self.context.admin.with_client(&client);
        let mut seen = observed.clone();
        operator_executor::observe(&*servers, self.validated, &mut seen).await;
        let mut pods = seen.pods.into_iter();
        let silent = pods.find(|pod| pod.ready && !pod.terminating && pod.server.is_none());
        Ok(silent.map(|pod| pod.name))
    }

    async fn report(&self, step: CaRenewalStep) {
        let about = reference(self.cluster);
        let kind = EventType::Normal;
        self.context
            .record_event(&about, kind, "CaRenewal", "Renew", step.describe())
            .await;
    }
}

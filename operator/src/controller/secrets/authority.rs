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

/// When the certificate in a Secret expires, in seconds since the Unix epoch.
fn expires(secret: &SecretData) -> Option<i64> {
    tls::expires(secret.get(CERTIFICATE)?)
}

/// Whether the certificate in a Secret can be kept. That is the case if the certificate is not
/// about to expire, and was issued by the CA that currently signs new certificates.
pub(in crate::controller) fn is_certificate_current(
    ca: &SecretData,
    secret: &SecretData,
    now: i64,
) -> bool {
    authority::is_issuer(ca, secret)
        && expires(secret).is_some_and(|expires| !security::needs_renewal(expires, now))
}

/// Describes `step` as a verb phrase, such as "trust the new CA". In a message, the phrase follows
/// the words "it can".
fn action_text(step: CaRenewalStep) -> &'static str {
    match step {
        CaRenewalStep::TrustNew => "trust the new CA",
        CaRenewalStep::SignWithNew => "sign with the new CA",
        CaRenewalStep::DropOld => "drop the old CA",
    }
}

impl SecretReconciler<'_> {
    fn ca_renewal(&self) -> RenewalSpec {
        let security = self.cluster.spec.security.as_ref();
        security
            .and_then(|security| security.ca_renewal)
            .unwrap_or_default()
    }

    /// Creates or updates the servers' TLS Secret `server_secret_name`, so that it matches the CA.
    /// Returns the content of the servers' Secret.
    ///
    /// The CA has a Secret of its own, which is created too if it is missing. A *renewal* replaces
    /// the CA in steps. During a renewal, the CA's Secret holds both the old CA and the new CA.
    ///
    /// Returns `None` if the cluster is paused and one of the two Secrets does not exist.
    pub(super) async fn reconcile_server_certificate(
        &self,
        server_secret_name: &str,
    ) -> Result<Option<SecretData>, Error> {
        let cluster = &self.validated.name;
        let now_seconds = now().0.as_second();
        let to_error = |error: rcgen::Error| unusable(server_secret_name, &error);

        // Read the CA, or create it.
        let ca_secret_name = names::ca_secret(cluster);
        let generate_ca =
            || authority::generate(cluster, self.ca_renewal(), now_seconds).map_err(to_error);
        let Some(mut ca) = self
            .read_or_create(&ca_secret_name, TLS, generate_ca)
            .await?
        else {
            return Ok(None);
        };

        // During a renewal, the old CA normally signs until all servers trust the new CA. But the
        // old CA cannot sign if its key is lost. If the servers' Secret is missing too, the servers
        // need a certificate now, and only the new CA can issue one. So switch to the new CA at
        // once.
        if !authority::can_sign(&ca)
            && !self.validated.paused
            && read(&self.api, server_secret_name).await?.is_none()
        {
            let step = CaRenewalStep::SignWithNew;
            ca = step
                .apply(cluster, &ca, self.ca_renewal(), now_seconds)
                .map_err(to_error)?;
            self.write_if_ours(&ca_secret_name, &ca).await?;
            self.publish_renewal_event(step).await;
        }

        // Create the servers' Secret if it is missing. An existing Secret is updated only if the
        // operator has created it and the cluster is not paused.
        let issue_certificate =
            || security::issue_certificate(self.validated, &ca, now_seconds).map_err(to_error);
        let Some(current_secret) = self
            .read_or_create(server_secret_name, TLS, issue_certificate)
            .await?
        else {
            return Ok(None);
        };
        if self.validated.paused || !self.is_ours(server_secret_name).await? {
            return Ok(Some(current_secret));
        }

        // If the CA's Secret was deleted or replaced, it now holds a new CA that the servers do not
        // trust yet. `adopt` detects this and starts a CA renewal, which moves the servers to the
        // new CA step by step. It returns the content to store in the CA's Secret.
        if let Some(renewing_ca) = authority::adopt(&ca, &current_secret, now_seconds) {
            self.write_if_ours(&ca_secret_name, &renewing_ca).await?;
            self.publish_renewal_event(CaRenewalStep::TrustNew).await;
            ca = renewing_ca;
        }

        let updated_secret = self
            .update_server_secret(server_secret_name, &current_secret, &ca, now_seconds)
            .await?;
        Ok(Some(updated_secret))
    }

    /// Brings the servers' Secret `name`, which holds `current_secret`, up to date with `ca`.
    /// Returns the Secret's new content.
    async fn update_server_secret(
        &self,
        name: &str,
        current_secret: &SecretData,
        ca: &SecretData,
        now_seconds: i64,
    ) -> Result<SecretData, Error> {
        let mut desired_secret = current_secret.clone();

        // Issue a new certificate if the current certificate expires soon, is from another CA, or
        // lacks the host name of a listener.
        let can_keep_certificate = is_certificate_current(ca, current_secret, now_seconds)
            && security::covers_listeners(self.validated, current_secret);
        if authority::can_sign(ca) && !can_keep_certificate {
            let certificate = security::issue_certificate(self.validated, ca, now_seconds)
                .map_err(|error| unusable(name, &error))?;
            desired_secret.extend(certificate);
        }

        // The list of trusted CAs is updated in any case.
        desired_secret.insert(CA_CERTIFICATE.to_owned(), authority::trust_bundle(ca));

        if desired_secret != *current_secret {
            self.write_if_ours(name, &desired_secret).await?;
            self.has_changed_certificate.store(true, Ordering::Relaxed);
        }
        Ok(desired_secret)
    }

    /// Takes the next step of a CA renewal, if that step is due and all servers are ready for it.
    /// The three steps are: trust the new CA, sign with the new CA, and drop the old CA.
    pub(super) async fn renew_authority(
        &self,
        credentials: &OperatorClientCredentials,
        observed: &ObservedCluster,
    ) -> Result<(), Error> {
        let namespace = &self.validated.namespace;
        let cluster = &self.validated.name;
        let tls_secret_name = names::tls_secret(cluster);
        let ca_secret_name = names::ca_secret(cluster);

        // Other changes of the TLS settings have to finish before a renewal. The settings are
        // settled when the servers use the operator's own Secret, verify their peers, and no longer
        // trust the CA of another Secret.
        let are_tls_settings_settled = effective_security(self.validated, observed)
            .tls
            .is_some_and(|tls| {
                tls.secret == tls_secret_name && tls.verifies_peers && tls.extra_ca.is_none()
            });
        if !are_tls_settings_settled || self.validated.paused {
            return Ok(());
        }

        // Find the next step, and the time until it is due.
        let Some(ca) = read(&self.api, &ca_secret_name).await? else {
            return Ok(());
        };
        let renewal_spec = self.ca_renewal();
        let now_seconds = now().0.as_second();
        let ca_expires_at = expires(&ca).unwrap_or(0);
        let (step, due_at) = CaRenewalStep::next(&ca, ca_expires_at, renewal_spec);
        let wait_seconds = u64::try_from(due_at - now_seconds).unwrap_or(0);

        // If the step is due more than `MAX_AGE` from now, a later call will be in time for it. The
        // cluster's cached snapshot expires after `MAX_AGE`, and this function runs whenever a new
        // snapshot is read.
        if wait_seconds > MAX_AGE.as_secs() {
            return Ok(());
        }

        // The servers' Secret is renewed only if the operator has created it.
        if !self.is_ours(&tls_secret_name).await? {
            return Ok(());
        }

        // The step is due soon, but no Kubernetes event will announce that moment. Drop the cached
        // snapshot, so that the next reconcile calls this function again.
        self.context.snapshots.invalidate(namespace, cluster);

        // Wait until the step is due. Also wait if this reconcile has changed the servers' Secret.
        // That change may belong to the previous step, and the servers have to load it first.
        if wait_seconds > 0 || self.has_changed_certificate.load(Ordering::Relaxed) {
            return Ok(());
        }

        self.test_and_take_step(step, &ca, credentials, observed, now_seconds)
            .await
    }

    /// Takes the renewal `step` on `ca`, provided that every server still accepts the operator's
    /// connections afterwards. Otherwise changes nothing.
    async fn test_and_take_step(
        &self,
        step: CaRenewalStep,
        ca: &SecretData,
        credentials: &OperatorClientCredentials,
        observed: &ObservedCluster,
        now_seconds: i64,
    ) -> Result<(), Error> {
        let namespace = &self.validated.namespace;
        let cluster = &self.validated.name;
        let ca_secret_name = names::ca_secret(cluster);

        // Test the step before storing it: issue a certificate from the renewed CA, and connect to
        // every server with that certificate. If a connection fails, assume that the server has not
        // loaded the previous step yet, and leave this step to a later call.
        let to_error = |error: rcgen::Error| unusable(&ca_secret_name, &error);
        let renewed_ca = step
            .apply(cluster, ca, self.ca_renewal(), now_seconds)
            .map_err(to_error)?;
        let trial_certificate =
            security::issue_certificate(self.validated, &renewed_ca, now_seconds)
                .map_err(to_error)?;
        let trial_credentials = OperatorClientCredentials {
            user: credentials.user.clone(),
            tls: Some(pem_bundle(trial_certificate)),
        };
        if let Some(pod) = self.unreachable_pod(&trial_credentials, observed).await? {
            let action = action_text(step);
            tracing::info!(
                namespace,
                cluster,
                "the renewal of the CA waits for {pod} before it can {action}"
            );
            return Ok(());
        }

        // Store the renewed CA, and update the servers' Secret from it.
        self.write_if_ours(&ca_secret_name, &renewed_ca).await?;
        self.publish_renewal_event(step).await;
        let tls_secret_name = names::tls_secret(cluster);
        self.reconcile_server_certificate(&tls_secret_name)
            .await
            .map(drop)
    }

    /// Returns a ready pod whose server cannot be reached with the `trial` credentials. Such a pod
    /// can exist for a while after a Secret has changed, because the kubelet takes time to deliver
    /// the change.
    async fn unreachable_pod(
        &self,
        trial: &OperatorClientCredentials,
        observed: &ObservedCluster,
    ) -> Result<Option<String>, Error> {
        let ca_secret = names::ca_secret(&self.validated.name);
        let client = connect(trial).map_err(|error| unusable(&ca_secret, &error))?;
        let servers = self.context.admin.with_client(&client);

        let mut trial_observation = observed.clone();
        operator_executor::observe(&*servers, self.validated, &mut trial_observation).await;
        let mut pods = trial_observation.pods.into_iter();
        let unreachable = pods.find(|pod| pod.ready && !pod.terminating && pod.server.is_none());
        Ok(unreachable.map(|pod| pod.name))
    }

    /// Publishes an event about a renewal step that was taken.
    async fn publish_renewal_event(&self, step: CaRenewalStep) {
        let cluster_ref = reference(self.cluster);
        self.context
            .record_event(
                &cluster_ref,
                EventType::Normal,
                "CaRenewal",
                "Renew",
                step.describe(),
            )
            .await;
    }
}

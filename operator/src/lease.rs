//! Elects a leader among the operator's replicas, using a Lease. The rule is the same as in
//! Kubernetes' client-go: a candidate takes over a Lease only after the Lease has stayed
//! **unchanged for its full duration, measured with the candidate's own monotonic clock**. The
//! timestamps in the Lease are only informational, so no decision depends on the clock of another
//! machine.
//!
//! Losing the Lease does no harm: every write of the operator can be repeated, and brokers and name
//! servers do not need the operator.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::error::is_conflict;

/// How long a Lease is valid without a renewal.
const DURATION: Duration = Duration::from_secs(15);
/// If the leader cannot renew the Lease for this long, it stops leading. This happens well before
/// another replica may take over the Lease.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// The pause between two attempts to take or renew the Lease.
const RETRY: Duration = Duration::from_secs(2);

/// The next step of a candidate for the Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderLeaseAction {
    /// Take or renew the Lease. This is allowed if this replica already holds the Lease, if the
    /// Lease is free, or if the Lease has not changed for its full duration.
    Take,
    /// Wait, because another replica holds the Lease.
    Wait,
}

/// What a candidate has observed of the Lease.
#[derive(Debug, Default)]
struct LeaderLeaseObserver {
    /// The last observed spec of the Lease while another replica held it, and the time at which
    /// that spec was first observed.
    last_seen: Option<(LeaseSpec, Instant)>,
}

impl LeaderLeaseObserver {
    /// Records the current `spec` of the Lease, and decides what the candidate `identity` does.
    fn decide(&mut self, spec: &LeaseSpec, identity: &str, now: Instant) -> LeaderLeaseAction {
        let holder = spec.holder_identity.as_deref().unwrap_or_default();
        if holder == identity || holder.is_empty() {
            return LeaderLeaseAction::Take;
        }

        match &self.last_seen {
            Some((previous, since)) if previous == spec => {
                let seconds = spec
                    .lease_duration_seconds
                    .and_then(|s| u64::try_from(s).ok());
                let duration = seconds.map_or(DURATION, Duration::from_secs);
                if now.duration_since(*since) >= duration {
                    LeaderLeaseAction::Take
                } else {
                    LeaderLeaseAction::Wait
                }
            }
            _ => {
                self.last_seen = Some((spec.clone(), now));
                LeaderLeaseAction::Wait
            }
        }
    }
}

/// A candidate for a Lease.
pub struct LeaderElector {
    api: Api<Lease>,
    name: String,
    identity: String,
    observer: LeaderLeaseObserver,
}

impl LeaderElector {
    pub fn new(client: Client, namespace: &str, name: &str, identity: &str) -> Self {
        Self {
            api: Api::namespaced(client, namespace),
            name: name.to_owned(),
            identity: identity.to_owned(),
            observer: LeaderLeaseObserver::default(),
        }
    }

    /// Acquires the Lease, runs `work` while holding the Lease, and then releases the Lease. The
    /// token given to `work` is cancelled when the Lease is lost or when `shutdown` is cancelled.
    /// Returns whether the Lease was lost.
    pub async fn lead(
        mut self,
        shutdown: CancellationToken,
        work: impl AsyncFnOnce(CancellationToken),
    ) -> bool {
        while !self.try_once().await {
            tokio::select! {
                () = shutdown.cancelled() => return false,
                () = tokio::time::sleep(RETRY) => {}
            }
        }
        tracing::info!(
            lease = self.name,
            identity = self.identity,
            "this operator holds the Lease and leads"
        );

        let is_lost = self.run_term(shutdown.child_token(), work).await;
        if !is_lost {
            self.release().await;
        }
        is_lost
    }

    /// Runs `work` while renewing the Lease. If the Lease is lost, cancels `term` and returns true.
    async fn run_term(
        &mut self,
        term: CancellationToken,
        work: impl AsyncFnOnce(CancellationToken),
    ) -> bool {
        let running_work = work(term.clone());
        tokio::pin!(running_work);
        let is_lost = tokio::select! {
            () = &mut running_work => false,
            () = self.renew_loop() => true,
        };

        if is_lost {
            tracing::error!(
                lease = self.name,
                "the Lease could not be renewed: stopping"
            );
            term.cancel();
            // Wait for `work` to end, but only until another replica may take over. The timeout is
            // needed because a controller that is still listing its objects ignores the
            // cancellation.
            let _ = tokio::time::timeout(DURATION - RENEW_DEADLINE, running_work).await;
        }
        is_lost
    }

    /// Keeps renewing the Lease. Returns once no renewal has succeeded for [`RENEW_DEADLINE`].
    async fn renew_loop(&mut self) {
        let mut renewed_at = Instant::now();
        while renewed_at.elapsed() < RENEW_DEADLINE {
            tokio::time::sleep(RETRY).await;
            let time_left = RENEW_DEADLINE.saturating_sub(renewed_at.elapsed());
            if tokio::time::timeout(time_left, self.try_once()).await == Ok(true) {
                renewed_at = Instant::now();
            }
        }
    }

    /// Tries once to take or renew the Lease. Returns whether this replica holds it now.
    async fn try_once(&mut self) -> bool {
        match self.take_or_renew().await {
            Ok(is_held) => is_held,
            Err(error) if is_conflict(&error) => false,
            Err(error) => {
                tracing::warn!(%error, lease = self.name, "cannot read or write the Lease");
                false
            }
        }
    }

    /// Creates the Lease if it does not exist. If the Lease is free, expired or already held by
    /// this replica, records this replica as its holder. Returns false if another replica holds the
    /// Lease.
    async fn take_or_renew(&mut self) -> kube::Result<bool> {
        let now = MicroTime(Timestamp::now());
        let Some(mut lease) = self.api.get_opt(&self.name).await? else {
            let spec = self.spec(&LeaseSpec::default(), now);
            let metadata = ObjectMeta {
                name: Some(self.name.clone()),
                ..ObjectMeta::default()
            };
            let new_lease = Lease {
                metadata,
                spec: Some(spec),
            };
            self.api.create(&PostParams::default(), &new_lease).await?;
            return Ok(true);
        };

        let spec = lease.spec.take().unwrap_or_default();
        if self.observer.decide(&spec, &self.identity, Instant::now()) == LeaderLeaseAction::Wait {
            return Ok(false);
        }

        // The write contains the resource version that was read, so if two candidates write, only
        // one succeeds.
        lease.spec = Some(self.spec(&spec, now));
        self.api
            .replace(&self.name, &PostParams::default(), &lease)
            .await?;
        Ok(true)
    }

    /// Returns the new spec that this replica writes to take or renew the Lease. `before` is the
    /// Lease's current spec.
    fn spec(&self, before: &LeaseSpec, now: MicroTime) -> LeaseSpec {
        let is_renewal = before.holder_identity.as_deref() == Some(self.identity.as_str());
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(DURATION.as_secs()).ok(),
            acquire_time: if is_renewal {
                before.acquire_time.clone()
            } else {
                Some(now.clone())
            },
            renew_time: Some(now),
            lease_transitions: Some(before.lease_transitions.unwrap_or(0) + i32::from(!is_renewal)),
            ..before.clone()
        }
    }

    /// Releases the Lease, so that the next replica can take over at once.
    async fn release(&mut self) {
        let release = async {
            let mut lease = self.api.get(&self.name).await?;
            if let Some(spec) = &mut lease.spec
                && spec.holder_identity.as_deref() == Some(self.identity.as_str())
            {
                spec.holder_identity = None;
                self.api
                    .replace(&self.name, &PostParams::default(), &lease)
                    .await?;
            }
            Ok::<(), kube::Error>(())
        };

        match tokio::time::timeout(RETRY, release).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "could not release the Lease"),
            Err(_) => tracing::debug!("could not release the Lease in time"),
        }
    }
}

/// Returns the identity of the leading replica. To be sure that the leader is still running, this
/// function waits until the leader renews the Lease.
pub async fn leader(client: Client, namespace: &str, name: &str) -> anyhow::Result<String> {
    let api: Api<Lease> = Api::namespaced(client, namespace);
    let started_at = Instant::now();
    let mut first_spec = None;
    loop {
        let spec = api.get_opt(name).await?.and_then(|lease| lease.spec);
        let holder = spec.as_ref().and_then(|spec| spec.holder_identity.clone());

        // Detect a renewal: remember the Lease's spec when it is first seen with a holder, and wait
        // until the spec changes.
        if let Some(holder) = holder.filter(|holder| !holder.is_empty())
            && first_spec.get_or_insert_with(|| spec.clone()) != &spec
        {
            return Ok(holder);
        }

        anyhow::ensure!(
            started_at.elapsed() < DURATION * 2,
            "no replica of the operator renews the Lease {namespace}/{name}: see the log of its pods"
        );
        tokio::time::sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests;

//! Repairs the parts of the log that recovery needs, before the store is opened.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_core::node::settings::BrokerSettings;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use protocol::constants::MASTER_ID;
use remoting::TlsContext;
use store::{Disk, RepairOutcome, RepairPlan, StoppedLog, StoreConfig, StoreError};
use tokio::time::{Instant, sleep};

use super::{
    CANNOT_START, LogCopyClient, RETRY_INTERVAL, group_name, guess_peer_addresses,
    has_waited_enough, on_store,
};
use crate::replication::ha::{members_before_start, startup_client};

/// Repairs what recovery would otherwise have to skip or remove, from the members that are running.
/// Returns the number of repairs. `port` is this broker's main port.
///
/// A broker with a plain log asks once, because it can also repair its log after recovery. A dledger
/// member would remove the rest of its log, so it waits until it knows that no member has a copy.
pub(crate) async fn repair_before_recovery(
    settings: &BrokerSettings,
    tls: &Arc<TlsContext>,
    port: u16,
    store_config: &StoreConfig,
    disk: &Arc<dyn Disk>,
) -> u64 {
    let store_config = Arc::new(store_config.clone());
    let disk = Arc::clone(disk);
    let open = move |config: &StoreConfig| StoppedLog::open_if_corrupted(config, &disk);

    // Recovery meets any error of this function again, and reports it.
    let Ok(Some(log)) = on_store(&store_config, open).await else {
        return 0;
    };

    let repair = EarlyRepair {
        settings,
        log: Arc::new(log),
        client: LogCopyClient {
            client: startup_client(settings, tls),
            group: group_name(&settings.raw_config),
        },
        peer_addresses: guess_peer_addresses(settings, port),
    };
    if let Err(error) = repair.run().await {
        let error = store::error_chain(&error);
        tracing::warn!(error, "cannot repair the commit log before its recovery");
    }

    repair.client.client.shutdown().await;
    repair.log.repaired_count()
}

struct EarlyRepair<'a> {
    settings: &'a BrokerSettings,
    log: Arc<StoppedLog>,
    client: LogCopyClient,
    /// The addresses of the other members of a dledger group.
    peer_addresses: Vec<String>,
}

/// The result of asking the other members for one range.
enum Attempt {
    Repaired,
    /// A member that has not responded may have a copy.
    Inconclusive,
    NoCopy,
}

impl EarlyRepair<'_> {
    /// Repairs the corrupted ranges from the last to the first.
    async fn run(&self) -> Result<(), StoreError> {
        let started_at = Instant::now();
        let mut has_logged_wait = false;
        let mut position = u64::MAX;

        while let Some(range) = self.log.range_before(position) {
            let start = range.start;
            let attempt = match on_store(&self.log, move |log| log.plan_repair(start)).await? {
                Some(plan) => self.ask_members(&plan).await?,
                None => Attempt::NoCopy,
            };

            let can_recover = on_store(&self.log, move |log| log.is_only_body_corrupted(&range));
            let may_wait = !can_recover.await
                && !self.peer_addresses.is_empty()
                && !has_waited_enough(&self.settings.raw_config, started_at.elapsed());
            match attempt {
                // Any rest of the range is listed again.
                Attempt::Repaired => {}
                Attempt::Inconclusive if may_wait => {
                    if !std::mem::replace(&mut has_logged_wait, true) {
                        tracing::error!("{CANNOT_START}");
                    }
                    sleep(RETRY_INTERVAL).await;
                }
                Attempt::Inconclusive | Attempt::NoCopy => position = start,
            }
        }
        Ok(())
    }

    async fn ask_members(&self, plan: &RepairPlan) -> Result<Attempt, StoreError> {
        let config = &self.settings.raw_config;
        let ids_by_address = members_before_start(config, &self.client.client).await;
        let addresses: BTreeSet<_> = ids_by_address.keys().chain(&self.peer_addresses).collect();

        // Ask all members at once, so that one that is down does not delay the repair.
        let mut copies = FuturesUnordered::new();
        for address in addresses {
            copies.push(async move { (address, self.client.fetch_copy(address, plan).await) });
        }

        let mut responders = BTreeSet::new();
        while let Some((address, copy)) = copies.next().await {
            let Some(copy) = copy else {
                continue;
            };
            let plan = plan.clone();
            let outcome = on_store(&self.log, move |log| log.repair(&plan, &copy)).await?;
            if outcome == RepairOutcome::Repaired {
                return Ok(Attempt::Repaired);
            }
            responders.insert(address);
        }

        // A leader has every committed entry, so no other member needs to respond after it.
        let has_leader_responded = responders
            .iter()
            .any(|address| ids_by_address.get(*address) == Some(&MASTER_ID));
        let have_all_responded = self
            .peer_addresses
            .iter()
            .all(|address| responders.contains(address));
        Ok(if has_leader_responded || have_all_responded {
            Attempt::NoCopy
        } else {
            Attempt::Inconclusive
        })
    }
}

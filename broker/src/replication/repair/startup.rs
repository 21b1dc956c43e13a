//! Repairs the parts of the log that a broker needs in order to start.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Once};

use broker_core::BrokerState;
use broker_core::node::settings::BrokerSettings;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use protocol::constants::MASTER_ID;
use remoting::TlsContext;
use runtime::net::TcpListener;
use store::{Disk, MessageStore, RepairOutcome, RepairPlan, StoppedLog, StoreConfig, StoreError};
use tokio::time::{Instant, sleep};

use super::startup_server::serve_log_during;
use super::{LogCopyClient, RETRY_INTERVAL, RepairableLog, has_waited_enough, on_store};
use crate::replication::ha::{members_before_start, startup_client};

/// The error that a dledger member logs while it waits for a repair before it can start.
const CANNOT_START: &str = "this member cannot start until another member provides an intact copy of a corrupted part of its log: start the other members, empty this member's store directory, or restart it with maxRepairWaitSeconds=0 to give that part up";
/// The error that a broker logs while its recovery waits for a block that the disk cannot read.
const AWAITS_READABLE_BLOCK: &str = "this broker cannot start until the disk reads a block of its log again, or another member provides a copy: check the disk, start the other brokers of its group, or restart it with maxRepairWaitSeconds=0 to give that block up";

/// Repairs what recovery would otherwise have to skip or remove, from the other members. Returns the
/// number of repairs. `listener` is bound to `port`, which is this broker's main port.
///
/// A broker with a plain log asks once, because it can also repair its log after recovery. A dledger
/// member would remove the rest of its log, so it waits until it knows that no member has a copy.
pub(crate) async fn repair_before_recovery(
    settings: &BrokerSettings,
    tls: &Arc<TlsContext>,
    listener: &TcpListener,
    port: u16,
    store_config: &StoreConfig,
    disk: &Arc<dyn Disk>,
) -> u64 {
    // Verifying the log is useless if this broker has no way to find another member.
    let config = &settings.raw_config;
    let peer_addresses = guess_peer_addresses(settings, port);
    let can_find_members = !config.namesrv_addr.is_empty()
        || !config.ha_master_address.is_empty()
        || !peer_addresses.is_empty();
    if !can_find_members {
        return 0;
    }

    let store_config = Arc::new(store_config.clone());
    let disk = Arc::clone(disk);
    let open = move |config: &StoreConfig| StoppedLog::open_if_corrupted(config, &disk);

    // Recovery meets any error of this function again, and reports it.
    let Ok(Some(log)) = on_store(&store_config, open).await else {
        return 0;
    };

    let repair = EarlyRepair::new(settings, tls, Arc::new(log), peer_addresses);
    if let Err(error) = repair.run(listener, repair.repair_listed_ranges()).await {
        let error = store::error_chain(&error);
        tracing::warn!(error, "cannot repair the commit log before its recovery");
    }
    repair.log.repaired_count()
}

/// Deals with the unreadable block on which recovery has failed in `failed_read`. Waits until the block
/// is readable, repaired or given up, and returns the number of repairs. Recovery can then run again.
/// `listener` is bound to `port`, which is this broker's main port.
///
/// Returns `None` if the cause of the failure is not a bad block, for example on a failing disk.
pub(crate) async fn repair_unreadable_block(
    settings: &BrokerSettings,
    tls: &Arc<TlsContext>,
    listener: &TcpListener,
    port: u16,
    store_config: &StoreConfig,
    disk: &Arc<dyn Disk>,
    failed_read: Range<u64>,
) -> Option<u64> {
    let store_config = Arc::new(store_config.clone());
    let disk = Arc::clone(disk);
    let range = failed_read.clone();
    let open = move |config: &StoreConfig| StoppedLog::open_unreadable(config, &disk, range);

    let mut repair_count = 0;
    if let Some(log) = on_store(&store_config, open).await.ok()? {
        let peer_addresses = guess_peer_addresses(settings, port);
        let repair = EarlyRepair::new(settings, tls, Arc::new(log), peer_addresses);
        match repair
            .run(listener, repair.resolve_unreadable(failed_read))
            .await
        {
            Ok(true) => repair_count = repair.log.repaired_count(),
            Ok(false) => return None,
            Err(error) => {
                let error = store::error_chain(&error);
                tracing::warn!(error, "cannot repair an unreadable block of the commit log");
                return None;
            }
        }
    }

    // The block may stay unreadable although it was overwritten.
    sleep(RETRY_INTERVAL).await;
    Some(repair_count)
}

/// Opens the Raft member of a dledger broker with `open`, and repairs the corrupted ranges that make
/// it fail. `listener` is bound to this broker's main port.
///
/// The member reads the header of each entry after its saved commit index. That can be much more of
/// the log than [`repair_before_recovery`] has verified.
///
/// # Errors
///
/// If `open` fails although no range awaits repair, or if the group has no other member.
pub(crate) async fn repair_until_opened<T>(
    broker: &BrokerState,
    listener: &TcpListener,
    open: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    let node = &broker.node;
    let store = &broker.store;
    let peer_addresses = guess_peer_addresses(&node.settings, node.listen_address().port());
    let awaits_repair = || {
        store.examine_failed_read();
        !store.corruption_report().awaiting_repair.is_empty()
    };
    match open() {
        Err(_) if awaits_repair() && !peer_addresses.is_empty() => {}
        result => return result,
    }

    let repair = EarlyRepair::new(&node.settings, &node.tls, Arc::clone(store), peer_addresses);
    let opening = async {
        loop {
            repair.resolve_listed_ranges().await;
            match open() {
                Err(_) if awaits_repair() => {}
                result => return result,
            }
        }
    };
    repair.run(listener, opening).await
}

/// Guesses the main addresses of the members in `dLegerPeers`, which usually have the same main
/// `port` as this broker. The name servers list no member while the group has no leader.
fn guess_peer_addresses(settings: &BrokerSettings, port: u16) -> Vec<String> {
    let Some(group) = &settings.dledger else {
        return Vec::new();
    };

    let peers = group.peers.iter().filter(|(id, _)| **id != group.self_id);
    let hosts = peers.filter_map(|(_, address)| Some(address.rsplit_once(':')?.0));
    hosts.map(|host| format!("{host}:{port}")).collect()
}

/// Repairs the log of a broker that has not joined its group yet, and so knows no membership.
struct EarlyRepair<'a, L> {
    settings: &'a BrokerSettings,
    tls: &'a Arc<TlsContext>,
    log: Arc<L>,
    client: LogCopyClient,
    /// The addresses of the other members of a dledger group.
    peer_addresses: Vec<String>,
    started_at: Instant,
    has_logged_wait: Once,
}

/// The result of asking the other members for one range.
enum Attempt {
    Repaired,
    /// A member that has not responded may have a copy.
    Inconclusive,
    NoCopy,
}

impl<'a, L: RepairableLog> EarlyRepair<'a, L> {
    fn new(
        settings: &'a BrokerSettings,
        tls: &'a Arc<TlsContext>,
        log: Arc<L>,
        peer_addresses: Vec<String>,
    ) -> Self {
        Self {
            settings,
            tls,
            log,
            client: LogCopyClient::new(startup_client(settings, tls), &settings.raw_config),
            peer_addresses,
            started_at: Instant::now(),
            has_logged_wait: Once::new(),
        }
    }

    /// Runs `repairing`, and then closes the connections to the other members. Meanwhile, a dledger
    /// member serves its log on `listener`, because another member may be waiting for it too.
    async fn run<T>(&self, listener: &TcpListener, repairing: impl Future<Output = T>) -> T {
        let result = if self.peer_addresses.is_empty() {
            repairing.await
        } else {
            serve_log_during(self.settings, self.tls, listener, &self.log, repairing).await
        };
        self.client.client.shutdown().await;
        result
    }

    /// Whether this broker is a dledger member that may still wait for an intact copy.
    fn may_wait(&self) -> bool {
        !self.peer_addresses.is_empty()
            && !has_waited_enough(&self.settings.raw_config, self.started_at.elapsed())
    }

    async fn wait_before_retry(&self) {
        self.has_logged_wait
            .call_once(|| tracing::error!("{CANNOT_START}"));
        sleep(RETRY_INTERVAL).await;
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
        while let Some((address, response)) = copies.next().await {
            let Some(fetched) = response else {
                continue;
            };
            let plan = plan.clone();
            let copy = fetched.copy;
            let outcome = on_store(&self.log, move |log| log.repair_from(&plan, &copy)).await?;
            if outcome == RepairOutcome::Repaired {
                return Ok(Attempt::Repaired);
            }

            // A starting member may have a usable copy after its own repair. It is not the leader
            // either, even if a name server still lists it as such.
            if !fetched.is_member_starting {
                responders.insert(address);
            }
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

impl EarlyRepair<'_, StoppedLog> {
    /// Repairs the corrupted ranges from the last to the first.
    async fn repair_listed_ranges(&self) -> Result<(), StoreError> {
        let mut position = u64::MAX;
        while let Some(range) = self.log.range_before(position) {
            let start = range.start;
            let attempt = match on_store(&self.log, move |log| log.plan_repair(start)).await? {
                Some(plan) => self.ask_members(&plan).await?,
                None => Attempt::NoCopy,
            };

            match attempt {
                // Any rest of the range is listed again.
                Attempt::Repaired => {}
                Attempt::Inconclusive if self.must_wait_for(range).await => {
                    self.wait_before_retry().await;
                }
                Attempt::Inconclusive | Attempt::NoCopy => position = start,
            }
        }
        Ok(())
    }

    /// Waits until the unreadable block in `failed_read` is readable, repaired or given up. Returns
    /// false if there is no such block.
    async fn resolve_unreadable(&self, failed_read: Range<u64>) -> Result<bool, StoreError> {
        let mut has_waited = false;
        loop {
            let range = failed_read.clone();
            let plan = on_store(&self.log, move |log| log.plan_for_failed_read(range)).await;
            let Some(plan) = plan else {
                return Ok(has_waited);
            };

            // The other members of a dledger group have every committed entry. So the end of this
            // log can go once they have responded, and is then copied from the leader.
            let is_dispensable = match self.ask_members(&plan).await? {
                Attempt::Repaired => return Ok(true),
                Attempt::NoCopy => !self.peer_addresses.is_empty() && plan.anchor.is_empty(),
                Attempt::Inconclusive => false,
            };
            let waiting_time = self.started_at.elapsed();
            if is_dispensable || has_waited_enough(&self.settings.raw_config, waiting_time) {
                on_store(&self.log, move |log| log.give_up_unreadable(&plan)).await?;
                return Ok(true);
            }

            if !std::mem::replace(&mut has_waited, true) {
                tracing::error!(position = plan.wanted.start, "{AWAITS_READABLE_BLOCK}");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Whether recovery must wait for the repair of `range`.
    async fn must_wait_for(&self, range: Range<u64>) -> bool {
        self.may_wait() && !on_store(&self.log, move |log| log.is_only_body_corrupted(&range)).await
    }
}

impl EarlyRepair<'_, MessageStore> {
    /// Tries once to resolve each corrupted range. If none could be resolved, pauses before it
    /// returns.
    async fn resolve_listed_ranges(&self) {
        let mut has_progressed = false;
        for corrupted in self.log.corruption_report().awaiting_repair {
            let position = corrupted.range.start;
            match self.resolve(position).await {
                Ok(is_resolved) => has_progressed |= is_resolved,
                Err(error) => {
                    let error = store::error_chain(&error);
                    tracing::warn!(position, error, "cannot repair the commit log now");
                }
            }
        }

        if !has_progressed {
            self.wait_before_retry().await;
        }
    }

    /// Repairs at least a part of the range that begins at `start`, or gives the range up after
    /// `maxRepairWaitSeconds`. Returns false if neither is possible yet.
    async fn resolve(&self, start: u64) -> Result<bool, StoreError> {
        // There is no plan if the range is no longer corrupted.
        let Some(plan) = on_store(&self.log, move |store| store.plan_repair(start)).await? else {
            return Ok(true);
        };
        if matches!(self.ask_members(&plan).await?, Attempt::Repaired) {
            return Ok(true);
        }

        if self.may_wait() {
            return Ok(false);
        }
        on_store(&self.log, move |store| store.give_up(&plan)).await?;
        Ok(true)
    }
}

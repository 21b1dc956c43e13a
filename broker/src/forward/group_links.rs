//! Links to the masters of other broker groups.
//!
//! Each client has its own links for its messages. On a shared link, a client that is throttled by
//! a quota would hold up the other clients. Clients share a link only once the process or their
//! user has reached its limit of links. Each ordinary user has its own shared links, because a
//! master charges a whole connection to one user.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::shared_limit::SharePermit;
use memory::MemoryBudget;
use runtime::sync::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::{MasterLink, check_may_forward, master_in, master_of, unavailable};
use crate::connection_shares::ConnectionShares;
use crate::request_error::RequestError;

/// How many times the broker tries to reach a master for one send.
///
/// The broker has to wait out an election itself, because a gRPC client retries a failed send only
/// twice and without a pause. The original send and its two retries each get this many attempts.
/// Together, these attempts last longer than an election.
const ATTEMPTS: u32 = 5;
/// The pause after each attempt to reach a master.
const PAUSE: Duration = Duration::from_millis(100);
/// How often the broker checks that a link still leads to the group's master, according to the
/// topic's route. The check is needed because a link to an unresponsive master stays open.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The limit on dedicated links is `maxConnections` divided by this number. It is tied to
/// `maxConnections` because each link also takes up a connection on the other group's master.
const CONNECTIONS_PER_LINK: usize = 4;

/// The pool of links to other broker groups. The pool limits how many links this process dedicates
/// to single clients. It also holds the shared links, which clients use once that limit is reached.
pub(crate) struct GroupLinkPool {
    permits: Arc<Semaphore>,
    connection_shares: Arc<ConnectionShares>,
    shared: SharedGroupLinks,
}

/// The permits that count a single client's link toward the limits on links.
pub(super) struct LinkPermit {
    /// The permit from the [`GroupLinkPool`]. Only a link to another broker group has one.
    pub(super) _pool_permit: Option<OwnedSemaphorePermit>,
    pub(super) _user_permit: Option<SharePermit>,
}

impl GroupLinkPool {
    pub(crate) fn new(broker: &BrokerState, connection_shares: Arc<ConnectionShares>) -> Arc<Self> {
        let connections = usize::try_from(broker.node.settings.raw_config.max_connections);
        let links = connections.unwrap_or(0) / CONNECTIONS_PER_LINK;
        Arc::new(Self {
            permits: Arc::new(Semaphore::new(links)),
            connection_shares,
            shared: SharedGroupLinks::default(),
        })
    }

    fn try_take(&self, user: Option<&Arc<str>>) -> Option<LinkPermit> {
        let user_permit = match user {
            Some(user) => Some(self.connection_shares.try_take_for_link(user)?),
            None => None,
        };
        Some(LinkPermit {
            _pool_permit: Some(Arc::clone(&self.permits).try_acquire_owned().ok()?),
            _user_permit: user_permit,
        })
    }
}

/// The shared links, by user. All clients of an ordinary user share that user's links. All other
/// clients share the links under the key `None`.
#[derive(Default)]
pub(crate) struct SharedGroupLinks(Mutex<HashMap<Option<Arc<str>>, Arc<GroupLinks>>>);

impl SharedGroupLinks {
    /// Returns the links of the user who has this share of the memory budget.
    pub(crate) fn of_user(&self, user_memory: Option<&Arc<MemoryBudget>>) -> Arc<GroupLinks> {
        let user = user_memory.and_then(|memory| memory.user.clone());
        let mut links_by_user = self.0.lock();
        let links = links_by_user.entry(user).or_insert_with(|| {
            Arc::new(GroupLinks {
                user_memory: user_memory.cloned(),
                ..GroupLinks::default()
            })
        });
        Arc::clone(links)
    }
}

/// Links to the masters of other broker groups, by broker name. Each link is stored with the time
/// at which it was last checked against the route.
#[derive(Default)]
pub(crate) struct GroupLinks {
    links: Mutex<HashMap<String, (Arc<MasterLink>, Instant)>>,
    /// The pool that limits dedicated links. It is set only if these links belong to a single
    /// client.
    pool: Option<Arc<GroupLinkPool>>,
    /// The share of the memory budget that the client's user has, if any.
    user_memory: Option<Arc<MemoryBudget>>,
}

impl GroupLinks {
    pub(crate) fn for_client(
        pool: &Arc<GroupLinkPool>,
        user_memory: Option<Arc<MemoryBudget>>,
    ) -> Self {
        Self {
            links: Mutex::default(),
            pool: Some(Arc::clone(pool)),
            user_memory,
        }
    }

    /// Returns an open link to the master of `group`. The master's address is looked up in the
    /// route of `topic`.
    ///
    /// # Errors
    ///
    /// `SERVICE_NOT_AVAILABLE` if the master cannot be reached within half a second.
    pub(crate) async fn get(
        &self,
        broker: &Arc<BrokerState>,
        topic: &str,
        group: &str,
    ) -> Result<Arc<MasterLink>, RequestError> {
        for _ in 0..ATTEMPTS {
            check_may_forward(broker, Instant::now())?;
            if let Some(link) = self.open_link(broker, topic, group) {
                return Ok(link);
            }

            let route = broker.routes.recent_route(topic, PAUSE).await;
            if let Some(address) = route.and_then(|(route, _)| master_in(&route, group)) {
                let link = self.link_to(broker, group, address);
                if link.connect(None).await {
                    return Ok(link);
                }
            }
            tokio::time::sleep(PAUSE).await;
        }

        Err(unavailable(&format!(
            "this belongs to the broker group {group}, whose master cannot be reached"
        )))
    }

    /// Returns the link to the master of the broker group `group` at `address`. Creates the link if
    /// there is no usable one. The link may not be connected yet. Concurrent calls get the same
    /// link.
    fn link_to(&self, broker: &BrokerState, group: &str, address: String) -> Arc<MasterLink> {
        let mut links = self.links.lock();
        let is_usable = |link: &Arc<MasterLink>| {
            link.address == address
                && !link.graceful_close_signal.is_cancelled()
                && (link.is_connecting() || link.open_connection().is_some())
        };
        let existing_link = links
            .remove(group)
            .map(|(link, _route_checked_at)| link)
            .filter(is_usable);

        let link = existing_link.unwrap_or_else(|| self.new_or_shared_link(broker, group, address));
        links.insert(group.to_owned(), (Arc::clone(&link), Instant::now()));
        link
    }

    /// Creates a link to the master of `group` at `address`. A link that is dedicated to one client
    /// needs a permit from the pool. If no permit is left, returns a shared link.
    fn new_or_shared_link(
        &self,
        broker: &BrokerState,
        group: &str,
        address: String,
    ) -> Arc<MasterLink> {
        // A link tells the receiving broker in which term it is expected to be master. Use a term
        // that is older than any real term. That way, if the broker at `address` is no longer
        // master, that broker forwards the requests to the newer master.
        const OLDEST_TERM: u64 = 0;
        let memory = broker.node.memory_or_whole(self.user_memory.as_ref());
        let new_link = |address| MasterLink::new(broker, memory, group, OLDEST_TERM, address);

        let Some(pool) = &self.pool else {
            return new_link(address);
        };
        let Some(permit) = pool.try_take(memory.user.as_ref()) else {
            let shared_links = pool.shared.of_user(self.user_memory.as_ref());
            return shared_links.link_to(broker, group, address);
        };
        let link = new_link(address);
        link.permit.get_or_init(|| permit);
        link
    }

    /// Returns the existing link to `group` if it is open.
    ///
    /// Once per [`ROUTE_CHECK_INTERVAL`], this also starts a check that closes the link if the
    /// route names another master. The check runs in the background, so that sends continue while
    /// the name servers are down.
    fn open_link(
        &self,
        broker: &Arc<BrokerState>,
        topic: &str,
        group: &str,
    ) -> Option<Arc<MasterLink>> {
        let mut links = self.links.lock();
        let (link, checked_at) = links.get_mut(group)?;
        if link.graceful_close_signal.is_cancelled() || link.open_connection().is_none() {
            return None;
        }

        if checked_at.elapsed() >= ROUTE_CHECK_INTERVAL {
            *checked_at = Instant::now();
            let broker = Arc::clone(broker);
            let link = Arc::clone(link);
            let topic = topic.to_owned();
            let group = group.to_owned();
            runtime::task::spawn(async move {
                let master = master_of(&broker, &topic, &group).await;
                if master.is_some_and(|address| address != link.address) {
                    link.graceful_close_signal.cancel();
                }
            });
        }
        Some(Arc::clone(link))
    }
}

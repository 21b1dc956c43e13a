//! Connections to the masters of other broker groups. Each client has its own for messages: on a
//! shared connection, a client that a quota slows down would hold up the others. Only when
//! the process has too many do further clients share one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use runtime::sync::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{MasterForwardingConnection, check_running, master_in, master_of, unavailable};
use crate::request_error::RequestError;

/// Attempts to reach a master, and the pause after each. gRPC clients repeat a send at once and
/// only twice, so together these waits outlast an election.
const ATTEMPTS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(100);
/// A link in use is compared with the route this often. That of a silent master stays open.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Clients have one link of their own for every so many of `maxConnections`. A link is a connection
/// of the other master, too.
const CONNECTIONS_PER_LINK: usize = 4;

/// Limits the links that the clients of this process have for themselves.
pub(crate) struct GroupLinkPool {
    permits: Arc<Semaphore>,
    shared: MasterConnectionsByBrokerName,
}

impl GroupLinkPool {
    pub(crate) fn new(broker: &BrokerState) -> Arc<Self> {
        let connections = usize::try_from(broker.node.settings.raw_config.max_connections);
        let links = connections.unwrap_or(0) / CONNECTIONS_PER_LINK;
        Arc::new(Self {
            permits: Arc::new(Semaphore::new(links)),
            shared: MasterConnectionsByBrokerName::default(),
        })
    }
}

/// Links by broker name, each with the time of its last comparison with the route.
#[derive(Default)]
pub(crate) struct MasterConnectionsByBrokerName {
    links: Mutex<HashMap<String, (Arc<MasterForwardingConnection>, Instant)>>,
    /// Set if the links belong to one client.
    pool: Option<Arc<GroupLinkPool>>,
}

impl MasterConnectionsByBrokerName {
    pub(crate) fn for_client(pool: &Arc<GroupLinkPool>) -> Self {
        Self {
            links: Mutex::default(),
            pool: Some(Arc::clone(pool)),
        }
    }

    /// An open link to the master of a group that has this topic.
    ///
    /// # Errors
    ///
    /// `SERVICE_NOT_AVAILABLE` if there is none within half a second.
    pub(crate) async fn get(
        &self,
        broker: &Arc<BrokerState>,
        topic: &str,
        group: &str,
    ) -> Result<Arc<MasterForwardingConnection>, RequestError> {
        for _ in 0..ATTEMPTS {
            check_running(broker, Instant::now())?;
            if let Some(link) = self.current(broker, topic, group) {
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

    /// The link to this address, which may not be connected yet. Calls at the same time get the
    /// same one.
    fn link_to(
        &self,
        broker: &BrokerState,
        group: &str,
        address: String,
    ) -> Arc<MasterForwardingConnection> {
        let mut links = self.links.lock();
        let is_usable = |link: &Arc<MasterForwardingConnection>| {
            link.address == address
                && !link.graceful_close_signal.is_cancelled()
                && (link.connection.get().is_none() || link.connection().is_some())
        };
        let known = links.remove(group).map(|(link, _)| link).filter(is_usable);
        let link = known.unwrap_or_else(|| {
            // In term 0, a former master at this address passes the request on.
            let new = |address| MasterForwardingConnection::new(broker, group, 0, address);
            let Some(pool) = &self.pool else {
                return new(address);
            };
            let Ok(permit) = Arc::clone(&pool.permits).try_acquire_owned() else {
                return pool.shared.link_to(broker, group, address);
            };
            let link = new(address);
            link.permit.get_or_init(|| permit);
            link
        });
        links.insert(group.to_owned(), (Arc::clone(&link), Instant::now()));
        link
    }

    /// It does not wait for the name servers, so that sends go on without them.
    fn current(
        &self,
        broker: &Arc<BrokerState>,
        topic: &str,
        group: &str,
    ) -> Option<Arc<MasterForwardingConnection>> {
        let mut links = self.links.lock();
        let (link, checked) = links.get_mut(group)?;
        if link.graceful_close_signal.is_cancelled() || link.connection().is_none() {
            return None;
        }
        if checked.elapsed() >= ROUTE_CHECK_INTERVAL {
            *checked = Instant::now();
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

//! Connections to the masters of other broker groups. Each client has its own for messages: on a
//! shared connection, a client that a quota slows down would hold up the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use runtime::sync::Mutex;
use tokio::time::Instant;

use super::{MasterForwardingConnection, check_running, master_in, master_of, unavailable};
use crate::request_error::RequestError;

/// Attempts to reach a master, and the pause after each. gRPC clients repeat a send at once and
/// only twice, so together these waits outlast an election.
const ATTEMPTS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(100);
/// A link in use is compared with the route this often. That of a silent master stays open.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Links by broker name, each with the time of its last comparison with the route.
#[derive(Default)]
pub(crate) struct MasterConnectionsByBrokerName(
    Mutex<HashMap<String, (Arc<MasterForwardingConnection>, Instant)>>,
);

impl MasterConnectionsByBrokerName {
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
                // In term 0, a former master at this address passes the request on.
                let link = MasterForwardingConnection::new(broker, group, 0, address);
                if link.connect(None).await {
                    let entry = (Arc::clone(&link), Instant::now());
                    self.0.lock().insert(group.to_owned(), entry);
                    return Ok(link);
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(unavailable(&format!(
            "this belongs to the broker group {group}, whose master cannot be reached"
        )))
    }

    /// It does not wait for the name servers, so that sends go on without them.
    fn current(
        &self,
        broker: &Arc<BrokerState>,
        topic: &str,
        group: &str,
    ) -> Option<Arc<MasterForwardingConnection>> {
        let mut links = self.0.lock();
        let (link, checked) = links.get_mut(group)?;
        if link.graceful_close_signal.is_cancelled() || link.connection().is_none() {
            return None;
        }
        if checked.elapsed() >= ROUTE_CHECK_INTERVAL {
            *checked = Instant::now();
            let (broker, link) = (Arc::clone(broker), Arc::clone(link));
            let (topic, group) = (topic.to_owned(), group.to_owned());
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

//! Requests that one broker passes on to another.
//!
//! Stock clients keep the address of a former master for up to 30 s. So a group member that is not
//! the master forwards the requests that only the master serves, and holds them while there is no
//! master. Each client gets its own [`MasterLink`]. The link keeps the client's requests in order,
//! and carries the master's requests back to the client. A request is forwarded once and never
//! retried.
//!
//! A oneway request is forwarded as a oneway request. This matters because the master delays a
//! oneway request in situations where it would reject a request that expects a response. The
//! forwarding broker then sends a `FORWARDING_BARRIER`, whose response shows that the master has
//! read the oneway request.
//!
//! When a broker forwards a request, it adds the term in which it believes the receiver to be
//! master. The receiver forwards the request again only if it knows the master of a later term. So
//! a request cannot loop.

mod group_links;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::node::role::{ReplicaRole, RoleState};
use broker_core::node::{BrokerLifecyclePhase, MAX_FORWARDING_STALL};
use broker_core::shared_limit::SharePermit;
use futures::FutureExt as _;
use memory::{ConnectionLimit, MemoryBudget};
use protocol::body::{HeartbeatData, ProducerData, TopicRouteData};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::server::RemotingRequestView;
use remoting::{Connection, RemotingClient};
use runtime::descriptors::ClientPermit;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::group_links::LinkPermit;
pub(crate) use self::group_links::{GroupLinkPool, GroupLinks, SharedGroupLinks};
use crate::authorization::Principal;
use crate::connection_shares::connection_limit;
use crate::request_error::{RequestError, busy};

/// How long this broker waits for a response from the master of another broker group.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
/// The ext field that marks a request as forwarded by another broker group. Such a request is not
/// forwarded again.
pub(crate) const FORWARDED: &str = "passedOn";
/// The bit of a header's flag that marks a request from a [`MasterLink`]. Upstream uses bits 0 and
/// 1, and ignores the others.
pub(crate) const FLAG_FORWARDED: i32 = 1 << 8;
/// An ext field of a forwarded request. It holds the term in which the sender believes the
/// receiving broker to be master.
pub(crate) const MASTER_TERM: &str = "masterTerm";
/// The ext field that names the broker group for which a forwarded request is meant.
const TARGET_GROUP: &str = "targetBrokerName";
/// An ext field of a forwarded request. It names the cluster of the broker group in
/// [`TARGET_GROUP`]. The field is omitted when a broker forwards to a group other than its own,
/// because a topic's route may span clusters, so that group may be in a different cluster.
const TARGET_CLUSTER: &str = "targetClusterName";

/// The shortest pause before a held request is reconsidered. The pause is a quarter of the time
/// that the request has waited so far, clamped between this value and [`MAX_HOLD_STEP`].
const MIN_HOLD_STEP: Duration = Duration::from_millis(1);
const MAX_HOLD_STEP: Duration = Duration::from_millis(50);
/// The longest gap between two held requests of a client that still belong to the same wait. All
/// requests of one wait share one [`max_hold`] time limit. Otherwise every request in a long queue
/// would wait for the full limit, one after the other.
const HOLD_GAP: Duration = Duration::from_millis(500);
/// The time within which a planned change of the master usually completes.
const HANDOVER_TIME: Duration = Duration::from_millis(500);
/// The time after which a dledger leader abandons a leadership transfer, assuming the default
/// election timeout.
const MAX_TRANSFER_TIME: Duration = Duration::from_millis(1_500);
/// How long this broker waits for the master's response to a forwarded request. The timeout is
/// longer than the master's own longest wait: the master waits up to 12 s for the reply to a
/// producer's request message.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long this broker waits for the master's response to a forwarded pull or pop. Such a request
/// may ask the master to wait for messages for 120 s.
const POLL_TIMEOUT: Duration = Duration::from_secs(130);
/// Once this many bytes of oneway requests have been sent but not yet read by the master, further
/// oneway requests wait. This amount fits into the master's socket buffer. If more were sent and
/// the master read nothing for a long time, TCP would close the link.
const MAX_UNREAD_ONEWAY_BYTES: usize = 32 << 10;
/// How many UNREGISTER_CLIENT requests of one client may wait for the master's response.
const MAX_PENDING_UNREGISTRATIONS: usize = 4;
/// The time that clients need to learn of a new master. Stock clients refresh their routes every 30
/// s, so after this time none of them has the former master's address.
const ROUTE_REFRESH: Duration = Duration::from_secs(35);
/// A stopping broker keeps forwarding for at most this many times `shutdownDrainMs`: 32 s by
/// default.
const MAX_FORWARDING_DRAIN_PERIODS: u32 = 16;
/// How often a stopping broker checks whether clients still use it.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Says when a request is forwarded to the master, in a group that elects its master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwardPolicy {
    /// Only the master serves the request.
    Always,
    /// Like `Always`, but the request is also forwarded by a slave in a group with fixed roles.
    AlsoWithFixedRoles,
    /// Like `Always`, but for a request that changes no state that the next master would need. A
    /// master that is handing over its role can therefore still serve the request.
    Read,
    /// A slave forwards the request if it can reach a master, and otherwise serves the request
    /// itself.
    IfReachable,
    /// Like `IfReachable`, but a slave that cannot reach a master first waits for
    /// [`HANDOVER_TIME`], in case a planned change of the master is in progress.
    AfterHandover,
    /// The request is forwarded only while the broker's role is undecided, because the broker's log
    /// may then have diverged from the master's. A slave serves the request from its own log, but
    /// rejects the request while the initial copy of the log is in progress.
    IfUndecided,
}

impl ForwardPolicy {
    /// Whether a broker in `role` forwards a request with this policy to the master. `is_elected`
    /// says whether the broker's group elects its master.
    #[inline]
    fn applies_to(self, role: &RoleState, is_elected: bool) -> bool {
        match self {
            Self::AlsoWithFixedRoles => is_elected || master_address(role).is_some(),
            Self::IfUndecided => is_elected && role.role == ReplicaRole::Undecided,
            _ => is_elected,
        }
    }

    /// Whether a slave that cannot reach a master serves a request with this policy itself.
    #[inline]
    fn falls_back_to_slave(self) -> bool {
        matches!(self, Self::IfReachable | Self::AfterHandover)
    }
}

/// The error for a request that this broker can neither serve nor forward. `elects_master` says
/// whether the broker's group elects its master.
fn master_unreachable(elects_master: bool) -> RequestError {
    if elects_master {
        unavailable("this broker does not lead its group, and cannot reach a master")
    } else {
        RequestError::new(
            response_code::SLAVE_NOT_AVAILABLE,
            "this broker is a slave, and cannot reach its master",
        )
    }
}

/// Whether a client's request is served locally, held, forwarded to the master, or refused.
pub(crate) enum ForwardDecision {
    /// This broker serves the request itself, or refuses the request if it cannot serve it.
    Local,
    /// Hold the request, and decide again after this time. The client's later requests must not
    /// overtake the held request.
    Hold(Duration),
    Forward(Arc<MasterLink>),
    Refuse(RequestError),
}

/// A callback for requests that the master sends to a client. It receives the request, and the
/// connection on which to respond.
pub(crate) type MasterRequestHandler = Box<dyn Fn(&Arc<Connection>, RemotingCommand) + Send + Sync>;

/// The client for which requests are forwarded.
pub(crate) trait ForwardedRequestOrigin {
    /// The client's id in the broker's client tables.
    fn id(&self) -> u64;

    /// The budget to which the master's responses to this client are charged.
    fn memory(&self) -> &MemoryBudget;

    /// Creates the handler for the requests that the master sends to this client.
    fn request_handler(&self) -> MasterRequestHandler;
}

/// Decides which requests of one client are forwarded to the master, and owns the client's link.
#[derive(Default)]
pub(crate) struct ClientForwarder {
    master_link: Option<Arc<MasterLink>>,
    /// The start of the period for which this client's requests are being held, and the last time
    /// in that period at which a request was held.
    hold_period: Option<(Instant, Instant)>,
    last_forwarded_at: Option<Instant>,
    /// The number of responses that a former master still owed this client when the last forwarding
    /// decision was made.
    old_master_pending_responses: usize,
    /// The tasks that wait for the master's responses to [`Self::unregister`].
    unregistrations: Vec<JoinHandle<Result<RemotingCommand, RequestError>>>,
}

impl ClientForwarder {
    /// Whether [`Self::decide`] would return `Local` for every request. This check takes no lock.
    #[inline]
    pub(crate) fn serves_everything_locally(&self, broker: &BrokerState) -> bool {
        is_serving_master(broker) && self.master_link.is_none()
    }

    /// Decides what to do with a client's request that may need the master: serve it locally,
    /// forward it to the master, refuse it, or *hold* it, which means to decide again after a
    /// delay. `policy` says when this kind of request is forwarded.
    ///
    /// `sender_term` is set if another broker has already forwarded the request to this one. It is
    /// the request's [`MASTER_TERM`] field: the election term in which the sender took this broker
    /// for the master. To prevent loops, such a request is forwarded again only to the master of a
    /// later term.
    pub(crate) fn decide(
        &mut self,
        broker: &BrokerState,
        client: &impl ForwardedRequestOrigin,
        policy: ForwardPolicy,
        sender_term: Option<u64>,
    ) -> ForwardDecision {
        let role = broker.node.role.current();
        let now = Instant::now();
        let elects_master = broker.node.elects_master();
        let is_copying_log =
            role.role == ReplicaRole::Slave && broker.metadata_sync.is_initial_copy();

        // A slave normally serves an `IfUndecided` request from its own log, because such a request
        // is forwarded only while the broker's role is undecided. But while the slave makes its
        // initial copy of the log, the client could get older data than the master has already
        // given it. So hold the request briefly, and then refuse it.
        if elects_master && is_copying_log && policy == ForwardPolicy::IfUndecided {
            let max_catch_up_hold = max_hold(broker) / 4;
            return match self.hold_within(max_catch_up_hold, now) {
                Some(delay) => ForwardDecision::Hold(delay),
                None => ForwardDecision::Refuse(unavailable("this broker is catching up")),
            };
        }

        // Serve the request here if its policy does not ask for forwarding, or if this broker lacks
        // the credentials to forward on behalf of clients.
        if !policy.applies_to(&role, elects_master) || !can_act_for_clients(broker) {
            return ForwardDecision::Local;
        }

        // The *link* is this client's connection to the master. If the link leads to a former
        // master, close it before anything else is served or forwarded. The request is held while
        // the former master still owes responses, so that the client's requests stay in order.
        let master = forwarding_target(broker, &role, sender_term);
        if let Some(delay) = self.retire_outdated_link(broker, role.term, master, now) {
            return ForwardDecision::Hold(delay);
        }

        if role.role == ReplicaRole::Master {
            return self.decide_as_master(broker, policy);
        }

        if let Err(refusal) = check_may_forward(broker, now) {
            return ForwardDecision::Refuse(refusal);
        }

        // Some requests may fall back to this slave if the master cannot be reached.
        let can_serve_locally =
            policy.falls_back_to_slave() && role.role == ReplicaRole::Slave && !is_copying_log;

        // Forward the request if the link to the master is open. A new link connects in the
        // background.
        let mut is_connecting = false;
        if let Some(address) = master {
            let link = match self.get_or_open_link(broker, client, role.term, address) {
                Ok(link) => link,
                Err(_) if can_serve_locally => return ForwardDecision::Local,
                Err(refusal) => return ForwardDecision::Refuse(refusal),
            };
            if link.open_connection().is_some() {
                self.hold_period = None;
                self.last_forwarded_at = Some(now);
                return ForwardDecision::Forward(link);
            }

            // Drop a link that has failed or closed, so that the next decision opens another one.
            is_connecting = link.is_connecting();
            if !is_connecting {
                self.close();
            }
        }

        // There is no open link to the master, possibly because a planned change of the master is
        // in progress. With the policy `AfterHandover`, hold the request for up to `HANDOVER_TIME`,
        // which is how long such a change usually takes.
        if policy == ForwardPolicy::AfterHandover
            && let Some(delay) = self.hold_within(HANDOVER_TIME, now)
        {
            return ForwardDecision::Hold(delay);
        }

        // Hold the request if the link is still connecting. Also hold it if an election may bring a
        // new master, unless this broker can serve the request itself. `hold` returns `None` once
        // the client has waited long enough.
        let should_wait = is_connecting || (elects_master && !can_serve_locally);
        if should_wait && let Some(delay) = self.hold(broker) {
            return ForwardDecision::Hold(delay);
        }

        if can_serve_locally {
            ForwardDecision::Local
        } else {
            ForwardDecision::Refuse(master_unreachable(elects_master))
        }
    }

    /// Returns the client's link to the master. If there is none, opens one to `address`, unless
    /// the client's user has used up its share of links.
    fn get_or_open_link(
        &mut self,
        broker: &BrokerState,
        client: &impl ForwardedRequestOrigin,
        term: u64,
        address: &str,
    ) -> Result<Arc<MasterLink>, RequestError> {
        if let Some(link) = &self.master_link {
            return Ok(Arc::clone(link));
        }

        let user_permit = take_link_permit(broker, client.memory().user.as_ref())?;
        let link = MasterLink::open(broker, client, user_permit, term, address.to_owned());
        self.master_link = Some(Arc::clone(&link));
        Ok(link)
    }

    /// Closes the client's link to the master if the link is outdated, which means that it does not
    /// lead to `master` in `term`.
    ///
    /// If the former master still owes responses, the link stays open for a while, to keep the
    /// client's requests in order. During that time, this method returns how long to hold the
    /// current request. `None` means that the request need not be held.
    #[inline]
    fn retire_outdated_link(
        &mut self,
        broker: &BrokerState,
        term: u64,
        master: Option<&str>,
        now: Instant,
    ) -> Option<Duration> {
        let link = self.master_link.clone()?;
        if link.master_term == term && Some(&*link.address) == master {
            return None;
        }

        // Each response from the former master restarts the wait.
        let unanswered = link.unanswered_requests();
        if unanswered < self.old_master_pending_responses {
            self.hold_period = None;
        }
        self.old_master_pending_responses = unanswered;

        if unanswered > 0
            && let Some(delay) = self.hold_within(max_hold_for_order(broker), now)
        {
            return Some(delay);
        }

        link.superseded_signal.cancel();
        self.close();
        None
    }

    /// Decides what to do with a request while this broker is the master. Normally the master
    /// serves the request itself. During a handover, a request that changes state is held for the
    /// next master instead.
    #[inline]
    fn decide_as_master(&mut self, broker: &BrokerState, policy: ForwardPolicy) -> ForwardDecision {
        let is_handing_over =
            !is_serving_master(broker) && !broker.clients.forwarding.has_no_successor();
        let changes_state = matches!(
            policy,
            ForwardPolicy::Always | ForwardPolicy::AlsoWithFixedRoles
        );

        if is_handing_over
            && changes_state
            && let Some(delay) = self.hold(broker)
        {
            return ForwardDecision::Hold(delay);
        }
        ForwardDecision::Local
    }

    /// Holds a request that cannot be served now. Returns the time until the next attempt to serve
    /// the request, or `None` if the client has waited long enough.
    pub(crate) fn hold(&mut self, broker: &BrokerState) -> Option<Duration> {
        self.hold_within(max_hold(broker), Instant::now())
    }

    /// Like [`Self::hold`], but for a oneway send request. The producer would not learn of a
    /// rejection, so the request may be held for as long as clients need to refresh their routes.
    pub(crate) fn hold_oneway_send(&mut self) -> Option<Duration> {
        self.hold_within(ROUTE_REFRESH, Instant::now())
    }

    /// Like [`Self::hold`], but for an offset commit or an unlock request. Such a request is held
    /// only during a leadership transfer, which [`prepare_transfer`] begins. At other times, this
    /// method returns `None`.
    pub(crate) fn commit_delay_during_transfer(
        &mut self,
        broker: &BrokerState,
    ) -> Option<Duration> {
        let term = broker.node.role.current().term;
        let is_transferring = broker
            .clients
            .forwarding
            .is_transferring(term, Instant::now());
        if is_transferring {
            self.hold(broker)
        } else {
            None
        }
    }

    /// Returns the time until the next attempt to serve a held request. Returns `None` once the
    /// client's requests have been held for `limit`.
    fn hold_within(&mut self, limit: Duration, now: Instant) -> Option<Duration> {
        let current = self.hold_period.filter(|(_, last)| now < *last + HOLD_GAP);
        let first = current.map_or(now, |(first, _)| first);
        self.hold_period = Some((first, now));
        let waited = now - first;
        (waited < limit).then(|| (waited / 4).clamp(MIN_HOLD_STEP, MAX_HOLD_STEP))
    }

    /// Renews the client's registration at the master, or closes the link to the master if the
    /// client no longer uses that link. Call this after each heartbeat of the client. While the
    /// link is congested, the renewal is left to the next heartbeat.
    pub(crate) fn renew(&mut self, broker: &BrokerState, client: &impl ForwardedRequestOrigin) {
        let is_unused = self
            .last_forwarded_at
            .is_some_and(|last| last.elapsed() > ROUTE_REFRESH);
        if is_unused {
            self.last_forwarded_at = None;
            self.close();
        }

        if let Some(link) = &self.master_link
            && let Some(connection) = link.open_connection()
            && !connection.is_congested()
            && let Some(heartbeat) = link_heartbeat(broker, client.id())
        {
            connection.oneway(link.with_target(heartbeat));
        }
    }

    /// Whether [`Self::unregister`] may be called now. If not, the request must wait until the
    /// master has answered earlier ones.
    pub(crate) fn has_room_to_unregister(&mut self) -> bool {
        self.unregistrations.retain(|task| !task.is_finished());
        self.unregistrations.len() < MAX_PENDING_UNREGISTRATIONS
    }

    /// Passes on UNREGISTER_CLIENT, if the link has registered the client at the master. The request
    /// is not charged to the memory budget, so it is passed on only if it is small, as every valid
    /// one is.
    pub(crate) fn unregister(
        &mut self,
        broker: &Arc<BrokerState>,
        principal: &Principal,
        request: &RemotingRequestView<'_>,
    ) {
        if let Some(link) = &self.master_link
            && request.frame_len <= memory::SMALL_BYTES
        {
            // Send the request as one that expects a response, by clearing its flags. The response
            // is ignored, but waiting for it keeps the link open until the master has served the
            // request.
            let mut command = request.to_command();
            command.flag = 0;
            let task = runtime::task::spawn(link.send(broker, principal, command));
            self.unregistrations.push(task);
        }
    }

    /// Gives up the link to the master. Forwarded polls end at once, and the link closes when all
    /// its other requests have been answered.
    pub(crate) fn close(&mut self) {
        if let Some(link) = self.master_link.take() {
            link.graceful_close_signal.cancel();
            self.old_master_pending_responses = 0;
        }
    }
}

impl Drop for ClientForwarder {
    fn drop(&mut self) {
        self.close();
    }
}

/// Counts a link to the master toward the share of the ordinary `user`. If `user` is `None`, only
/// the number of file descriptors limits the links.
fn take_link_permit(
    broker: &BrokerState,
    user: Option<&Arc<str>>,
) -> Result<SharePermit, RequestError> {
    let links = &broker.clients.forwarding.master_links;
    if user.is_none() {
        return Ok(links.empty_permit(None));
    }

    let configured = broker.node.settings.raw_config.max_connections;
    links.set_limit(connection_limit(configured));
    links.try_take(user, 1).ok_or_else(|| {
        unavailable("this broker is not the master, and this user has used up its share of the links to the master (maxConnections)")
    })
}

/// The longest time for which a request is held while it waits for a master. The default is 2 s,
/// because stock producers give up after 3 s.
fn max_hold(broker: &BrokerState) -> Duration {
    broker.node.settings.election_timeout.duration()
}

/// How long to hold a client's new requests while the former master still owes the client
/// responses. Each response restarts this time. When the time expires, the requests go to the new
/// master.
fn max_hold_for_order(broker: &BrokerState) -> Duration {
    max_hold(broker) / 2
}

/// How long this process may be paused before the requests waiting in its sockets count as stale.
/// After such a pause, the producers have given up on those requests and retried them elsewhere.
pub(crate) fn freeze_timeout(broker: &BrokerState) -> Duration {
    max_hold(broker) * 3 / 2
}

/// Whether this broker is a master that is not about to stop.
#[inline]
pub(crate) fn is_serving_master(broker: &BrokerState) -> bool {
    broker.node.is_master() && broker.node.phase() == BrokerLifecyclePhase::Running
}

/// Prepares a dledger leader to hand over its leadership. Writes the consumer offsets to the log,
/// and causes later offset commits to be held for the next leader. This function blocks.
pub(crate) fn prepare_transfer(broker: &BrokerState) {
    let role = broker.node.role.current();
    if role.role == ReplicaRole::Master {
        let deadline = Instant::now() + MAX_TRANSFER_TIME;
        broker
            .clients
            .forwarding
            .begin_transfer(role.term, deadline);
        broker.state_log.tick();
    }
}

/// Whether the group may have elected another master without this master knowing it. That is
/// possible if this broker is isolated, or if its process was frozen.
pub(crate) fn may_be_replaced(broker: &BrokerState) -> bool {
    broker.node.elects_master()
        && (broker.is_isolated() || broker.clients.forwarding.was_frozen(Instant::now()))
}

/// Refuses a request from a [`MasterLink`] if the request is meant for another broker group or
/// cluster. That happens when this broker has taken over the address of another group's master.
#[cold]
pub(crate) fn check_target(
    broker: &BrokerState,
    request: &RemotingRequestView<'_>,
) -> Result<(), RequestError> {
    let differs = |field, own_name: &str| {
        request
            .header
            .ext_get(field)
            .is_some_and(|target_name| target_name != own_name)
    };

    let cluster = &broker.node.settings.raw_config.broker_cluster_name;
    if differs(TARGET_GROUP, broker.node.name()) || differs(TARGET_CLUSTER, cluster) {
        return Err(unavailable(
            "another broker group has the master's address now",
        ));
    }
    Ok(())
}

/// Returns an error if this broker must not forward a request, because the broker is stopping or
/// was recently frozen. `now` is the time at which the broker read the request.
fn check_may_forward(broker: &BrokerState, now: Instant) -> Result<(), RequestError> {
    let forwarding = &broker.clients.forwarding;
    if forwarding.is_closed() {
        return Err(unavailable("this broker stops"));
    }
    if forwarding.was_frozen(now) {
        // Refuse the request, because it may have waited in the socket while this process was
        // frozen. The client may have retried it elsewhere long ago, and sent newer requests since.
        return Err(unavailable("this broker was not running for a while"));
    }
    Ok(())
}

/// Returns the master's address, unless this broker is the master itself.
fn master_address(role: &RoleState) -> Option<&str> {
    if role.role == ReplicaRole::Master {
        return None;
    }
    role.master.address.as_deref()
}

/// Returns the master's address if a request may be forwarded there. `sender_term` is the term that
/// the request carries if another broker has already forwarded it. To prevent loops, such a request
/// goes only to the master of a later term.
#[inline]
fn forwarding_target<'a>(
    broker: &BrokerState,
    role: &'a RoleState,
    sender_term: Option<u64>,
) -> Option<&'a str> {
    if sender_term.is_some_and(|term| term >= role.term) {
        return None;
    }
    master_address(role).filter(|address| *address != broker.node.address_for_brokers())
}

/// Whether this broker can forward requests on behalf of its clients. With access control, a master
/// trusts only a broker that signs its requests.
fn can_act_for_clients(broker: &BrokerState) -> bool {
    let settings = &broker.node.settings;
    settings.inner_client_credentials.is_some()
        || (broker.node.acl.is_none() && !settings.raw_config.authentication_enabled)
}

/// The error for a request that was rejected without having any effect.
fn unavailable(why: &str) -> RequestError {
    let remark = format!("service not available now: {why}");
    RequestError::new(response_code::SERVICE_NOT_AVAILABLE, remark)
}

fn outcome_unknown(why: impl std::fmt::Display) -> RequestError {
    RequestError::system_error(format!(
        "it is not known whether the master has served the request: {why}"
    ))
}

/// Builds the heartbeat that registers a client at the master, so that the master can send it
/// transaction checks and replies.
///
/// The heartbeat normally omits the client's consumer groups, because a consumer sends its own
/// heartbeats to all members of the broker group. But a consumer may have been given this broker's
/// address as the master's address too. Such a consumer connects to this broker twice, and its own
/// heartbeats never reach the master. In that case, the heartbeat includes the consumer's groups.
///
/// Returns `None` if there is nothing to register.
fn link_heartbeat(broker: &BrokerState, client_id: u64) -> Option<RemotingCommand> {
    let consumers = broker.clients.consumers.duplicate_memberships(client_id);
    let (info, groups) = match broker.clients.producers.of_connection(client_id) {
        Some(producers) => producers,
        None => (consumers.first()?.0.clone(), Vec::new()),
    };

    let producer = |group_name| ProducerData { group_name };
    let heartbeat = HeartbeatData {
        client_id: info.client_id.to_string(),
        producer_data_set: groups.into_iter().map(producer).collect(),
        consumer_data_set: consumers.into_iter().map(|(_, data)| data).collect(),
        ..HeartbeatData::default()
    };

    let request = RemotingCommand {
        language: info.language,
        version: info.version,
        flag: FLAG_FORWARDED,
        ..RemotingCommand::request(request_code::HEART_BEAT).json_body(&heartbeat)
    };
    let user = info.user.as_deref();
    Some(crate::authorization::identify_client_in(
        request, info.peer, user,
    ))
}

/// The connection to the master for one client.
pub(crate) struct MasterLink {
    master_term: u64,
    broker_name: String,
    cluster: Option<String>,
    address: String,
    /// The remoting client that owns the connection.
    client: RemotingClient,
    /// The connection to the master. The `OnceLock` is unset while the connection is being opened,
    /// and holds `None` if the attempt to connect has failed.
    connect_outcome: OnceLock<Option<Arc<Connection>>>,
    /// The number of requests that still await a response, not counting polls.
    in_flight_requests: AtomicUsize,
    /// The total size of the oneway requests that the master is not yet known to have read. The
    /// response to a `FORWARDING_BARRIER` confirms that the master has read them. While the size is
    /// not 0, a task runs [`Self::confirm_oneway_requests`].
    unread_oneway_bytes: AtomicUsize,
    graceful_close_signal: CancellationToken,
    /// A signal that fires when the client's newer requests no longer use this link. From then on,
    /// a request that is still pending on this link fails instead of being acknowledged, because
    /// the newer requests may have overtaken it.
    superseded_signal: CancellationToken,
    /// The permit that counts this link toward the limits on links. It is set only for a link that
    /// belongs to a single client.
    permit: OnceLock<LinkPermit>,
    /// The permit that counts this link's socket against the file descriptors available to clients.
    descriptor_permit: Option<ClientPermit>,
    /// Makes concurrent calls share one attempt to connect.
    connect_lock: tokio::sync::Mutex<()>,
}

impl MasterLink {
    fn new(
        broker: &BrokerState,
        memory: &MemoryBudget,
        group: &str,
        term: u64,
        address: String,
    ) -> Arc<Self> {
        let own_cluster = || broker.node.settings.raw_config.broker_cluster_name.clone();
        Arc::new(Self {
            broker_name: group.to_owned(),
            cluster: (group == broker.node.name()).then(own_cluster),
            master_term: term,
            address,
            client: broker.node.forwarding_client(memory),
            connect_outcome: OnceLock::new(),
            in_flight_requests: AtomicUsize::new(0),
            unread_oneway_bytes: AtomicUsize::new(0),
            graceful_close_signal: CancellationToken::new(),
            superseded_signal: CancellationToken::new(),
            permit: OnceLock::new(),
            descriptor_permit: ClientPermit::acquire_from_reserve(),
            connect_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Creates a link to the master for one client. The master can also send requests to the client
    /// over this link. The link connects in the background.
    fn open(
        broker: &BrokerState,
        client: &impl ForwardedRequestOrigin,
        user_permit: SharePermit,
        term: u64,
        address: String,
    ) -> Arc<Self> {
        let link = Self::new(broker, client.memory(), broker.node.name(), term, address);
        link.permit.get_or_init(|| LinkPermit {
            _pool_permit: None,
            _user_permit: Some(user_permit),
        });

        let handler = client.request_handler();
        link.client.set_handler(move |master, request| {
            handler(master, request);
            None
        });

        let opening = Arc::clone(&link);
        let heartbeat = link_heartbeat(broker, client.id());
        runtime::task::spawn(async move { opening.connect(heartbeat).await });
        link
    }

    /// Opens the connection and sends `first_request`, if any. Returns whether it has connected.
    async fn connect(&self, first_request: Option<RemotingCommand>) -> bool {
        let _connect_guard = self.connect_lock.lock().await;
        if let Some(outcome) = self.connect_outcome.get() {
            return outcome.is_some();
        }
        if self.descriptor_permit.is_none() {
            tracing::debug!(
                "cannot forward to the master: {}",
                ConnectionLimit::OpenFiles
            );
            return self.connect_outcome.get_or_init(|| None).is_some();
        }

        let connected = self.client.connection(&self.address).await;
        let connection = connected
            .inspect_err(|error| tracing::debug!(%error, "cannot forward to the master"))
            .ok();
        if let Some((connection, first_request)) = connection.as_ref().zip(first_request) {
            connection.oneway(self.with_target(first_request));
        }
        self.connect_outcome.get_or_init(|| connection).is_some()
    }

    /// Adds the names of the broker group and the cluster that the request is meant for.
    fn with_target(&self, request: RemotingCommand) -> RemotingCommand {
        let request = request.with_ext(TARGET_GROUP, &self.broker_name);
        match &self.cluster {
            Some(cluster) => request.with_ext(TARGET_CLUSTER, cluster),
            None => request,
        }
    }

    fn is_connecting(&self) -> bool {
        self.connect_outcome.get().is_none()
    }

    fn open_connection(&self) -> Option<&Arc<Connection>> {
        let connection = self.connect_outcome.get()?.as_ref();
        connection.filter(|connection| connection.is_open())
    }

    /// Whether the link is congested: the master must first read the requests already sent, before
    /// more may be sent.
    pub(crate) fn is_congested(&self) -> bool {
        self.open_connection()
            .is_some_and(|open| open.is_congested())
    }

    /// Counts the unanswered requests on this link, which the client's newer requests must not
    /// overtake. All unconfirmed oneway requests together count as one request.
    fn unanswered_requests(&self) -> usize {
        let has_unread_oneway = self.unread_oneway_bytes.load(Ordering::Acquire) > 0;
        self.in_flight_requests.load(Ordering::Acquire) + usize::from(has_unread_oneway)
    }

    /// Marks a request as forwarded, and adds its target and the master's term. The client's other
    /// flags are kept.
    fn marked_as_forwarded(&self, request: RemotingCommand) -> RemotingCommand {
        let mut request = self.with_target(request);
        request.flag |= FLAG_FORWARDED;
        request.with_ext(MASTER_TERM, self.master_term.to_string())
    }

    /// Sends a client's oneway request to the master. Returns false and sends nothing if the link
    /// has closed, or if the master has too many earlier oneway requests left to read.
    #[must_use]
    pub(crate) fn try_send_oneway(
        self: &Arc<Self>,
        broker: &Arc<BrokerState>,
        principal: &Principal,
        request: &RemotingRequestView<'_>,
    ) -> bool {
        if self.unread_oneway_bytes.load(Ordering::Acquire) >= MAX_UNREAD_ONEWAY_BYTES {
            return false;
        }
        let Some(connection) = self.open_connection() else {
            return false;
        };

        let command = self.marked_as_forwarded(principal.identify_in(request.to_command()));
        if !connection.oneway(command) {
            return false;
        }

        // The first unconfirmed request starts the task that sends barriers. That task also covers
        // the requests that are added while it runs.
        let earlier_bytes = self
            .unread_oneway_bytes
            .fetch_add(request.frame_len, Ordering::AcqRel);
        if earlier_bytes == 0 {
            let link = Arc::clone(self);
            runtime::task::spawn(link.confirm_oneway_requests(Arc::clone(broker)));
        }
        true
    }

    /// Sends barriers until the master has read all oneway requests. Until then the link stays
    /// open, even if its client has left.
    async fn confirm_oneway_requests(self: Arc<Self>, broker: Arc<BrokerState>) {
        let _forwarding_guard = broker.clients.forwarding.begin(Instant::now());
        let mut unread_bytes = self.unread_oneway_bytes.load(Ordering::Acquire);
        while unread_bytes > 0 {
            if let Some(connection) = self.open_connection() {
                let barrier = RemotingCommand::request(request_code::FORWARDING_BARRIER);
                let barrier = self.marked_as_forwarded(barrier);
                if let Err(error) = connection.invoke(barrier, MAX_FORWARDING_STALL).await {
                    tracing::debug!(%error, "forwarded oneway requests may be lost");
                }
            }

            // The first `unread_bytes` bytes are now either confirmed by the barrier or lost. Any
            // bytes that were added in the meantime need another barrier.
            let previous_bytes = self
                .unread_oneway_bytes
                .fetch_sub(unread_bytes, Ordering::AcqRel);
            unread_bytes = previous_bytes - unread_bytes;
        }
    }

    /// Forwards a client's request to the master, which authorizes it as a request of `principal`.
    /// The request must not be oneway. It is sent before this function returns, so that successive
    /// calls keep their order.
    ///
    /// The future fails if no response arrives, in which case the request may still have taken
    /// effect. A *poll* (a pull or a pop) also fails as soon as the broker group has another
    /// master, or this broker stops.
    pub(crate) fn send(
        self: &Arc<Self>,
        broker: &Arc<BrokerState>,
        principal: &Principal,
        request: RemotingCommand,
    ) -> impl Future<Output = Result<RemotingCommand, RequestError>> + Send + use<> {
        let is_poll = is_poll(request.code);
        debug_assert!(!request.is_oneway());
        let request = self.marked_as_forwarded(principal.identify_in(request));

        let link = Arc::clone(self);
        let broker = Arc::clone(broker);
        let mut response =
            Box::pin(async move { link.invoke_on_master(&broker, request, is_poll).await });

        // Run the future up to its first wait, which sends the request now.
        let early_outcome = response.as_mut().now_or_never();
        async move {
            match early_outcome {
                Some(outcome) => outcome,
                None => response.await,
            }
        }
    }

    /// Forwards a client's `request` to the master, and waits for the response. `self` is a *link*:
    /// the connection to the master that this broker keeps for that one client. When the master
    /// changes, the client gets a new link.
    ///
    /// `is_poll` says whether the request is a long poll for messages.
    async fn invoke_on_master(
        &self,
        broker: &BrokerState,
        request: RemotingCommand,
        is_poll: bool,
    ) -> Result<RemotingCommand, RequestError> {
        let _forwarding_guard = broker.clients.forwarding.begin(Instant::now());
        let Some(connection) = self.open_connection() else {
            return Err(unavailable("the connection to the master is closed"));
        };

        // Refuse the request if the link's unsent output already uses too much memory. This check
        // is needed because the broker reads small requests even if their memory pool is full. A
        // forwarded request stays in the link's output until the master reads it, even after its
        // caller has given up.
        if connection.is_output_overdrawn() {
            return Err(busy());
        }

        let response = if is_poll {
            // A poll may wait a long time for messages, so it must not delay the switch to a new
            // link. Cancel the poll when the master changes or this link closes.
            tokio::select! {
                biased;
                response = connection.invoke(request, POLL_TIMEOUT) => response,
                () = self.wait_until_outdated(broker) => return Err(unavailable("the master changes")),
            }
        } else {
            // Count any other request as in flight. To keep the client's requests in order, the
            // switch to a new link waits for the requests in flight, but only for a limited time.
            // After that time `superseded_signal` fires. This request then fails, because newer
            // requests may overtake it.
            let _in_flight_guard = InFlightRequestGuard::count(&self.in_flight_requests);
            tokio::select! {
                biased;
                () = self.superseded_signal.cancelled() => return Err(outcome_unknown("it was replaced")),
                response = connection.invoke(request, RESPONSE_TIMEOUT) => response,
            }
        };
        response.map_err(outcome_unknown)
    }

    /// Waits until this link is closed, this broker stops forwarding, or the master changes.
    async fn wait_until_outdated(&self, broker: &BrokerState) {
        let mut roles = broker.node.role.subscribe();
        // A link to another broker group has term 0, and does not depend on this group's master.
        let has_other_master = |role: &Arc<RoleState>| {
            self.master_term != 0 && master_address(role) != Some(&self.address)
        };
        tokio::select! {
            () = self.graceful_close_signal.cancelled() => {}
            () = broker.clients.forwarding.closed() => {}
            () = roles.wait_for(has_other_master).map(drop) => {}
        }
    }
}

/// A guard that counts a request as in flight until the guard is dropped.
struct InFlightRequestGuard<'a>(&'a AtomicUsize);

impl<'a> InFlightRequestGuard<'a> {
    fn count(total: &'a AtomicUsize) -> Self {
        total.fetch_add(1, Ordering::AcqRel);
        Self(total)
    }
}

impl Drop for InFlightRequestGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Whether requests with this code wait for messages.
pub(crate) fn is_poll(code: i32) -> bool {
    matches!(
        code,
        request_code::PULL_MESSAGE
            | request_code::LITE_PULL_MESSAGE
            | request_code::POP_MESSAGE
            | request_code::POP_LITE_MESSAGE
            | request_code::NOTIFICATION
    )
}

/// Drains a group member that is stopping. The member keeps forwarding until clients have found the
/// master themselves, and then waits for the outstanding responses. Without this, a request could
/// be lost when its connection closes, and the client might wait 30 s for the response.
///
/// Nothing new is forwarded after `deadline`.
pub(crate) async fn finish_forwarding(broker: &BrokerState, deadline: Instant) {
    if !broker.node.elects_master() {
        return;
    }

    // Keep forwarding as long as clients are connected and still send requests.
    let forwarding = &broker.clients.forwarding;
    let idle_period = broker.node.settings.shutdown_drain;
    let forward_until = deadline
        .min(Instant::now() + (idle_period * MAX_FORWARDING_DRAIN_PERIODS).min(ROUTE_REFRESH));
    while Instant::now() < forward_until
        && broker.node.open_connections() > 0
        && !forwarding.is_idle(idle_period, Instant::now())
    {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }

    // Stop forwarding, which also ends the forwarded polls, and wait for the outstanding responses.
    let mut has_all_responses = forwarding.unanswered() == 0;
    forwarding.close();
    let respond_until = Instant::now() + max_hold(broker);
    while !has_all_responses && Instant::now() < respond_until {
        // Sleep before each check, so that the connections stay open a little longer than the last
        // response. A consumer whose poll has ended pulls again at once, and the delay lets it
        // receive the rejection of that new pull before its connection closes.
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        has_all_responses = forwarding.unanswered() == 0;
    }
}

/// Returns a copy of `request` that can be forwarded to another broker group.
pub(crate) fn forwarded_request(request: &RemotingCommand) -> RemotingCommand {
    let copy = RemotingCommand {
        language: request.language,
        version: request.version,
        ext_fields: request.ext_fields.clone(),
        body: request.body.clone(),
        ..RemotingCommand::request(request.code)
    };
    copy.with_ext(FORWARDED, "true")
}

/// Looks up the address of the master of the broker group `name` in the route of `topic`.
pub(crate) async fn master_of(broker: &BrokerState, topic: &str, name: &str) -> Option<String> {
    master_in(&*broker.routes.topic_route(topic).await?, name)
}

fn master_in(route: &TopicRouteData, name: &str) -> Option<String> {
    let group = route
        .broker_datas
        .iter()
        .find(|data| data.broker_name == name)?;
    group.broker_addrs.get(&0).cloned()
}

/// Forwards a client's request to another broker group. That group authorizes the request again,
/// for the same principal.
///
/// # Errors
///
/// If no response arrives. A response with an error code is `Ok`.
pub(crate) async fn forward(
    broker: &BrokerState,
    address: &str,
    principal: &Principal,
    request: &RemotingCommand,
) -> Result<RemotingCommand, remoting::InvokeError> {
    let forwarded = principal.identify_in(forwarded_request(request));
    broker
        .other_masters_client_for(principal.memory(broker))
        .invoke(address, forwarded, FORWARD_TIMEOUT)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_follow_each_other_share_one_wait() {
        let mut forwarder = ClientForwarder::default();
        let start = Instant::now();
        let limit = Duration::from_secs(2);
        let mut hold = |ms| forwarder.hold_within(limit, start + Duration::from_millis(ms));
        assert_eq!(hold(0), Some(MIN_HOLD_STEP));
        for ms in (400..2_000).step_by(400) {
            assert_eq!(hold(ms), Some(MAX_HOLD_STEP));
        }
        assert_eq!([hold(2_000), hold(2_400)], [None, None]);
        assert_eq!(hold(3_000), Some(MIN_HOLD_STEP));
    }
}

//! Responses that list all topics or a whole KV namespace. Such a response may be large, so it is
//! built on a blocking thread. The request's connection pauses meanwhile, which limits each
//! connection to one listing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use memory::MemoryPool;
use protocol::{RemotingCommand, response_code};
use remoting::Connection;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::route_info::TopicSelection;
use crate::state::NamesrvState;

/// The maximum number of topics that are examined each time the route table is locked.
const TOPICS_PER_SLICE: usize = 1_024;
/// The interval at which a connection checks whether a slow listing is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The listing for which a connection's current request waits, if any.
#[derive(Default)]
pub(crate) struct PendingListing(Option<oneshot::Receiver<RemotingCommand>>);

impl PendingListing {
    /// Whether the current request has been deferred by [`Self::start`].
    pub(crate) fn is_pending(&self) -> bool {
        self.0.is_some()
    }

    /// Starts `build`, and defers the current request. When the request is served again, the caller
    /// must get its response from [`Self::poll`].
    pub(crate) fn start(
        &mut self,
        state: &Arc<NamesrvState>,
        connection: &Connection,
        build: impl Fn(&NamesrvState) -> RemotingCommand + Send + Sync + 'static,
    ) {
        let (response_sender, response) = oneshot::channel();
        let (end_sender, end_signal) = oneshot::channel();
        self.0 = Some(response);
        connection.defer_request_until(end_signal, POLL_INTERVAL);

        let state = Arc::clone(state);
        let pool = connection.memory().responses.clone();
        runtime::task::spawn(async move {
            let is_wanted = || !response_sender.is_closed();
            if let Some(response) = build_within_budget(state, &pool, build, is_wanted).await {
                let _ = response_sender.send(response);
            }
            drop(end_sender);
        });
    }

    /// Returns the response if it is complete. Otherwise defers the request again.
    pub(crate) fn poll(&mut self, connection: &Connection) -> Option<RemotingCommand> {
        let mut receiver = self.0.take()?;
        match receiver.try_recv() {
            Ok(response) => Some(response),
            Err(TryRecvError::Closed) => Some(RemotingCommand::error(
                response_code::SYSTEM_ERROR,
                "the request has failed",
            )),
            Err(TryRecvError::Empty) => {
                self.0 = Some(receiver);
                connection.defer_request(POLL_INTERVAL);
                None
            }
        }
    }
}

/// Builds a listing, and charges its memory to `pool` unless the listing is small. Returns `None`
/// if `build` panics, or if `is_wanted` returns false just before the listing is built.
///
/// Listings are built one at a time, so at most one listing takes memory that has not been charged
/// yet. If `pool` has no room, the listing is dropped and built again later, so that other listings
/// need not wait.
async fn build_within_budget(
    state: Arc<NamesrvState>,
    pool: &MemoryPool,
    build: impl Fn(&NamesrvState) -> RemotingCommand + Send + Sync + 'static,
    is_wanted: impl Fn() -> bool,
) -> Option<RemotingCommand> {
    let build = Arc::new(build);
    let mut reservation = pool.charge(0);
    loop {
        let listing_guard = state.listing_lock.lock().await;
        if !is_wanted() {
            return None;
        }

        let thread_state = Arc::clone(&state);
        let thread_build = Arc::clone(&build);
        let building = runtime::task::spawn_blocking(move || thread_build(&thread_state));
        let mut response = building.await.ok()?;
        let bytes = response.body.len();
        if bytes <= memory::SMALL_BYTES {
            return Some(response);
        }

        // If an earlier attempt has already waited for memory, do not wait again. Serve the listing
        // even if it is now larger than the memory that was reserved.
        let has_waited = reservation.bytes() > 0;
        if has_waited || reservation.try_grow_to(bytes) {
            reservation.resize(bytes);
            response.body = reservation.attach(response.body);
            return Some(response);
        }

        // The pool has no room. Free this listing and let other listings proceed, then wait for
        // the memory and build the listing again.
        drop(response);
        drop(listing_guard);
        reservation = pool.reserve(bytes).await;
    }
}

/// Returns the names of the selected topics. The route table is locked for only
/// [`TOPICS_PER_SLICE`] topics at a time, so that brokers can register in between.
pub(crate) fn topic_names(state: &NamesrvState, selection: &TopicSelection) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut after = None;
    loop {
        let routes = state.routes.read();
        after = routes.select_topics(selection, after.as_deref(), TOPICS_PER_SLICE, &mut names);
        if after.is_none() {
            return names;
        }
    }
}

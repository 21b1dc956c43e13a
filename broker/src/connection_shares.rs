//! Shares the broker's connections among its users.
//!
//! A connection is accepted before its user is known, so a user's share cannot prevent the
//! connection. Instead, a connection that fits into the share is *protected* from being closed. An
//! unprotected connection is served like any other, until the broker closes it to make room for a
//! new one.
//!
//! *Ordinary users* are all users except brokers and administrators. Together, they can protect
//! only a part of the connections. The remaining connections are free or can be closed, so brokers
//! and administrators can always connect. The connections of brokers and administrators are always
//! protected. The shares cover all ports and both protocols together, because all ports use the
//! same file descriptors.
//!
//! The memory limit also caps each user's share. The number of unprotected connections has a limit
//! of its own, so the memory that one user's connections can take is bounded.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::shared_limit::{SharePermit, SharedLimit};
use remoting::Connection;

use crate::authorization::Principal;

/// Sets the fraction of the connections that stays available to new clients. With 8, that is one
/// eighth, so ordinary users together can protect at most seven eighths from being closed.
const UNPROTECTED_PART_DIVISOR: usize = 8;

/// How many connections clients can have now, given the setting `maxConnections`. The result
/// changes as the log grows, because fewer file descriptors are then left for clients.
pub(crate) fn connection_limit(max_connections: i32) -> usize {
    let configured = usize::try_from(max_connections).unwrap_or(1);
    configured.min(runtime::descriptors::client_limit())
}

/// The protected connections of ordinary users.
pub(crate) struct ConnectionShares {
    max_connections: i32,
    /// How many connections of one user fit into the memory limit.
    user_cap: usize,
    protected: SharedLimit,
}

/// Whether a remoting connection counts towards the share of an ordinary user.
#[derive(Default)]
pub(crate) enum ConnectionClaim {
    /// No ordinary user has sent a request on the connection.
    #[default]
    Unclaimed,
    /// The connection has been used, but could not be protected. Either the user's share is used
    /// up, the request had no user, or the connection occupies a slot that is reserved for servers.
    OverShare,
    /// The connection is protected, and counts towards the share of the ordinary user who has
    /// protected it.
    Held { _permit: SharePermit },
}

impl ConnectionShares {
    pub(crate) fn new(broker: &BrokerState) -> Self {
        Self {
            max_connections: broker.node.settings.raw_config.max_connections,
            user_cap: broker.user_caps.connections,
            protected: SharedLimit::new(0),
        }
    }

    /// Takes one connection from the share of an ordinary user. Returns `None` if the share is used
    /// up, or if a whitelist has admitted the request without a user.
    pub(crate) fn try_take(&self, principal: &Principal) -> Option<SharePermit> {
        if self.protected.held_by(principal.user_name()) >= self.user_cap {
            return None;
        }
        self.try_take_without_cap(principal.user_name()?)
    }

    /// Takes one connection from the share of `user` for a *link*, which is a connection to another
    /// broker group. Returns `None` if there is no room.
    ///
    /// Links are optional. So a link is refused once the user holds half of the connections that
    /// the memory limit allows, and the other half is kept for the user's clients.
    pub(crate) fn try_take_for_link(&self, user: &Arc<str>) -> Option<SharePermit> {
        if self.user_cap == usize::MAX {
            return Some(self.protected.empty_permit(Some(user)));
        }
        if self.protected.held_by(Some(user)) >= self.user_cap / 2 {
            return None;
        }
        self.try_take_without_cap(user)
    }

    /// Takes one connection from the share of `user`, ignoring the cap that the memory limit sets.
    /// Returns `None` if the share is used up.
    fn try_take_without_cap(&self, user: &Arc<str>) -> Option<SharePermit> {
        let connections = connection_limit(self.max_connections);
        let unprotected = connections.div_ceil(UNPROTECTED_PART_DIVISOR);
        self.protected.set_limit(connections - unprotected);
        self.protected.try_take(Some(user), 1)
    }

    /// Protects a remoting connection on which `principal` has sent a request, if the principal is
    /// an administrator or has room in its share. If another broker uses the connection to forward
    /// a client's requests, the connection counts towards the share of that client's user.
    ///
    /// Returns false if the connection must be closed. That is the case if the connection does not
    /// fit into its user's share, but is already protected for another reason, such as a broker's
    /// certificate. Such a connection would otherwise bypass the share.
    #[inline]
    #[must_use]
    pub(crate) fn protect(
        &self,
        connection: &Connection,
        principal: &Principal,
        claim: &mut ConnectionClaim,
    ) -> bool {
        if matches!(claim, ConnectionClaim::Held { .. }) {
            return true;
        }

        // A broker that forwards a client's requests also sends its own requests over the same
        // connection. The broker's own requests must not protect the connection if the client is
        // over its share.
        if principal.is_administrator() {
            if matches!(claim, ConnectionClaim::Unclaimed) {
                connection.set_identified();
            }
            return true;
        }

        // Try to fit the connection into the user's share. A slot that is reserved for servers
        // never counts towards a share.
        let permit = if connection.uses_reserved_slot() {
            None
        } else if connection.is_identified() {
            // The connection is already protected, so the peer is another broker that forwards this
            // user's requests. That broker limits each user's links itself, so the cap from the
            // memory limit is not applied again here.
            let user = principal.user_name();
            user.and_then(|user| self.try_take_without_cap(user))
        } else {
            self.try_take(principal)
        };
        if let Some(permit) = permit {
            *claim = ConnectionClaim::Held { _permit: permit };
            connection.set_identified();
            return true;
        }

        // The connection does not fit into a share. An unprotected (not *identified*) connection
        // may stay open, because the broker can close it later to make room. A protected connection
        // would bypass the share, so it may stay open only if its request had no user.
        *claim = ConnectionClaim::OverShare;
        principal.user().is_none() || !connection.is_identified()
    }
}

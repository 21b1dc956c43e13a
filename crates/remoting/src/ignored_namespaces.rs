//! Warns when a client sends a namespace although the server runs without `enableNamespaceV2`.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use protocol::namespace::MAX_NAMESPACE_BYTES;
use runtime::sync::Mutex;

/// The maximum number of namespaces that a server warns about.
pub const MAX_NAMESPACES: usize = 1_000;

/// The namespaces that a server has already warned about.
#[derive(Debug, Default)]
pub struct IgnoredNamespaceLog {
    logged: Mutex<BTreeSet<Box<str>>>,
}

impl IgnoredNamespaceLog {
    /// Logs a warning if `client` is the first to use `namespace`. Logs nothing once the server has
    /// warned about [`MAX_NAMESPACES`] namespaces. Returns whether a warning was logged.
    pub fn record(&self, namespace: &str, client: SocketAddr) -> bool {
        // The client chooses the name, so truncate it to bound the size of the set and of the log
        // line.
        let first_excess_char = namespace.char_indices().nth(MAX_NAMESPACE_BYTES);
        let namespace = first_excess_char.map_or(namespace, |(index, _)| &namespace[..index]);

        let mut logged = self.logged.lock();
        if logged.len() >= MAX_NAMESPACES || logged.contains(namespace) {
            return false;
        }
        logged.insert(namespace.into());
        drop(logged);

        tracing::warn!(
            "the namespace {namespace:?} of the client {client} is ignored, so it shares topics and groups with all other clients: set enableNamespaceV2=true on name servers and brokers to separate them"
        );
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_namespace_gets_one_warning_up_to_a_limit() {
        let log = IgnoredNamespaceLog::default();
        let warns = |name: &str| log.record(name, ([127, 0, 0, 1], 1).into());
        assert_eq!(["a", "b", "a"].map(warns), [true, true, false]);
        let long = "\u{e9}".repeat(MAX_NAMESPACE_BYTES);
        assert!(warns(&format!("{long}1")) && !warns(&format!("{long}2")));
        let further = (0..MAX_NAMESPACES).filter(|n| warns(&n.to_string()));
        assert_eq!(further.count(), MAX_NAMESPACES - 3);
    }
}

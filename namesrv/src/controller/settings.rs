//! The controller's validated configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;

use broker_raft::entry::{MAX_ADDRESS, MAX_MEMBERS};
use config::key::{MAX_ELECTION_TIMEOUT_MS, MIN_ELECTION_TIMEOUT_MS, RedactedString};
use config::namesrv::NamesrvConfig;
use protocol::controller::ElectionTimeout;
use remoting::Credentials;

/// A configuration key of the controller has an invalid value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct ControllerConfigError {
    key: &'static str,
    reason: String,
}

/// An entry of `controllerDLegerPeers`.
#[derive(Clone, Debug)]
pub(super) struct ControllerPeer {
    pub(super) name: String,
    /// `host:port`.
    pub(super) address: String,
}

impl std::fmt::Display for ControllerPeer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.name, self.address)
    }
}

#[derive(Debug)]
pub(crate) struct ControllerSettings {
    /// `controllerDLegerGroup`.
    pub(super) dledger_group: String,
    /// The name servers that form the controller, by Raft id. Ids are assigned from 1, in the order
    /// of the peers' names.
    pub(super) peers: BTreeMap<u64, ControllerPeer>,
    /// The Raft id of this name server.
    pub(super) raft_id: u64,
    pub(crate) port: u16,
    pub(super) election_timeout: ElectionTimeout,
    /// The directory for the Raft files. It is a subdirectory named after this name server's id,
    /// because Apache's examples run three name servers with the same `controllerStorePath`.
    pub(super) directory: PathBuf,
    /// The accounts that may send heartbeats and change requests to the controller. If the list is
    /// empty, anyone may send them. The first account signs this name server's Raft messages.
    pub(super) authorized_accounts: Vec<Credentials>,
}

impl ControllerSettings {
    /// Reads and validates the controller's settings from the name server's configuration. Returns
    /// `None` if `enableControllerInNamesrv` is off.
    pub(crate) fn read(config: &NamesrvConfig) -> Result<Option<Self>, ControllerConfigError> {
        if !config.enable_controller_in_namesrv {
            return Ok(None);
        }

        let peers_by_name = parse_peers(&config.controller_d_leger_peers)?;
        let self_id = &config.controller_d_leger_self_id;

        // The peers get Raft ids from 1, in the order of their names. This name server is the peer
        // named `self_id`.
        let own_id_and_port = (1..).zip(&peers_by_name).find_map(|(raft_id, peer)| {
            let (name, (_address, port)) = peer;
            (name == self_id).then_some((raft_id, *port))
        });
        let Some((raft_id, port)) = own_id_and_port else {
            return Err(ControllerConfigError {
                key: "controllerDLegerSelfId",
                reason: format!("expected an id of controllerDLegerPeers, found `{self_id}`"),
            });
        };

        let election_timeout = read_election_timeout(config)?;
        let authorized_accounts = read_accounts(config)?;

        // By default, the controller's directory is next to the name server's key-value file
        // (`kvConfigPath`).
        let store_path = match config.controller_store_path.as_str() {
            "" => config.kv_config_path.with_file_name("controller"),
            path => PathBuf::from(path),
        };

        let peers = peers_by_name
            .into_iter()
            .map(|(name, (address, _))| ControllerPeer { name, address });
        Ok(Some(Self {
            dledger_group: config.controller_d_leger_group.clone(),
            peers: (1..).zip(peers).collect(),
            raft_id,
            port,
            election_timeout,
            directory: store_path.join(self_id),
            authorized_accounts,
        }))
    }

    /// Records the port that was actually bound. It differs from the configured port if that is 0,
    /// because the operating system then chooses the port.
    pub(crate) fn set_port(&mut self, port: u16) {
        self.port = port;
        if let Some(this_peer) = self.peers.get_mut(&self.raft_id)
            && let Some(host) = this_peer.address.strip_suffix(":0")
        {
            this_peer.address = format!("{host}:{port}");
        }
    }

    /// The controller's identity: `controllerDLegerGroup` and the names of all peers, as in
    /// `group(n0,n1,n2)`. All name servers and their Raft directories must have the same identity.
    /// If the name servers had different lists of peers, they could form two separate majorities.
    pub(super) fn identity(&self) -> String {
        let names: Vec<_> = self.peers.values().map(|peer| peer.name.as_str()).collect();
        format!("{}({})", self.dledger_group, names.join(","))
    }
}

/// Reads `electionTimeoutMs` and checks its range.
fn read_election_timeout(config: &NamesrvConfig) -> Result<ElectionTimeout, ControllerConfigError> {
    let range = MIN_ELECTION_TIMEOUT_MS..=MAX_ELECTION_TIMEOUT_MS;
    match u32::try_from(config.election_timeout_ms) {
        Ok(millis) if range.contains(&i64::from(millis)) => {
            Ok(ElectionTimeout::from_millis(millis))
        }
        _ => Err(ControllerConfigError {
            key: "electionTimeoutMs",
            reason: format!("expected {} to {}", range.start(), range.end()),
        }),
    }
}

/// Reads the authorized accounts: `innerClientAuthenticationCredentials` and, only if that is set,
/// `otherInnerClientAuthenticationCredentials`.
fn read_accounts(config: &NamesrvConfig) -> Result<Vec<Credentials>, ControllerConfigError> {
    let first = parse_account(
        "innerClientAuthenticationCredentials",
        &config.inner_client_authentication_credentials,
    )?;
    let second = parse_account(
        "otherInnerClientAuthenticationCredentials",
        &config.other_inner_client_authentication_credentials,
    )?;
    if first.is_none() {
        return Ok(Vec::new());
    }

    // Accept each account in two forms. Our programs sign with a derived account (see
    // `for_controller`), whereas Apache's tools sign with the configured account itself.
    let accounts = first
        .into_iter()
        .chain(second)
        .flat_map(|account| [account.for_controller(), account]);
    Ok(accounts.collect())
}

/// Parses `controllerDLegerPeers` into the address and port of each peer, by name.
fn parse_peers(list: &str) -> Result<BTreeMap<String, (String, u16)>, ControllerConfigError> {
    let invalid = |reason| ControllerConfigError {
        key: "controllerDLegerPeers",
        reason,
    };

    let mut peers = BTreeMap::new();
    for entry in list.split(';').map(str::trim).filter(|e| !e.is_empty()) {
        let (name, address, port) =
            parse_peer(entry).ok_or_else(|| invalid(format!("`{entry}` is not nK-host:port")))?;
        let duplicate = peers.insert(name.to_owned(), (address.to_owned(), port));
        if duplicate.is_some() {
            return Err(invalid(format!("the id {name} occurs twice")));
        }
    }

    if !(1..=MAX_MEMBERS).contains(&peers.len()) {
        return Err(invalid(format!(
            "expected 1 to {MAX_MEMBERS} name servers, as in `n0-host:port;n1-host:port;n2-host:port`"
        )));
    }
    Ok(peers)
}

/// Splits `n0-host:port` into the name, the address (`host:port`) and the port.
fn parse_peer(entry: &str) -> Option<(&str, &str, u16)> {
    let (name, address) = entry.split_once('-')?;
    let (host, port_text) = address.rsplit_once(':')?;
    let port = port_text.parse().ok()?;

    let is_valid_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric());
    let is_valid_address = !host.is_empty() && address.len() <= MAX_ADDRESS;
    (is_valid_name && is_valid_address).then_some((name, address, port))
}

fn parse_account(
    key: &'static str,
    text: &RedactedString,
) -> Result<Option<Credentials>, ControllerConfigError> {
    if text.0.is_empty() {
        return Ok(None);
    }
    match serde_json::from_str::<Credentials>(&text.0) {
        Ok(user) if !user.access_key.is_empty() && !user.secret_key.is_empty() => Ok(Some(user)),
        // Drop the parser's error, because it would quote the secret.
        _ => Err(ControllerConfigError {
            key,
            reason: r#"expected {"accessKey":"…","secretKey":"…"}"#.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(peers: &str, account: &str) -> Result<ControllerSettings, String> {
        let config = NamesrvConfig {
            enable_controller_in_namesrv: true,
            controller_d_leger_group: "g".to_owned(),
            controller_d_leger_peers: peers.to_owned(),
            controller_d_leger_self_id: "n1".to_owned(),
            inner_client_authentication_credentials: RedactedString(account.to_owned()),
            ..NamesrvConfig::default()
        };
        let read = ControllerSettings::read(&config);
        read.map(Option::unwrap).map_err(|error| error.to_string())
    }

    #[test]
    fn ids_do_not_depend_on_the_order_of_the_list() {
        let settings = read("n2-c:3; n0-a-0.x:1;n1-[::1]:2;", "").unwrap();
        assert_eq!((settings.raft_id, settings.port), (2, 2));
        assert_eq!(settings.peers[&1].address, "a-0.x:1");
        assert_eq!(settings.identity(), "g(n0,n1,n2)");
    }

    #[test]
    fn a_config_error_names_its_key_but_no_secret() {
        for (peers, account, expected) in [
            ("", "", "controllerDLegerPeers: expected 1 to 16"),
            ("n1-host", "", "controllerDLegerPeers: `n1-host` is not"),
            ("n1-a:1;n1-b:1", "", "controllerDLegerPeers: the id n1"),
            ("n0-a:1", "", "controllerDLegerSelfId: expected an id"),
            (
                "n1-a:1",
                "\"hidden\"",
                "innerClientAuthenticationCredentials",
            ),
        ] {
            let error = read(peers, account).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
            assert!(!error.contains("hidden"), "{error}");
        }
    }
}

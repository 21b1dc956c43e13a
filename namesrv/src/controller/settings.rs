//! The controller's keys, checked.

use std::collections::BTreeMap;
use std::path::PathBuf;

use broker_raft::entry::{MAX_ADDRESS, MAX_MEMBERS};
use config::key::{MAX_ELECTION_TIMEOUT_MS, MIN_ELECTION_TIMEOUT_MS, RedactedString};
use config::namesrv::NamesrvConfig;
use protocol::controller::ElectionTimeout;
use remoting::Credentials;

/// A key of the controller that cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct InvalidControllerConfigKey {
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
    /// By Raft id. The ids count from 1 in the order of the names.
    pub(super) peers: BTreeMap<u64, ControllerPeer>,
    /// The Raft id of this name server.
    pub(super) raft_id: u64,
    pub(crate) port: u16,
    pub(super) election_timeout: ElectionTimeout,
    /// Each id has its own, because Apache's examples run three name servers with one path.
    pub(super) directory: PathBuf,
    /// Who may send heartbeats and changes; empty: everybody. The first one signs Raft messages.
    pub(super) authorized_accounts: Vec<Credentials>,
}

impl ControllerSettings {
    /// `None` without `enableControllerInNamesrv`.
    pub(crate) fn read(config: &NamesrvConfig) -> Result<Option<Self>, InvalidControllerConfigKey> {
        if !config.enable_controller_in_namesrv {
            return Ok(None);
        }
        let by_name = parse_peers(&config.controller_d_leger_peers)?;
        let own = &config.controller_d_leger_self_id;
        let found = (1..).zip(&by_name).find(|(_, (name, _))| *name == own);
        let Some((raft_id, (_, &(_, port)))) = found else {
            return Err(InvalidControllerConfigKey {
                key: "controllerDLegerSelfId",
                reason: format!("expected an id of controllerDLegerPeers, found `{own}`"),
            });
        };
        let range = MIN_ELECTION_TIMEOUT_MS..=MAX_ELECTION_TIMEOUT_MS;
        let election_timeout = u32::try_from(config.election_timeout_ms).ok();
        let Some(election_timeout) = election_timeout.filter(|ms| range.contains(&i64::from(*ms)))
        else {
            return Err(InvalidControllerConfigKey {
                key: "electionTimeoutMs",
                reason: format!("expected {} to {}", range.start(), range.end()),
            });
        };
        let store = match config.controller_store_path.as_str() {
            "" => config.kv_config_path.with_file_name("controller"),
            path => PathBuf::from(path),
        };
        let first = parse_account(
            "innerClientAuthenticationCredentials",
            &config.inner_client_authentication_credentials,
        )?;
        let other = parse_account(
            "otherInnerClientAuthenticationCredentials",
            &config.other_inner_client_authentication_credentials,
        )?;
        let other = other.filter(|_| first.is_some());
        // Apache's tools sign with the account as it was given.
        let accounts = first
            .into_iter()
            .chain(other)
            .flat_map(|given| [given.for_controller(), given]);
        let peers = by_name
            .into_iter()
            .map(|(name, (address, _))| ControllerPeer { name, address });
        Ok(Some(Self {
            dledger_group: config.controller_d_leger_group.clone(),
            peers: (1..).zip(peers).collect(),
            raft_id,
            port,
            election_timeout: ElectionTimeout::from_millis(election_timeout),
            directory: store.join(own),
            authorized_accounts: accounts.collect(),
        }))
    }

    /// Notes the port that was bound, which the system has chosen if the configured one is 0.
    pub(crate) fn set_port(&mut self, port: u16) {
        self.port = port;
        if let Some(own) = self.peers.get_mut(&self.raft_id)
            && let Some(host) = own.address.strip_suffix(":0")
        {
            own.address = format!("{host}:{port}");
        }
    }

    /// What all name servers of the controller, and their volumes, must agree on. With different
    /// lists of ids, two majorities could exist.
    pub(super) fn identity(&self) -> String {
        let names: Vec<_> = self.peers.values().map(|peer| peer.name.as_str()).collect();
        format!("{}({})", self.dledger_group, names.join(","))
    }
}

/// Address and port by name.
fn parse_peers(list: &str) -> Result<BTreeMap<String, (String, u16)>, InvalidControllerConfigKey> {
    let invalid = |reason| InvalidControllerConfigKey {
        key: "controllerDLegerPeers",
        reason,
    };
    let mut peers = BTreeMap::new();
    for entry in list.split(';').map(str::trim).filter(|e| !e.is_empty()) {
        let parsed = entry.split_once('-').and_then(|(name, address)| {
            let (host, port) = address.rsplit_once(':')?;
            let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric());
            let is_address = !host.is_empty() && address.len() <= MAX_ADDRESS;
            (is_name && is_address).then_some((name, address, port.parse().ok()?))
        });
        let (name, address, port) =
            parsed.ok_or_else(|| invalid(format!("`{entry}` is not nK-host:port")))?;
        if peers
            .insert(name.to_owned(), (address.to_owned(), port))
            .is_some()
        {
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

fn parse_account(
    key: &'static str,
    text: &RedactedString,
) -> Result<Option<Credentials>, InvalidControllerConfigKey> {
    if text.0.is_empty() {
        return Ok(None);
    }
    match serde_json::from_str::<Credentials>(&text.0) {
        Ok(user) if !user.access_key.is_empty() && !user.secret_key.is_empty() => Ok(Some(user)),
        // The parser's error would quote the text.
        _ => Err(InvalidControllerConfigKey {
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
    fn a_mistake_names_its_key_and_no_secret() {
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

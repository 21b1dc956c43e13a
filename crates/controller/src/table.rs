//! The replicated state of the controller: one row for each broker group.

use std::collections::BTreeMap;

use protocol::controller::BrokerGroupState;
use serde::{Deserialize, Serialize};

/// The content of a Raft entry. It is a change that replaces the whole row of one broker group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupStateChange {
    /// `brokerName`, which is unique among the clusters of a name server.
    #[serde(rename = "group")]
    pub broker_name: String,
    /// The version on which the change is based; `None` if there was no row.
    pub expected_version: Option<u64>,
    /// The new row; `None` deletes the row.
    pub state: Option<BrokerGroupState>,
}

/// All rows, by `brokerName`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerGroupStateTable(BTreeMap<String, BrokerGroupState>);

impl BrokerGroupStateTable {
    /// The row of a group.
    pub fn get(&self, group: &str) -> Option<&BrokerGroupState> {
        self.0.get(group)
    }

    /// All rows.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = &BrokerGroupState> {
        self.0.values()
    }

    /// Applies a committed change. If the row's current version is not the change's
    /// `expected_version`, does nothing and returns false.
    pub fn apply(&mut self, change: GroupStateChange) -> bool {
        if self.get(&change.broker_name).map(|row| row.version) != change.expected_version {
            return false;
        }
        match change.state {
            Some(state) => self.0.insert(change.broker_name, state),
            None => self.0.remove(&change.broker_name),
        };
        true
    }
}

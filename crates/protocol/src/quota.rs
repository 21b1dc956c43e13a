//! Quotas of users, topics and consumer groups, which Apache RocketMQ does not have. A user stores
//! its quota in a field; topics and groups store theirs in attributes.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

/// The prefix of quota attributes. It is followed by the name of a [`QuotaKind`].
pub const ATTRIBUTE_PREFIX: &str = "quota.";

/// The resource that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaKind {
    /// Messages per second that producers send.
    MessagesIn,
    /// Bytes per second that producers send.
    BytesIn,
    /// Messages per second that consumers receive.
    MessagesOut,
    /// Bytes per second that consumers receive.
    BytesOut,
    /// Connections that send or consume.
    Connections,
    /// Pull and pop requests that wait in long polling.
    WaitingPolls,
}

impl QuotaKind {
    /// All kinds, in the order of their declaration.
    pub const ALL: [Self; 6] = [
        Self::MessagesIn,
        Self::BytesIn,
        Self::MessagesOut,
        Self::BytesOut,
        Self::Connections,
        Self::WaitingPolls,
    ];

    /// The name in JSON, attributes, metrics and custom resources.
    pub const fn name(self) -> &'static str {
        match self {
            Self::MessagesIn => "messagesInPerSecond",
            Self::BytesIn => "bytesInPerSecond",
            Self::MessagesOut => "messagesOutPerSecond",
            Self::BytesOut => "bytesOutPerSecond",
            Self::Connections => "connections",
            Self::WaitingPolls => "waitingPolls",
        }
    }

    /// Whether this kind limits only producers, so that it does not apply to a consumer group.
    pub const fn is_for_sends(self) -> bool {
        matches!(self, Self::MessagesIn | Self::BytesIn)
    }

    /// The kind of quota that the attribute `key` sets, if any.
    pub fn of_attribute(key: &str) -> Option<Self> {
        Self::named(key.strip_prefix(ATTRIBUTE_PREFIX)?)
    }

    fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    fn attribute(self) -> String {
        format!("{ATTRIBUTE_PREFIX}{}", self.name())
    }
}

/// The limits of a user, a topic or a consumer group. They apply on each broker separately. In
/// JSON, a quota is an object with a number for each limit. Unknown names, which a later version
/// may add, are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<String, NonZeroU64>")]
#[serde(into = "BTreeMap<String, NonZeroU64>")]
pub struct Quota([Option<NonZeroU64>; QuotaKind::ALL.len()]);

impl Quota {
    /// The limit of this kind, if there is one.
    pub fn get(&self, kind: QuotaKind) -> Option<NonZeroU64> {
        self.0[kind as usize]
    }

    /// Returns the quota with the limit of `kind` set to `limit`; 0 removes the limit.
    #[must_use]
    pub fn with(mut self, kind: QuotaKind, limit: u64) -> Self {
        self.0[kind as usize] = NonZeroU64::new(limit);
        self
    }

    /// Whether nothing is limited.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The limits that are set.
    pub fn limits(self) -> impl Iterator<Item = (QuotaKind, NonZeroU64)> {
        QuotaKind::ALL
            .into_iter()
            .filter_map(move |kind| Some((kind, self.get(kind)?)))
    }

    /// Reads the quota from topic or group attributes. A value that is not a positive number sets
    /// no limit.
    pub fn of_attributes(attributes: &BTreeMap<String, String>) -> Self {
        attributes
            .iter()
            .filter_map(|(key, value)| Some((QuotaKind::of_attribute(key)?, value.parse().ok()?)))
            .collect()
    }

    /// Writes this quota into `attributes`, replacing any existing quota attributes. Other
    /// attributes are kept.
    pub fn write_attributes(self, attributes: &mut BTreeMap<String, String>) {
        attributes.retain(|key, _| QuotaKind::of_attribute(key).is_none());
        let limits = self.limits();
        attributes.extend(limits.map(|(kind, limit)| (kind.attribute(), limit.to_string())));
    }
}

impl FromIterator<(QuotaKind, u64)> for Quota {
    fn from_iter<I: IntoIterator<Item = (QuotaKind, u64)>>(limits: I) -> Self {
        let add = |quota: Self, (kind, limit)| quota.with(kind, limit);
        limits.into_iter().fold(Self::default(), add)
    }
}

impl From<BTreeMap<String, NonZeroU64>> for Quota {
    fn from(limits: BTreeMap<String, NonZeroU64>) -> Self {
        limits
            .iter()
            .filter_map(|(name, limit)| Some((QuotaKind::named(name)?, limit.get())))
            .collect()
    }
}

impl From<Quota> for BTreeMap<String, NonZeroU64> {
    fn from(quota: Quota) -> Self {
        let named = |(kind, limit): (QuotaKind, _)| (kind.name().to_owned(), limit);
        quota.limits().map(named).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_round_trips_through_json_and_attributes() {
        let quota = Quota::from_iter([(QuotaKind::BytesIn, 1024), (QuotaKind::WaitingPolls, 8)]);
        let json = r#"{"bytesInPerSecond":1024,"waitingPolls":8}"#;
        assert_eq!(serde_json::to_string(&quota).unwrap(), json);
        let later = json.replace('}', r#","storedBytes":1}"#);
        assert_eq!(serde_json::from_str::<Quota>(&later).unwrap(), quota);
        assert!(serde_json::from_str::<Quota>(r#"{"connections":0}"#).is_err());

        let before = [("message.type", "FIFO"), ("quota.connections", "3")];
        let mut attributes = before.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        quota.write_attributes(&mut attributes);
        assert_eq!(Quota::of_attributes(&attributes), quota);
        let keys = [
            "message.type",
            "quota.bytesInPerSecond",
            "quota.waitingPolls",
        ];
        assert!(attributes.keys().eq(keys));
    }
}

//! Errors of administrative requests.

use config::properties;
use protocol::{CustomHeaderError, DecodeError, json, response_code};
use remoting::connection::InvokeError;
use serde::Serialize;

/// The error of an administrative request.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum AdminError {
    #[error(transparent)]
    Invoke(#[from] InvokeError),
    #[error("name server list {list:?} cannot be resolved: {source}")]
    Resolve {
        list: String,
        #[source]
        source: std::io::Error,
    },
    /// The server answered with an error code.
    #[error("{} ({code}) from {address}: {remark}", response_code::name(*code))]
    Refused {
        address: String,
        code: i32,
        remark: String,
    },
    #[error("response of {address}: {source}")]
    Header {
        address: String,
        #[source]
        source: CustomHeaderError,
    },
    #[error("response of {address}: {source}")]
    Body {
        address: String,
        #[source]
        source: json::JsonError,
    },
    #[error("response of {address}: {source}")]
    Properties {
        address: String,
        #[source]
        source: properties::PropertiesParseError,
    },
    #[error("response of {address}: {source}")]
    Record {
        address: String,
        #[source]
        source: DecodeError,
    },
    #[error("the broker does not reveal the password of {0}; sign in as a super user")]
    HiddenPassword(String),
    #[error("no name server was given")]
    NoNameServer,
    #[error("there is no cluster {name}; the known clusters are: {}", known.join(", "))]
    ClusterNotFound { name: String, known: Vec<String> },
    #[error("no broker has the topic {0}")]
    TopicNotFound(String),
    #[error("the topic {0} is not of the type LITE")]
    NotLiteParent(String),
    #[error("{0} has no master; nothing was changed")]
    NoMaster(String),
    #[error("no master has a writable queue for {0}")]
    NoWritableQueue(String),
    #[error("the message cannot be resent: {0}")]
    NotResendable(&'static str),
    #[error("{0} of {1} change faster than they can be read; try again later")]
    Unsettled(&'static str, String),
}

impl AdminError {
    /// The response code, if there was a response.
    pub fn code(&self) -> Option<i32> {
        match self {
            AdminError::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }
}

/// The result of an administrative request.
pub type Result<T> = std::result::Result<T, AdminError>;

/// The brokers whose responses are missing from a result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UnresponsiveBrokers {
    /// Every broker without a usable response, including those in `refused`.
    pub silent: Vec<String>,
    /// The brokers that rejected the request, for example because the user has no permission.
    pub refused: Vec<String>,
}

impl UnresponsiveBrokers {
    /// Records a broker without a usable response. `refused` says whether it rejected the request.
    pub fn add(&mut self, broker: &str, refused: bool) {
        self.silent.push(broker.to_owned());
        if refused {
            self.refused.push(broker.to_owned());
        }
    }

    /// Records a broker that has not answered at all.
    pub fn add_unreachable(&mut self, broker: &str) {
        self.silent.push(broker.to_owned());
    }

    /// Whether every broker has given a usable response.
    pub fn is_empty(&self) -> bool {
        self.silent.is_empty()
    }

    /// Brokers that have not answered at all.
    pub fn unreachable(&self) -> Vec<String> {
        self.silent
            .iter()
            .filter(|broker| !self.refused.contains(broker))
            .cloned()
            .collect()
    }

    /// Sorts both lists and removes duplicates.
    pub fn sort_and_dedup(&mut self) {
        for names in [&mut self.silent, &mut self.refused] {
            names.sort();
            names.dedup();
        }
    }
}

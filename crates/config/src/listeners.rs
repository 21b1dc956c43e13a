//! The key `externalListeners`, which opens additional ports for clients that cannot use the
//! brokers' registered addresses, or that need a different TLS mode.

use std::collections::BTreeSet;
use std::fmt;

use crate::key::ConfigValue;

/// One entry, written as `name=public,port=20911,grpcPort=20912,tls=enforcing`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalListener {
    /// The name under which the name servers store the listener's addresses.
    pub name: String,
    /// The remoting port, or 0 if there is none. A broker's VIP channel port is two below it.
    pub port: u16,
    /// A broker's gRPC port, or 0 if there is none.
    pub grpc_port: u16,
    /// Whether clients without TLS are rejected. If this is `None`, `tls.server.mode` decides.
    pub requires_tls: Option<bool>,
}

/// The lowest valid remoting port. The VIP channel port is two below the remoting port, and must be
/// at least 1.
const MIN_PORT: u16 = 3;

impl ExternalListener {
    fn parse(text: &str) -> Option<Self> {
        let mut listener = Self::default();
        for field in text.split(',') {
            let (key, value) = field.split_once('=')?;
            match (key.trim(), value.trim()) {
                ("name", name) => name.clone_into(&mut listener.name),
                ("port", port) => listener.port = port.parse().ok().filter(|p| *p >= MIN_PORT)?,
                ("grpcPort", port) => listener.grpc_port = port.parse().ok()?,
                ("tls", "enforcing") => listener.requires_tls = Some(true),
                ("tls", "permissive") => listener.requires_tls = Some(false),
                _ => return None,
            }
        }

        let name = &listener.name;
        let is_named = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric());
        (is_named && (listener.port != 0 || listener.grpc_port != 0)).then_some(listener)
    }
}

impl fmt::Display for ExternalListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "name={}", self.name)?;
        for (key, port) in [("port", self.port), ("grpcPort", self.grpc_port)] {
            if port != 0 {
                write!(f, ",{key}={port}")?;
            }
        }
        match self.requires_tls {
            Some(true) => f.write_str(",tls=enforcing"),
            Some(false) => f.write_str(",tls=permissive"),
            None => Ok(()),
        }
    }
}

/// The value of `externalListeners`: a list of entries that are separated by `;`. Each entry has a
/// unique name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalListeners(pub Vec<ExternalListener>);

impl ExternalListeners {
    /// Parses the value of `externalListeners`. Returns `None` if an entry is malformed or a name
    /// is used twice.
    pub fn parse(text: &str) -> Option<Self> {
        let entries = text.split(';').filter(|entry| !entry.trim().is_empty());
        let listeners: Vec<_> = entries
            .map(ExternalListener::parse)
            .collect::<Option<_>>()?;
        let names = BTreeSet::from_iter(listeners.iter().map(|listener| &listener.name));
        (names.len() == listeners.len()).then_some(Self(listeners))
    }
}

impl fmt::Display for ExternalListeners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(ToString::to_string)).join(";"))
    }
}

impl ConfigValue for ExternalListeners {
    const TYPE: &'static str = "string";
    const EXPECTED: &'static str = "a list of uniquely named listeners such as name=public,port=20911,tls=enforcing, separated by `;`";

    fn read(text: &str) -> Option<Self> {
        Self::parse(text)
    }

    fn show(&self) -> String {
        self.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_as_it_was_written() {
        for text in [
            "",
            "name=a,port=9878",
            "name=a,port=20911,grpcPort=20912,tls=enforcing;name=b,grpcPort=1,tls=permissive",
        ] {
            assert_eq!(ExternalListeners::read(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn a_malformed_listener_is_rejected() {
        for text in [
            "9878",
            "name=a",
            "port=9878",
            "name=a,port=2",
            "name=a/b,port=9878",
            "name=a,port=9878,tls=true",
            "name=a,port=9878,tsl=enforcing",
            "name=a,port=9878;name=a,port=9879",
        ] {
            assert_eq!(ExternalListeners::read(text), None, "{text}");
        }
    }
}

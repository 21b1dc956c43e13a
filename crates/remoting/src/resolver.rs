//! Resolves names: first with a hosts file, then with the system's resolver.
//!
//! `ROCKETMQ_HOSTS_FILE` names a file in the format of `/etc/hosts`. A host name that appears on
//! several lines has several addresses. The file is reread for each lookup, so the address of a
//! host name can change at any time. With such a file, a configuration that uses a cluster's DNS
//! names also works without that DNS.

use std::ffi::OsStr;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// Environment variable with the path of the hosts file.
pub const HOSTS_FILE_ENV: &str = "ROCKETMQ_HOSTS_FILE";

/// Splits a list such as `host:port;host2:port` into its addresses.
///
/// Semicolons, commas and spaces are separators. Quotes, `http://` before an address, and the
/// full-width punctuation of Chinese keyboards are tolerated.
pub fn addresses(list: &str) -> Vec<String> {
    let list = list.replace('\u{ff1a}', ":");
    let is_separator =
        |c: char| c.is_whitespace() || matches!(c, ';' | ',' | '\u{ff1b}' | '\u{ff0c}');
    let is_quote = |c: char| {
        matches!(
            c,
            '"' | '\'' | '`' | '\u{201c}' | '\u{201d}' | '\u{2018}' | '\u{2019}'
        )
    };

    list.split(is_separator)
        .map(|part| part.trim_matches(is_quote))
        .map(|part| part.strip_prefix("http://").unwrap_or(part))
        .map(|part| part.trim_end_matches('/'))
        .filter(|part| !part.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Resolves host names with an optional hosts file and the system's resolver.
#[derive(Clone, Debug, Default)]
pub struct HostResolver {
    hosts_file: Option<PathBuf>,
}

impl HostResolver {
    /// Creates a resolver that uses the hosts file named by [`HOSTS_FILE_ENV`], if that variable is
    /// set and not empty.
    pub fn from_env() -> Self {
        Self {
            hosts_file: std::env::var_os(HOSTS_FILE_ENV)
                .filter(|path| path != OsStr::new(""))
                .map(PathBuf::from),
        }
    }

    /// Consults this hosts file before the system's resolver.
    pub fn with_hosts_file(path: impl Into<PathBuf>) -> Self {
        Self {
            hosts_file: Some(path.into()),
        }
    }

    /// Resolves one `host:port` to all of its addresses. The hosts file takes precedence over the
    /// system's resolver.
    ///
    /// # Errors
    ///
    /// If the address is malformed, or the lookup fails or finds nothing.
    pub async fn lookup(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let invalid = |what: &str| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{what} in address {address:?}"),
            )
        };

        // Normalize the address with `addresses`, the parser for address lists, which removes
        // quotes and `http://`. The list must have exactly one entry.
        let entries = addresses(address);
        let [address] = entries.as_slice() else {
            return Err(invalid("not one host"));
        };

        // An IP address with a port needs no lookup.
        if let Ok(socket_address) = address.parse() {
            return Ok(vec![socket_address]);
        }

        let (host, port) = address.rsplit_once(':').ok_or_else(|| invalid("no port"))?;
        let port: u16 = port.parse().map_err(|_| invalid("unusable port"))?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        if host.is_empty() {
            return Err(invalid("no host"));
        }

        let hosts_file_ips = self.hosts_file_addresses(host)?;
        if !hosts_file_ips.is_empty() {
            return Ok(hosts_file_ips
                .into_iter()
                .map(|ip| SocketAddr::new(ip, port))
                .collect());
        }

        let mut resolved = runtime::net::lookup_host(host, port).await?;
        resolved.dedup();
        if resolved.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("{host} has no address"),
            ));
        }
        Ok(resolved)
    }

    /// Resolves a list such as `host:port;host2:port`, in order and without duplicates. It fails
    /// only if no name can be resolved, because one wrong name must not prevent the use of the
    /// other name servers.
    ///
    /// # Errors
    ///
    /// If a lookup fails and no other entry yields an address.
    pub async fn resolve(&self, list: &str) -> io::Result<Vec<SocketAddr>> {
        let mut resolved: Vec<SocketAddr> = Vec::new();
        let mut last_error = None;
        for address in addresses(list) {
            match self.lookup(&address).await {
                Ok(entry_addresses) => {
                    for socket_address in entry_addresses {
                        if !resolved.contains(&socket_address) {
                            resolved.push(socket_address);
                        }
                    }
                }
                Err(error) => {
                    tracing::debug!(address, %error, "address not resolved");
                    last_error = Some(error);
                }
            }
        }

        match last_error {
            Some(error) if resolved.is_empty() => Err(error),
            _ => Ok(resolved),
        }
    }

    fn hosts_file_addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let Some(path) = &self.hosts_file else {
            return Ok(Vec::new());
        };
        match std::fs::read_to_string(path) {
            Ok(text) => Ok(parse_hosts(&text, host)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

/// Returns the addresses that the hosts file `text` lists for `host`, without duplicates.
fn parse_hosts(text: &str, host: &str) -> Vec<IpAddr> {
    let host = host.trim_end_matches('.');
    let mut ips = Vec::new();
    for line in text.lines() {
        let line = line.split('#').next().unwrap_or_default();
        let mut words = line.split_whitespace();
        let Some(Ok(address)) = words.next().map(str::parse) else {
            continue;
        };

        if words.any(|name| name.trim_end_matches('.').eq_ignore_ascii_case(host))
            && !ips.contains(&address)
        {
            ips.push(address);
        }
    }
    ips
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_on_several_lines_has_several_addresses() {
        let text =
            "# comment\n127.0.0.1 a b # b too\n127.0.0.2\tB\n::1 c\nnonsense a\n127.0.0.1 a\n";
        let ips = |host| {
            parse_hosts(text, host)
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(ips("a"), ["127.0.0.1"]);
        assert_eq!(ips("b"), ["127.0.0.1", "127.0.0.2"]);
        assert_eq!(ips("c."), ["::1"]);
        assert!(ips("d").is_empty());
    }

    #[test]
    fn address_lists_accept_varied_separators_and_quotes() {
        for list in [
            "a:1;b:2",
            " a:1 , b:2; ",
            "\"a:1;b:2\"",
            "'a:1';'b:2'",
            "\"a:1\", \"b:2\"",
            "http://a:1/ b:2",
            "a\u{ff1a}1\u{ff1b}b:2",
        ] {
            assert_eq!(addresses(list), ["a:1", "b:2"], "{list}");
        }
        assert!(addresses("\"\"; ,").is_empty());
    }

    #[tokio::test]
    async fn the_file_is_read_at_each_look_up() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("hosts");
        let resolver = HostResolver::with_hosts_file(&path);
        std::fs::write(&path, "127.0.0.7 broker.test\n").unwrap();
        assert_eq!(
            resolver.lookup("broker.test:10911").await.unwrap(),
            ["127.0.0.7:10911".parse().unwrap()]
        );

        std::fs::write(&path, "127.0.0.8 broker.test\n127.0.0.9 broker.test\n").unwrap();
        assert_eq!(
            resolver
                .resolve("broker.test:1; 127.0.0.9:1;[::1]:2;no port")
                .await
                .unwrap(),
            [
                "127.0.0.8:1".parse().unwrap(),
                "127.0.0.9:1".parse().unwrap(),
                "[::1]:2".parse().unwrap()
            ]
        );
        assert!(resolver.resolve("no port").await.is_err());
    }
}

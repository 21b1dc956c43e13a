//! The client, and how it sends requests and decodes responses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use config::properties;
use config::properties::Properties;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use protocol::body::*;
use protocol::response_code::{CONTROLLER_NOT_LEADER, SYSTEM_BUSY, SYSTEM_ERROR};
use protocol::{CustomHeaderError, RemotingCommand, json, request_code};
use remoting::client::RemotingClient;
use remoting::signature::Credentials;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::Instrument as _;

use crate::error::{AdminError, Result};
use crate::paging::{MetadataPageAssembler, MetadataPagingStep, MetadataTablePage};

/// Rows in one page of a table. This fits into a frame, however long the names are.
const PAGE_SIZE: usize = 2_000;
/// A read also goes to the next name server after this time without a response. Brokers read on
/// behalf of clients, which give up after 3 s.
const HEDGING_DELAY: Duration = Duration::from_millis(500);

/// A table that brokers of 5.4 and later return in pages.
pub(crate) struct PagedMetadataTableSpec {
    pub(crate) request_code: i32,
    pub(crate) description: &'static str,
    pub(crate) start_index_header_key: &'static str,
    pub(crate) page_size_header_key: &'static str,
    pub(crate) total_rows_header_key: &'static str,
}

/// A client for administrative requests. It is cheap to clone.
///
/// # Errors
///
/// Every request fails with [`AdminError::Invoke`] if the server does not respond in time, with
/// [`AdminError::Refused`] if it responds with an error code, and with a decoding error if the
/// response is malformed. Requests to name servers also fail with [`AdminError::NoNameServer`] or
/// [`AdminError::Resolve`]. Methods list only their additional errors.
#[derive(Clone)]
pub struct AdminClient {
    client: RemotingClient,
    name_servers: String,
    timeout: Duration,
}

impl AdminClient {
    /// Limit of one call, the same as in mqadmin.
    pub const TIMEOUT: Duration = Duration::from_secs(5);

    /// `name_servers` is a list such as `host:port;host2:port`. It may be empty if only brokers are
    /// called.
    pub fn new(client: RemotingClient, name_servers: impl Into<String>) -> Self {
        Self {
            client,
            name_servers: name_servers.into(),
            timeout: Self::TIMEOUT,
        }
    }

    /// The same client with another limit for each request.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The underlying connections.
    pub fn client(&self) -> &RemotingClient {
        &self.client
    }

    /// The same servers as another user sees them.
    #[must_use]
    pub fn signed_as(&self, credentials: Option<Arc<Credentials>>) -> Self {
        Self {
            client: self.client.signed_as(credentials),
            ..self.clone()
        }
    }

    /// All addresses of all name servers.
    pub async fn name_server_addresses(&self) -> Result<Vec<SocketAddr>> {
        let addresses = self
            .client
            .resolver()
            .resolve(&self.name_servers)
            .await
            .map_err(|source| AdminError::Resolve {
                list: self.name_servers.clone(),
                source,
            })?;
        if addresses.is_empty() {
            return Err(AdminError::NoNameServer);
        }
        Ok(addresses)
    }

    /// Sends a request to one address and returns the response, whatever its code.
    pub async fn invoke(&self, address: &str, request: RemotingCommand) -> Result<RemotingCommand> {
        // Names and values of the fields follow the conventions of OpenTelemetry for clients.
        let span = tracing::debug_span!(
            "RocketMQ",
            otel.name = request_code::name(request.code),
            otel.kind = "client",
            server.address = address,
        );
        let response = self.client.invoke(address, request, self.timeout);
        Ok(response.instrument(span).await?)
    }

    /// Sends a request to one address. A response with another code than success is an error.
    pub async fn call(&self, address: &str, request: RemotingCommand) -> Result<RemotingCommand> {
        successful(address, self.invoke(address, request).await?)
    }

    /// Returns the address and the response of the first name server that answers. The request must
    /// be idempotent, because several may get it.
    pub async fn call_name_server(
        &self,
        request: RemotingCommand,
    ) -> Result<(String, RemotingCommand)> {
        let call = |address: String| async {
            let response = self.call(&address, request.clone()).await?;
            Ok((address, response))
        };
        self.hedge(call, &[SYSTEM_ERROR, SYSTEM_BUSY]).await
    }

    /// Calls the name servers in turn, with hedging as in gRPC (gRFC A6): the next call begins when
    /// one fails, or after [`HEDGING_DELAY`]. The first response is the result, unless it has one
    /// of the `non_fatal_codes`.
    pub(crate) async fn hedge<T, F: Future<Output = Result<T>>>(
        &self,
        call: impl Fn(String) -> F,
        non_fatal_codes: &[i32],
    ) -> Result<T> {
        let mut addresses = self.name_server_addresses().await?.into_iter();
        let mut calls = FuturesUnordered::new();
        let mut last = AdminError::NoNameServer;
        loop {
            calls.extend(addresses.next().map(|address| call(address.to_string())));
            let Ok(finished) = tokio::time::timeout(HEDGING_DELAY, calls.next()).await else {
                continue;
            };
            let error = match finished {
                Some(Err(error)) if error.code().is_none_or(|c| non_fatal_codes.contains(&c)) => {
                    error
                }
                Some(result) => return result,
                None => return Err(last),
            };
            // "No leader" says more than the failure of a further name server.
            if last.code() != Some(CONTROLLER_NOT_LEADER) {
                last = error;
            }
        }
    }

    /// Sends a request to every name server, because they do not exchange data. All are tried; the
    /// first error is returned.
    pub(crate) async fn call_every_name_server(
        &self,
        request: RemotingCommand,
    ) -> Result<Vec<RemotingCommand>> {
        let mut responses = Vec::new();
        let mut failure = None;
        for address in self.name_server_addresses().await? {
            match self.call(&address.to_string(), request.clone()).await {
                Ok(response) => responses.push(response),
                Err(error) => {
                    failure.get_or_insert(error);
                }
            }
        }
        match failure {
            Some(error) => Err(error),
            None => Ok(responses),
        }
    }

    pub(crate) async fn name_server_json<T: DeserializeOwned>(
        &self,
        request: RemotingCommand,
    ) -> Result<T> {
        let (address, response) = self.call_name_server(request).await?;
        body(&address, &response)
    }

    pub(crate) async fn json<T: DeserializeOwned>(
        &self,
        address: &str,
        request: RemotingCommand,
    ) -> Result<T> {
        let response = self.call(address, request).await?;
        body(address, &response)
    }

    /// The body of a response that may have none.
    pub(crate) async fn optional_json<T: DeserializeOwned>(
        &self,
        address: &str,
        request: RemotingCommand,
    ) -> Result<Option<T>> {
        let response = self.call(address, request).await?;
        if response.body.is_empty() {
            Ok(None)
        } else {
            body(address, &response).map(Some)
        }
    }

    pub(crate) async fn header<T: DeserializeOwned>(
        &self,
        address: &str,
        request: RemotingCommand,
    ) -> Result<T> {
        let response = self.call(address, request).await?;
        header(address, &response)
    }

    /// Reads a whole table page by page. Brokers without paging send it at once. Returns `None` if
    /// the table still has the version `known`.
    pub(crate) async fn fetch_paged_table<B: DeserializeOwned, T>(
        &self,
        broker: &str,
        paged: &PagedMetadataTableSpec,
        known: Option<DataVersion>,
        mut rows: impl FnMut(B) -> (DataVersion, BTreeMap<String, T>),
    ) -> Result<Option<(DataVersion, BTreeMap<String, T>)>> {
        let mut pages = MetadataPageAssembler::default();
        // To compare only the version, one row is enough.
        let mut from = 0;
        let mut most = if known.is_some() { 1 } else { PAGE_SIZE };
        loop {
            let version = pages
                .version()
                .and_then(|version| serde_json::to_string(version).ok());
            let request = RemotingCommand::request(paged.request_code)
                .with_ext(paged.start_index_header_key, from.to_string())
                .with_ext("dataVersion", version.unwrap_or_default())
                .with_ext(paged.page_size_header_key, most.to_string());
            let response = self.call(broker, request).await?;
            let (version, rows) = rows(body(broker, &response)?);
            if Some(version) == known {
                return Ok(None);
            }
            let next = pages.add(MetadataTablePage {
                version,
                rows,
                total_row_count: total_rows(broker, &response, paged.total_rows_header_key)?,
            });
            most = PAGE_SIZE;
            match next {
                MetadataPagingStep::From(next) => from = next,
                MetadataPagingStep::GiveUp => {
                    return Err(AdminError::Unsettled(paged.description, broker.to_owned()));
                }
                MetadataPagingStep::Done => return Ok(Some(pages.into_rows())),
            }
        }
    }

    pub(crate) async fn call_unit(&self, address: &str, request: RemotingCommand) -> Result<()> {
        self.call(address, request).await.map(drop)
    }
}

/// The number of rows of a paged table; `None` from a broker without paging.
fn total_rows(address: &str, response: &RemotingCommand, field: &str) -> Result<Option<usize>> {
    let parse = |value: &str| {
        value.parse().map_err(|_| AdminError::Header {
            address: address.to_owned(),
            source: CustomHeaderError::Invalid {
                field: field.to_owned(),
                value: value.to_owned(),
            },
        })
    };
    response.ext(field).map(parse).transpose()
}

/// A response with another code than success is an error.
pub(crate) fn successful(address: &str, response: RemotingCommand) -> Result<RemotingCommand> {
    if response.is_success() {
        return Ok(response);
    }
    Err(AdminError::Refused {
        address: address.to_owned(),
        code: response.code,
        remark: response.remark.unwrap_or_default(),
    })
}

pub(crate) fn request(code: i32, header: &impl Serialize) -> RemotingCommand {
    RemotingCommand::request(code).with_header(header)
}

pub(crate) fn header<T: DeserializeOwned>(address: &str, response: &RemotingCommand) -> Result<T> {
    response.header().map_err(|source| AdminError::Header {
        address: address.to_owned(),
        source,
    })
}

/// Parses a body. A missing one counts as an empty object, because some of upstream's handlers
/// answer without a body.
pub(crate) fn body<T: DeserializeOwned>(address: &str, response: &RemotingCommand) -> Result<T> {
    let text: &[u8] = if response.body.is_empty() {
        b"{}"
    } else {
        &response.body
    };
    json::from_slice(text).map_err(|source| AdminError::Body {
        address: address.to_owned(),
        source,
    })
}

pub(crate) fn parse_properties(
    address: &str,
    response: &RemotingCommand,
) -> Result<BTreeMap<String, String>> {
    let parsed = Properties::parse(&response.body).map_err(|source| AdminError::Properties {
        address: address.to_owned(),
        source,
    })?;
    Ok(parsed
        .iter()
        .map(|property| (property.key.clone(), property.value.clone()))
        .collect())
}

pub(crate) fn properties_text(changes: &BTreeMap<String, String>) -> String {
    properties::write(
        changes
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str())),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_with_an_invalid_total_is_not_the_whole_table() {
        let response = RemotingCommand::request(0)
            .with_ext("valid", "7")
            .with_ext("invalid", "many");
        let total = |field| total_rows("b:1", &response, field);
        assert_eq!(total("valid").unwrap(), Some(7));
        assert_eq!(total("absent").unwrap(), None);
        assert!(matches!(total("invalid"), Err(AdminError::Header { .. })));
    }
}

//! The admin client, and the functions with which it sends requests and decodes responses.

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

/// The number of rows to request per page when a broker's table is read in pages. A page of this
/// size fits into a frame, even if its rows have the longest possible names.
const PAGE_SIZE: usize = 2_000;
/// The maximum number of topics or groups that one request creates. A batch of this size stays
/// within the broker's memory limit for decoding a request, and the broker creates all of its
/// entries well within the request timeout.
pub(crate) const BATCH_SIZE: usize = 1_000;
/// How long a read request waits for one name server before the request is also sent to the next
/// name server. The delay is short because brokers make such requests on behalf of clients, which
/// time out after 3 s.
const HEDGING_DELAY: Duration = Duration::from_millis(500);

/// Describes a table that brokers of version 5.4 and later return in pages.
pub(crate) struct PagedTableSpec {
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
    /// The default timeout of a request, the same as in mqadmin.
    pub const TIMEOUT: Duration = Duration::from_secs(5);

    /// Creates a client. `name_servers` is a list such as `host:port;host2:port`, and may be empty
    /// if only brokers are called.
    pub fn new(client: RemotingClient, name_servers: impl Into<String>) -> Self {
        Self {
            client,
            name_servers: name_servers.into(),
            timeout: Self::TIMEOUT,
        }
    }

    /// Returns this client with its request timeout set to `timeout`.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The underlying connections.
    pub fn client(&self) -> &RemotingClient {
        &self.client
    }

    /// Returns a client for the same servers that signs its requests with other credentials.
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
        // The names and values of the span's fields follow the OpenTelemetry conventions for
        // clients.
        let span = tracing::debug_span!(
            "RocketMQ",
            otel.name = request_code::name(request.code),
            otel.kind = "client",
            server.address = address,
        );
        let response = self.client.invoke(address, request, self.timeout);
        Ok(response.instrument(span).await?)
    }

    /// Sends a request to one address. Any response code other than success is an error.
    pub async fn call(&self, address: &str, request: RemotingCommand) -> Result<RemotingCommand> {
        successful(address, self.invoke(address, request).await?)
    }

    /// Returns the address and the response of the first name server that responds. The request
    /// must be idempotent, because several name servers may receive it.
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

    /// Calls the name servers in turn, with hedging as in gRPC (gRFC A6). The next call begins when
    /// a call fails, or when no call has finished within [`HEDGING_DELAY`]. Earlier calls keep
    /// running.
    ///
    /// The first success or fatal error is the result. An error response is fatal unless it has one
    /// of the `non_fatal_codes`. If all calls end with non-fatal errors, the last error is
    /// returned.
    pub(crate) async fn hedge<T, F: Future<Output = Result<T>>>(
        &self,
        call: impl Fn(String) -> F,
        non_fatal_codes: &[i32],
    ) -> Result<T> {
        let mut addresses = self.name_server_addresses().await?.into_iter();
        let mut calls = FuturesUnordered::new();
        let mut last_error = AdminError::NoNameServer;
        // An error without a response code means that the server gave no usable response. Such an
        // error is not fatal either, because another server may respond.
        let is_non_fatal = |error: &AdminError| match error.code() {
            Some(code) => non_fatal_codes.contains(&code),
            None => true,
        };

        loop {
            // Start the call to the next name server, if there is one left.
            calls.extend(addresses.next().map(|address| call(address.to_string())));
            let Ok(finished) = tokio::time::timeout(HEDGING_DELAY, calls.next()).await else {
                // No call has finished in time, so start another call.
                continue;
            };

            let error = match finished {
                Some(Err(error)) if is_non_fatal(&error) => error,
                Some(result) => return result,
                // No call is running and no address is left, so every name server has failed.
                None => return Err(last_error),
            };

            // Keep a `CONTROLLER_NOT_LEADER` error, because it is more informative than a later
            // failure of another name server.
            if last_error.code() != Some(CONTROLLER_NOT_LEADER) {
                last_error = error;
            }
        }
    }

    /// Sends a request to every name server, because name servers do not share their data. A
    /// failure does not stop the remaining requests, and the first error is returned at the end.
    pub(crate) async fn call_every_name_server(
        &self,
        request: RemotingCommand,
    ) -> Result<Vec<RemotingCommand>> {
        let mut responses = Vec::new();
        let mut first_error = None;

        for address in self.name_server_addresses().await? {
            match self.call(&address.to_string(), request.clone()).await {
                Ok(response) => responses.push(response),
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }

        match first_error {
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

    /// Sends a request and parses the JSON body of the response. Returns `None` if the response has
    /// no body.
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

    /// Reads one of a broker's metadata tables page by page, and returns the table's version and
    /// its rows by name. Returns `None` if the table still has the version `known_version`.
    ///
    /// `split_page` extracts the version and the rows from the body of a response. A broker without
    /// paging sends the whole table in one response. If the table changes between two pages, the
    /// read starts over, and after too many restarts it fails with [`AdminError::Unsettled`].
    pub(crate) async fn fetch_paged_table<B: DeserializeOwned, T>(
        &self,
        broker: &str,
        spec: &PagedTableSpec,
        known_version: Option<DataVersion>,
        mut split_page: impl FnMut(B) -> (DataVersion, BTreeMap<String, T>),
    ) -> Result<Option<(DataVersion, BTreeMap<String, T>)>> {
        let mut pages = MetadataPageAssembler::default();
        let mut start_index = 0;
        // If the caller knows a version, ask for only one row at first. That is enough to find out
        // whether the version has changed.
        let mut page_size = if known_version.is_some() {
            1
        } else {
            PAGE_SIZE
        };

        loop {
            // The request names the table version of the pages that were read so far. In the
            // request for the first page, that field is empty.
            let version_json = pages
                .version()
                .and_then(|version| serde_json::to_string(version).ok());
            let request = RemotingCommand::request(spec.request_code)
                .with_ext(spec.start_index_header_key, start_index.to_string())
                .with_ext("dataVersion", version_json.unwrap_or_default())
                .with_ext(spec.page_size_header_key, page_size.to_string());
            let response = self.call(broker, request).await?;

            let (version, rows) = split_page(body(broker, &response)?);
            if Some(version) == known_version {
                return Ok(None);
            }

            let step = pages.add(MetadataTablePage {
                version,
                rows,
                total_row_count: total_rows(broker, &response, spec.total_rows_header_key)?,
            });
            page_size = PAGE_SIZE;

            match step {
                MetadataPagingStep::ReadFrom(next_index) => start_index = next_index,
                MetadataPagingStep::GiveUp => {
                    return Err(AdminError::Unsettled(spec.description, broker.to_owned()));
                }
                MetadataPagingStep::Done => return Ok(Some(pages.into_rows())),
            }
        }
    }

    pub(crate) async fn call_unit(&self, address: &str, request: RemotingCommand) -> Result<()> {
        self.call(address, request).await.map(drop)
    }
}

/// Returns the total number of rows of a paged table, or `None` if the broker does not support
/// paging.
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

/// Turns a response whose code is not success into [`AdminError::Refused`].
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

/// Parses a JSON body. A missing body is treated as an empty object, because some of upstream's
/// handlers respond without one.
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

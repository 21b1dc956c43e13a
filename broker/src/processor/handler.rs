//! Responses of administrative requests, and access to a request's ext fields.

use std::collections::BTreeSet;
use std::str::FromStr;

use protocol::body::DataVersion;
use protocol::json::{self, MessageQueueJsonKeyStyle};
use protocol::{CustomHeaderError, RemotingCommand, response_code};

pub(crate) use crate::request_error::RequestError;

pub(crate) type RequestHandlerResult = Result<RemotingCommand, RequestError>;

/// Success without a body.
pub(crate) fn ok() -> RequestHandlerResult {
    Ok(RemotingCommand::response(response_code::SUCCESS))
}

/// Success with a JSON body.
pub(crate) fn ok_json<T: serde::Serialize>(body: &T) -> RequestHandlerResult {
    Ok(RemotingCommand::response(response_code::SUCCESS).json_body(body))
}

/// Success with a body that is already text.
pub(crate) fn ok_text(body: String) -> RequestHandlerResult {
    Ok(RemotingCommand::response(response_code::SUCCESS).with_body(body))
}

/// Parses the request's body as JSON, in fastjson's dialect.
pub(crate) fn body<T: serde::de::DeserializeOwned>(
    request: &RemotingCommand,
) -> Result<T, RequestError> {
    request.json().map_err(|error| {
        RequestError::system_error(format!(
            "the body of request {} cannot be read: {error}",
            request.code
        ))
    })
}

/// Removes each entry of a list of settings whose name occurs again later in the list.
///
/// The last entry would replace the earlier ones anyway. Processing an entry copies the stored
/// settings of its topic or group, so a request must do that only once for each name.
pub(super) fn keep_last_per_name<T>(entries: &mut Vec<T>, name_of: impl Fn(&T) -> &str) {
    let mut names = BTreeSet::new();
    entries.reverse();
    entries.retain(|entry| names.insert(name_of(entry).to_owned()));
    entries.reverse();
}

/// Access to ext fields by name. A missing field is an error only for the getters of required
/// fields. A number that cannot be parsed is always an error.
pub(crate) trait ExtFieldGetters {
    fn text(&self, name: &str) -> Result<&str, RequestError>;
    fn text_or_blank(&self, name: &str) -> &str;
    fn number<T: FromStr>(&self, name: &str) -> Result<T, RequestError>;
    fn optional_number<T: FromStr>(&self, name: &str) -> Result<Option<T>, RequestError>;
    fn number_or<T: FromStr>(&self, name: &str, default: T) -> Result<T, RequestError>;
    fn flag(&self, name: &str) -> bool;
}

impl ExtFieldGetters for RemotingCommand {
    fn text(&self, name: &str) -> Result<&str, RequestError> {
        match self.ext(name) {
            Some(value) if !value.trim().is_empty() => Ok(value),
            _ => Err(CustomHeaderError::missing(name).into()),
        }
    }

    fn text_or_blank(&self, name: &str) -> &str {
        self.ext(name).unwrap_or_default()
    }

    fn number<T: FromStr>(&self, name: &str) -> Result<T, RequestError> {
        let value = self.text(name)?;
        value.trim().parse().map_err(|_| {
            CustomHeaderError::Invalid {
                field: name.to_owned(),
                value: value.to_owned(),
            }
            .into()
        })
    }

    fn optional_number<T: FromStr>(&self, name: &str) -> Result<Option<T>, RequestError> {
        if self.text_or_blank(name).trim().is_empty() {
            return Ok(None);
        }
        self.number(name).map(Some)
    }

    fn number_or<T: FromStr>(&self, name: &str, default: T) -> Result<T, RequestError> {
        Ok(self.optional_number(name)?.unwrap_or(default))
    }

    fn flag(&self, name: &str) -> bool {
        self.ext_bool(name) == Some(true)
    }
}

/// The maximum number of rows in a page of GET_ALL_TOPIC_CONFIG and
/// GET_ALL_SUBSCRIPTIONGROUP_CONFIG.
const MAX_PAGE_ROWS: usize = 2_000;

/// Returns the range of rows that `request` asks for, in a table that is sorted by name. Returns
/// `None` if the request does not use paging and wants the whole table.
///
/// `start_field` names the request's ext field with the index of the first row. `max_rows_field`
/// names the ext field with the page size.
///
/// `version` is the table's current version. If the request carries another version, the first page
/// is returned, as in upstream. The client then notices the new version and starts again.
///
/// If only one row would remain after the returned page, that row is added to the page. The reason
/// is that Java's clients, tools and slaves of 5.4 and 5.5 do not ask for a last page that has only
/// one row (`MQClientAPIImpl.getAllTopicConfig`, `BrokerOuterAPI.getAllTopicConfig`).
pub(crate) fn page(
    request: &RemotingCommand,
    (start_field, max_rows_field): (&str, &str),
    version: &DataVersion,
    row_count: usize,
) -> Result<Option<std::ops::Range<usize>>, RequestError> {
    let Some(requested_start) = request.optional_number::<usize>(start_field)? else {
        return Ok(None);
    };

    let client_version: Option<DataVersion> = request
        .ext("dataVersion")
        .and_then(|text| json::from_slice_within(text.as_bytes(), json::MAX_HEADER_MEMORY).ok());
    let start = if client_version.as_ref() == Some(version) {
        requested_start.min(row_count)
    } else {
        0
    };

    let max_rows = request
        .number_or(max_rows_field, MAX_PAGE_ROWS)?
        .clamp(1, MAX_PAGE_ROWS);
    let rows_after_page = row_count.saturating_sub(start + max_rows);
    let is_last_page = rows_after_page <= 1;
    let end = if is_last_page {
        row_count
    } else {
        start + max_rows
    };
    Ok(Some(start..end))
}

/// Builds a success response whose JSON body contains maps with message queues as their keys. The
/// format of these keys depends on the requester's programming language, so that the requester can
/// read them.
pub(crate) fn ok_keyed<T: serde::Serialize>(
    request: &RemotingCommand,
    body: &T,
) -> RequestHandlerResult {
    let text = json::to_vec(
        body,
        MessageQueueJsonKeyStyle::for_language(request.language),
    );
    Ok(RemotingCommand::response(response_code::SUCCESS).with_body(text))
}

/// The error for an invalid value: INVALID_PARAMETER, as in upstream.
pub(crate) fn invalid(remark: impl Into<String>) -> RequestError {
    RequestError::new(response_code::INVALID_PARAMETER, remark)
}

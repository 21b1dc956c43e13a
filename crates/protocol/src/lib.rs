//! The RocketMQ remoting protocol as pure functions over data, without sockets, clocks or tasks.
//!
//! ```
//! use protocol::{RemotingCommand, request_code};
//!
//! let request = RemotingCommand::request(request_code::PULL_MESSAGE).with_ext("topic", "orders");
//! let frame = request.to_frame();
//! // The first four bytes are the length of the rest.
//! let decoded = RemotingCommand::decode(&frame[4..])?;
//! assert_eq!(decoded.ext("topic"), Some("orders"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod body;
pub mod command;
pub mod compression;
pub mod constants;
pub mod controller;
pub mod ext;
pub mod file_checksum;
pub mod frame;
pub mod header;
mod header_view;
pub mod health;
pub mod json;
pub mod language;
pub mod lite;
pub mod message;
pub mod namespace;
pub mod placement;
pub mod pull;
pub mod quota;
mod registration;
pub mod remark;
pub mod request_code;
pub mod response_code;
pub mod static_topic;
mod text;
pub mod trace;
pub mod wording;

pub use command::RemotingCommand;
pub use ext::{CustomHeaderError, ExtFields};
pub use frame::{DecodeError, FLAG_ONEWAY, FLAG_RESPONSE, MAX_FRAME, SerializeType};
pub use header_view::header_cache::RemotingHeaderCache;
pub use header_view::{ExtFieldsIter, RemotingHeaderView, send};
pub use language::LanguageCode;
pub use text::EscapedHeaderText;

/// The version number that is sent in every frame. It stands for upstream's `V4_9_8`. Clients use
/// this number to find out which features a broker supports. The number is therefore chosen to
/// match the supported features, and is unrelated to this project's own release number.
pub const VERSION: i32 = 409;

/// Returns the protocol's version number for a RocketMQ release such as `5.3.3`, or `None` if there
/// is no version number for that release.
pub fn version_number(release: &str) -> Option<i32> {
    const V4_0_0: i32 = 213;
    let mut parts = release.split(['.', '-']).map(str::parse::<u8>);
    // Read the three one-digit parts as one number, such as 533 for `5.3.3`.
    let mut next_digit = || parts.next()?.ok().filter(|part| *part < 10).map(i32::from);
    let digits = next_digit()? * 100 + next_digit()? * 10 + next_digit()?;

    // Each release takes two version numbers: one for its snapshot, and one for the final release.
    (400..600)
        .contains(&digits)
        .then(|| (digits - 400) * 2 + V4_0_0)
}

/// Returns the name of a version number, like upstream's `MQVersion.getVersionDesc`. Since 4.0,
/// every release has two numbers: one for its snapshot and one for the final release.
pub fn version_name(version: i32) -> String {
    const V4_0_0_SNAPSHOT: i32 = 212;
    const LAST: i32 = 611;

    if version < V4_0_0_SNAPSHOT {
        return "V3".to_owned();
    }
    if version > LAST {
        return "HIGHER_VERSION".to_owned();
    }

    // The digits of `release` are the major, minor and patch version: 533 is `5.3.3`.
    let release = (version - V4_0_0_SNAPSHOT) / 2 + 400;
    let is_final = version % 2 == 1;
    let suffix = if is_final { "" } else { "_SNAPSHOT" };
    let major = release / 100;
    let minor = release / 10 % 10;
    let patch = release % 10;
    format!("V{major}_{minor}_{patch}{suffix}")
}

#[cfg(test)]
mod tests;

//! Configuration in the forms that Apache RocketMQ's servers accept: [`properties`] files, command
//! lines ([`start_command`], [`jvm_args`]) and Java [`system_properties`].
//!
//! ```
//! use config::properties::Properties;
//!
//! let file = Properties::parse(b"# broker.conf\nbrokerName = broker-a\n")?;
//! assert_eq!(file.get("brokerName"), Some("broker-a"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod broker;
pub mod jvm_args;
pub mod key;
pub mod listeners;
pub mod namesrv;
pub mod properties;
pub mod start_command;
pub mod system_properties;
mod upstream_defaults;

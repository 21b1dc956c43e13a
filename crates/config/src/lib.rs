//! Configuration in the forms that Apache RocketMQ's servers accept: [`properties`] files, command
//! lines ([`start_line`]) and Java [`system_properties`].

pub mod properties;
pub mod start_line;
pub mod system_properties;

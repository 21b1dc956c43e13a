//! Configuration in the forms that Apache RocketMQ's servers accept: [`properties`] files, command
//! lines ([`jvm_args`]) and Java [`system_properties`].

pub mod broker;
pub mod jvm_args;
pub mod key;
pub mod namesrv;
pub mod properties;
pub mod system_properties;

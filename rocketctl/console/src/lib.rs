//! The console: web pages that show a cluster. If changes are enabled, the pages can also change
//! the cluster.
//!
//! `cache` queries name servers and brokers, and shares their responses between all browsers.
//! `pages` builds the data of each page from these responses, in pure functions. `web` serves this
//! data as HTML or JSON.

mod cache;
mod consumers;
mod health_check;
mod pages;
mod redaction;
mod web;

pub use health_check::check_health;
pub use web::{
    AuthProxySettings, ConsoleSettings, DEFAULT_PORT, HeaderName, IpNet, ParseIpNetworkError,
    is_valid_base_path, network, serve,
};

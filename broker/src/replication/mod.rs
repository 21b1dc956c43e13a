//! Who leads a broker group, and how its log is copied.

pub(crate) mod acting_master;
pub mod dledger;
pub mod ha;
mod log_health;

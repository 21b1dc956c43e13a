//! Leadership of a broker group, and replication of its log.

pub(crate) mod acting_master;
pub mod dledger;
pub mod ha;
mod log_health;
pub(crate) mod repair;

//! Messages that are delivered later, either after the delay of a delay level or at a specific
//! time.

pub mod delivery;
pub mod schedule;
pub mod timer_shares;
pub mod timers;

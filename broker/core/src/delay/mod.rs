//! Messages that are delivered later: by delay level, or at a time of their own.

pub mod delivery;
pub mod schedule;
pub mod timers;

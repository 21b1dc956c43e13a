//! Handles messages from producers. The functions here return data, not frames, except that send
//! responses are written from a prepared template.

pub(crate) mod put;
pub(crate) mod quotas;
pub(crate) mod recall;

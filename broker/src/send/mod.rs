//! Messages from producers. Functions here return data, not frames, except that responses to sends
//! are written from a prepared template.

pub(crate) mod put;
pub(crate) mod quotas;
pub(crate) mod recall;

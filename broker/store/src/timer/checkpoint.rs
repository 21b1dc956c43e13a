//! The progress of timer messages in Apache's format (upstream `TimerCheckpoint`).

use crate::commit_log::record::i64_at;

/// The content of `config/timercheck` and of the response to GET_TIMER_CHECK_POINT (60).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimerCheckpoint {
    /// Messages that were due before this time (in ms) have been delivered.
    pub last_read_time_ms: i64,
    /// The timer log is on disk up to this position.
    pub timer_log_flush_pos: i64,
    /// The offset in the timer topic's queue up to which messages have been added to the timer
    /// wheel.
    pub timer_queue_offset: i64,
    /// On a slave, the `timer_queue_offset` of its master.
    pub master_timer_queue_offset: i64,
    /// `stateVersion` of the checkpoint's `DataVersion`.
    pub state_version: i64,
    /// Time of the checkpoint's `DataVersion`, in milliseconds since the epoch.
    pub version_timestamp: i64,
    /// Change counter of the checkpoint's `DataVersion`.
    pub version_counter: i64,
}

impl TimerCheckpoint {
    /// Encoded length in bytes: seven 64-bit fields.
    pub const LEN: usize = 56;

    /// The fields in upstream's order, big-endian.
    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        let fields = [
            self.last_read_time_ms,
            self.timer_log_flush_pos,
            self.timer_queue_offset,
            self.master_timer_queue_offset,
            self.state_version,
            self.version_timestamp,
            self.version_counter,
        ];
        let (chunks, _) = bytes.as_chunks_mut();
        for (chunk, field) in chunks.iter_mut().zip(fields) {
            *chunk = field.to_be_bytes();
        }
        bytes
    }

    /// Decodes a checkpoint, or returns `None` if `bytes` is too short. The last three fields are
    /// optional, because older brokers do not send them.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let optional_field = |position| i64_at(bytes, position).unwrap_or(0);
        Some(Self {
            last_read_time_ms: i64_at(bytes, 0)?,
            timer_log_flush_pos: i64_at(bytes, 8)?,
            timer_queue_offset: i64_at(bytes, 16)?,
            master_timer_queue_offset: i64_at(bytes, 24)?,
            state_version: optional_field(32),
            version_timestamp: optional_field(40),
            version_counter: optional_field(48),
        })
    }
}

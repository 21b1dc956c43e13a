//! One unit of a queue: where its record is, and a hash of its tag.

use super::*;

/// One entry of a queue, which points to a record in the log. It is stored in 20 bytes:
///
/// | physicalOffset 8 | size 4 | tagsCode 8 |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CqUnit {
    pub(crate) phy_offset: i64,
    pub(crate) size: i32,
    pub(crate) tags_code: i64,
}

impl CqUnit {
    pub(crate) const FILLER: Self = Self {
        phy_offset: 0,
        size: FILLER_SIZE,
        tags_code: 0,
    };

    /// The unit that points to `record`.
    pub(crate) fn of(record: &StoredRecord<'_>, delay_levels_ms: &[i64]) -> Self {
        Self {
            phy_offset: record.phy_offset as i64,
            size: record.size as i32,
            tags_code: record.tags_code(delay_levels_ms),
        }
    }

    pub(crate) fn encode(self) -> [u8; UNIT] {
        let mut bytes = [0; UNIT];
        bytes[..8].copy_from_slice(&self.phy_offset.to_be_bytes());
        bytes[8..12].copy_from_slice(&self.size.to_be_bytes());
        bytes[12..].copy_from_slice(&self.tags_code.to_be_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; UNIT]) -> Self {
        Self {
            phy_offset: i64::from_be_bytes(std::array::from_fn(|index| bytes[index])),
            size: i32::from_be_bytes(std::array::from_fn(|index| bytes[8 + index])),
            tags_code: i64::from_be_bytes(std::array::from_fn(|index| bytes[12 + index])),
        }
    }

    /// Whether this entry has been written, either as a real unit or as a filler. False for the
    /// zeros in the unused part of a file.
    pub(crate) fn is_written(self) -> bool {
        self.phy_offset >= 0 && self.size > 0
    }

    pub(crate) fn is_filler(self) -> bool {
        self.size == FILLER_SIZE
    }

    /// The position in the log after the unit's record, or 0 for a filler, which has no record.
    pub(super) fn end(self) -> u64 {
        if self.is_filler() {
            0
        } else {
            self.phy_offset.saturating_add(i64::from(self.size)).max(0) as u64
        }
    }
}

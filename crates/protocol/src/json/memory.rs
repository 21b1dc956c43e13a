//! Estimates the memory that a JSON document takes while it is decoded. The estimates cover both
//! the tree of values and the typed body that is built from that tree.

use serde_json::Value;

use super::JsonError;

/// The base estimate for the memory of every JSON value. It covers the value's slots in the growing
/// lists or maps that hold it.
pub(super) const VALUE_BYTES: usize = 128;
/// The additional cost of an object: the first node of its map.
pub(super) const OBJECT_BYTES: usize = 768;
/// The estimated memory that one struct takes in a growing list of the decoded body.
const STRUCT_SLOT_BYTES: usize = 384;
/// The additional cost of an array: the minimum capacity of its list.
pub(super) const ARRAY_BYTES: usize = 128;

/// The estimated memory of a text, as a multiple of its length. One copy is in the tree of JSON
/// values, and another is in the typed body. The second copy counts double: if it is made by
/// converting an array or object to text, it can have twice the capacity that it needs.
const TEXT_COPIES: usize = 3;
/// The additional cost of a byte of text that may become longer during decoding. An invalid UTF-8
/// byte is replaced by three bytes. A control character is escaped with six bytes if its object is
/// converted to text.
const GROWING_BYTE_BYTES: usize = 16;

/// Each reference (`$ref`) is replaced by a copy of its target. Together, the copies may take this
/// many times as much memory as the document itself. This keeps the time and memory for a document
/// proportional to its length.
const MAX_REFERENCE_GROWTH: usize = 16;
/// The maximum memory for the copies that replace the references of one document.
const MAX_REFERENCED_BYTES: usize = 64 << 20;

/// Converts an estimate of the memory use into an upper bound of the real use. The real use exceeds
/// the estimate while a list is moved to a larger allocation, and if the typed body keeps a copy of
/// a part of the tree.
pub(super) const fn peak_of(estimated_bytes: usize) -> usize {
    estimated_bytes / 2 * 3
}

/// The cost of a key or string.
pub(super) fn of_text(text: &[u8]) -> usize {
    let can_grow = |byte: &&u8| !matches!(byte, b' ' | b'!' | b'#'..=b'~');
    let growing_count = text.iter().filter(can_grow).count();
    text.len() * TEXT_COPIES + growing_count * GROWING_BYTE_BYTES
}

/// The additional memory that `item` takes as an element of an array, where it may be decoded into
/// a struct. Not only an object can become a struct: an empty array or a blank string is read like
/// an empty object. So arrays and blank strings are charged for a struct and for an object.
pub(super) fn of_slot(item: &Value) -> usize {
    match item {
        Value::Object(_) => STRUCT_SLOT_BYTES,
        Value::Array(_) => STRUCT_SLOT_BYTES + OBJECT_BYTES,
        Value::String(text) if super::typed::is_blank(text) => STRUCT_SLOT_BYTES + OBJECT_BYTES,
        _ => 0,
    }
}

/// The cost of a copy of `value`, including everything that it contains.
pub(super) fn of_tree(value: &Value) -> usize {
    let of_member = |(key, member): (&String, &Value)| of_text(key.as_bytes()) + of_tree(member);
    let of_item = |item: &Value| of_slot(item) + of_tree(item);
    let content_bytes = match value {
        Value::Object(members) => OBJECT_BYTES + members.iter().map(of_member).sum::<usize>(),
        Value::Array(items) => ARRAY_BYTES + items.iter().map(of_item).sum::<usize>(),
        Value::String(text) => of_text(text.as_bytes()),
        _ => 0,
    };
    VALUE_BYTES + content_bytes
}

/// Tracks the estimated memory of one request against a limit.
pub(crate) struct MemoryAllowance {
    used_bytes: usize,
    max_bytes: usize,
}

impl MemoryAllowance {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            used_bytes: 0,
            max_bytes,
        }
    }

    /// Adds `bytes` to the memory in use. Fails if that exceeds the limit.
    pub(crate) fn charge(&mut self, bytes: usize) -> Result<(), JsonError> {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        if self.used_bytes > self.max_bytes {
            let max_bytes = self.max_bytes;
            return Err(JsonError::TooLarge { max_bytes });
        }
        Ok(())
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    /// Releases everything that was charged since [`Self::used_bytes`] returned `used_bytes`.
    pub(super) fn release_to(&mut self, used_bytes: usize) {
        debug_assert!(used_bytes <= self.used_bytes);
        self.used_bytes = used_bytes;
    }

    /// Returns the limit on the document's memory after each reference (`$ref`) has been replaced
    /// by a copy of its target. The limit depends on the memory used so far, so call this after the
    /// whole text has been charged.
    pub(super) fn max_bytes_with_references(&self) -> usize {
        let growth_bytes = self.used_bytes.saturating_mul(MAX_REFERENCE_GROWTH);
        let resolved_bytes = self.used_bytes + growth_bytes.min(MAX_REFERENCED_BYTES);
        self.max_bytes.min(resolved_bytes)
    }

    /// Returns a copy whose limit is [`Self::max_bytes_with_references`].
    pub(super) fn for_references(&self) -> Self {
        Self {
            used_bytes: self.used_bytes,
            max_bytes: self.max_bytes_with_references(),
        }
    }
}

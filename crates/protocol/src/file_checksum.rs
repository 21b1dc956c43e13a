//! The checksum of the JSON files that our servers write.
//!
//! The checksum is the first field of the file's object, and covers all bytes after that field.
//! Apache's servers ignore the field, and drop it when they rewrite the file. A person who edits
//! the file must remove the field.

use serde::de::IgnoredAny;

use crate::json::{self, JsonError};

/// The name of the field that holds the checksum.
pub const FIELD: &str = "checksum";
/// The beginning of every text that [`add`] returns.
const PREFIX: &str = "{\"checksum\":";

/// Who has written a file that is not corrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOrigin {
    /// The file has a correct checksum.
    Own,
    /// The file is valid JSON without a checksum, so another program or a person wrote it.
    Foreign,
}

/// Why a file counts as corrupted.
#[derive(Debug, thiserror::Error)]
pub enum FileCorruption {
    /// The file has a checksum that does not match its content.
    #[error("its checksum is wrong")]
    WrongChecksum,
    /// The file has no checksum, and is not JSON.
    #[error(transparent)]
    Malformed(#[from] JsonError),
}

/// Inserts a checksum as the first field of the JSON `object`, which must have at least one field.
pub fn add(object: &str) -> String {
    let fields = object.strip_prefix('{').unwrap_or(object);
    let checksum = crc32fast::hash(fields.as_bytes());
    format!("{PREFIX}{checksum},{fields}")
}

/// Verifies the content of a JSON file.
///
/// # Errors
///
/// If the file is corrupted, or was edited without removing its checksum.
pub fn verify(file: &[u8]) -> Result<FileOrigin, FileCorruption> {
    // The number is checked even without the prefix. Otherwise a flipped bit in the name of the
    // field would make the file foreign, and a foreign file overrides other copies of its content.
    let has_matching_number = file.get(PREFIX.len()..).is_some_and(begins_with_checksum);
    if has_matching_number && file.starts_with(PREFIX.as_bytes()) {
        return Ok(FileOrigin::Own);
    }
    if has_matching_number || is_first_field_checksum(file) {
        return Err(FileCorruption::WrongChecksum);
    }

    json::from_slice::<IgnoredAny>(file)?;
    Ok(FileOrigin::Foreign)
}

/// Whether `text` consists of a number, a comma, and bytes whose checksum is that number.
fn begins_with_checksum(text: &[u8]) -> bool {
    let mut parts = text.splitn(2, |byte| *byte == b',');
    let (Some(number), Some(fields)) = (parts.next(), parts.next()) else {
        return false;
    };
    number == crc32fast::hash(fields).to_string().as_bytes()
}

/// Whether the first field is [`FIELD`], even if an editor has reformatted the file.
fn is_first_field_checksum(file: &[u8]) -> bool {
    file.split(|byte| *byte == b'"').nth(1) == Some(FIELD.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edited_file_is_foreign_only_without_its_checksum() {
        let own = add(r#"{"a":{0:1}}"#);
        assert_eq!(verify(own.as_bytes()).unwrap(), FileOrigin::Own);
        assert_eq!(verify(br#"{"a":{0:2}}"#).unwrap(), FileOrigin::Foreign);

        for edited in [own.replace("0:1", "0:2"), own.replace('{', "{\n  ")] {
            let result = verify(edited.as_bytes());
            assert!(matches!(result, Err(FileCorruption::WrongChecksum)));
        }
    }
}

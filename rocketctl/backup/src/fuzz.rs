//! Decodes random bytes as a manifest. The fuzzer in `tests/fuzz/` calls [`manifest`] indefinitely,
//! and the test below calls it a limited number of times.

use crate::manifest::{BackupManifest, NamedBackup, checksum};
use crate::plan;

/// Decodes `bytes` as a backup manifest with a correct checksum. If the manifest is accepted,
/// checks that the next backup can be planned from it, and that it can be encoded again.
pub fn manifest(bytes: &[u8]) {
    let _ = serde_json::from_slice::<NamedBackup>(bytes);
    let name = format!("backups/1-{}", checksum(bytes));
    let Ok(manifest) = BackupManifest::decode(&name, bytes) else {
        return;
    };

    let start = manifest.start();
    let size = manifest.segment_size;
    let total: u64 = manifest.objects().map(|(_, object)| object.length).sum();
    let tail = plan::tail(start, manifest.end_phy_offset, size);
    let saved_end = manifest.log.last().map_or(start, |part| part.range().end);
    // In a real backup, the end of the log comes from the store. Here, choose a small end position,
    // so that a huge position in the manifest does not result in a huge number of parts.
    let end = saved_end.min(1 << 12) + 1;
    let parts = plan::plan_parts(&manifest.log, start, end, size, plan::MAX_PART);
    std::hint::black_box((total, tail, parts));

    let (name, written) = manifest.encode().unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(BackupManifest::decode(&name, &written), Ok(manifest));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::manifest::VERSION;

    const NUMBER: &str = "([0-9]{1,2}|9223372036854775807|18446744073709551615)";

    proptest! {
        #[test]
        fn any_manifest(size in NUMBER, end in NUMBER, parts in prop::collection::vec((NUMBER, NUMBER), 0..4)) {
            let parts: Vec<String> = parts
                .iter()
                .map(|(from, length)| format!(r#"{{"from":{from},"since":1,"length":{length},"sha256":""}}"#))
                .collect();
            let head = format!(r#""version":{VERSION},"time":1,"segmentSize":{size},"end":{end}"#);
            let json = format!(r#"{{{head},"tail":"","log":[{}],"files":{{}}}}"#, parts.join(","));
            super::manifest(json.as_bytes());
        }
    }
}

//! The decisions made during a backup or a restore, as functions over plain data.

use std::collections::HashSet;
use std::ops::Range;

use protocol::file_checksum::{self, FileOrigin};

use crate::manifest::{BackupCommitLogPart, BackupManifest, object_name, object_time};

/// The maximum size of a CommitLog part, in bytes. Each part is stored as one object in the backup.
/// Two parts are held in memory at once.
pub const MAX_PART: u64 = 64 << 20;
/// The number of bytes at the end of a backed-up log that are compared with a store, to check that
/// the store's log continues the backed-up log.
const TAIL: u64 = 4096;
/// The assumed upper bound on the time between storing a message and syncing it to disk. A backup
/// includes only synced messages, so it may lack messages that are younger than this. The value is
/// well above the broker's `flushCommitLogThoroughInterval` of 10 s.
const SYNC_DELAY_MS: i64 = 60_000;

/// Returns the range of the last `TAIL` bytes of a log that spans `start..end`. The range is
/// shortened if necessary, so that it lies within one log file.
pub fn tail(start: u64, end: u64, segment_size: u64) -> Range<u64> {
    if end == 0 || segment_size == 0 {
        return end..end;
    }

    let last_byte = end - 1;
    let file_start = last_byte - last_byte % segment_size;
    end.saturating_sub(TAIL).max(file_start).max(start)..end
}

/// The position at which the log file that contains `position` starts.
pub(crate) fn file_start(position: u64, segment_size: u64) -> u64 {
    position - position % segment_size
}

/// The positions that two ranges have in common, if there are any.
pub(crate) fn overlap(a: &Range<u64>, b: &Range<u64>) -> Option<Range<u64>> {
    let common = a.start.max(b.start)..a.end.min(b.end);
    (!common.is_empty()).then_some(common)
}

/// Normalizes bytes of a log, so that they can be compared with a backup.
///
/// A restore changes the frame headers in the log of a dledger group. Normalization hides these
/// changes, so that the restored log is still recognized as a continuation of the earlier backups.
pub(crate) fn normalized(bytes: &[u8], is_dledger: bool) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    if is_dledger {
        store::normalize_dledger_log(&mut bytes);
    }
    bytes
}

/// Finds the backup part that contains `position`, and returns the log position at which that part
/// ends when it is full. Each log file is divided into parts of `max_part` bytes, and the last part
/// of a file may be shorter.
fn end_of_full_part(position: u64, segment_size: u64, max_part: u64) -> u64 {
    let file_start = position - position % segment_size;
    let offset_in_file = position - file_start;
    file_start + (offset_in_file - offset_in_file % max_part + max_part).min(segment_size)
}

/// Decides which bytes of a commit log to upload. The log spans `start..end`, in files of
/// `segment_size` bytes. A backup stores the log in *parts*, and already has `saved_parts`. A part
/// is *full* if it has `max_part` bytes or reaches the end of a log file.
///
/// Returns how many of the first `saved_parts` are kept, and the log ranges of the new parts that
/// follow them.
///
/// The last saved part may not be full. It is then merged with the new bytes and uploaded again in
/// two cases:
///
/// - The new bytes fill the part.
/// - The new bytes are more than half as long as the part.
///
/// Merging keeps the number of small parts low. A full part is never uploaded again.
pub fn plan_parts(
    saved_parts: &[BackupCommitLogPart],
    start: u64,
    end: u64,
    segment_size: u64,
    max_part: u64,
) -> (usize, Vec<Range<u64>>) {
    let mut kept_count = saved_parts.len();
    let mut position = saved_parts.last().map_or(start, |part| part.range().end);
    if position >= end || segment_size == 0 {
        return (kept_count, Vec::new());
    }

    // The bytes to upload are `position..end`. Merging a saved part moves `position` back to the
    // start of that part. The part before it is then the last one, and may be merged too.
    while let Some(last_part) = saved_parts[..kept_count].last() {
        let full_part_end = end_of_full_part(last_part.start_phy_offset, segment_size, max_part);
        let is_full = position >= full_part_end;
        if is_full {
            break;
        }

        let new_bytes_fill_part = end >= full_part_end;
        let should_merge = new_bytes_fill_part || 2 * (end - position) > last_part.object.length;
        if !should_merge {
            break;
        }

        position = last_part.start_phy_offset;
        kept_count -= 1;
    }

    // Split the bytes to upload at the boundaries of full parts.
    let mut ranges = Vec::new();
    while position < end {
        let part_end = end_of_full_part(position, segment_size, max_part).min(end);
        ranges.push(position..part_end);
        position = part_end;
    }
    (kept_count, ranges)
}

/// Chooses two backups from which to restore the state at `time_ms`. If `time_ms` is `None`, the
/// newest state is restored. `times` are the sorted times of all backups.
///
/// Returns two indices into `times`. The first selects the backup for topics, groups and offsets.
/// That backup must not be newer than `time_ms`. The second selects the backup for the log. That
/// backup must contain all messages stored until `time_ms`. Returns `None` if all backups are newer
/// than `time_ms`.
pub fn choose_metadata_and_log(times: &[i64], time_ms: Option<i64>) -> Option<(usize, usize)> {
    let newest = times.len().checked_sub(1)?;
    let Some(time_ms) = time_ms else {
        return Some((newest, newest));
    };
    let state_index = times
        .partition_point(|time| *time <= time_ms)
        .checked_sub(1)?;
    let log_index = times.partition_point(|time| *time < time_ms.saturating_add(SYNC_DELAY_MS));
    Some((state_index, log_index.min(newest)))
}

/// How many bytes at the start of a segment are compared to tell two logs apart. They hold the
/// header of the first record, with its checksum, hosts and timestamps.
pub(crate) const RECORD_HEADER_BYTES: u64 = 88;
/// How many bytes at the start of a segment are compared to tell two Raft logs apart. One record
/// header is not enough, because all Raft logs begin with the same entries.
///
/// A backup contains only committed entries. So all backups of one group have the same bytes here,
/// after the bytes have been [`normalized`].
pub(crate) const RAFT_HEAD_BYTES: u64 = 1 << 20;

/// Describes how recent one broker's backup is, for comparison with the other brokers of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreCandidateFreshness {
    /// The end of the saved log.
    pub end_phy_offset: u64,
    /// The version of the saved users file. Among backups with the same log, a restore prefers the
    /// one with the newest version.
    ///
    /// The versions can differ because a slave copies the users file some seconds after the log.
    /// The file matters because it is the only source of the users' permissions if a cluster is
    /// restored with new Secrets.
    pub users_file_version: i64,
    /// The time at which the consumer offsets were saved.
    pub consumer_offsets_time_ms: i64,
}

/// Chooses among the backups of all brokers of a group, and returns the index of the backup whose
/// log reaches furthest. Ties are broken by the newest users file, and then by the newest consumer
/// offsets. Log positions are comparable across all backups of a group.
pub fn most_complete(candidates: &[RestoreCandidateFreshness]) -> Option<usize> {
    candidates
        .iter()
        .enumerate()
        .max_by_key(|(_, candidate)| {
            (
                candidate.end_phy_offset,
                candidate.users_file_version,
                candidate.consumer_offsets_time_ms,
            )
        })
        .map(|(index, _)| index)
}

/// Returns the stored objects that no backup needs any more. `kept` holds the named backups that
/// remain. `oldest` is the oldest of the other remaining backups.
///
/// The backups that use an object always form an unbroken series, which begins with the backup that
/// uploaded the object. So if an object was uploaded before `oldest` and `oldest` does not use it,
/// no later backup uses it either.
pub fn unused<'a>(
    names: impl Iterator<Item = &'a str>,
    oldest: &BackupManifest,
    kept: &[BackupManifest],
) -> Vec<&'a str> {
    let used: HashSet<String> = kept
        .iter()
        .chain([oldest])
        .flat_map(BackupManifest::objects)
        .map(|(name, _)| name)
        .collect();
    let is_unused = |name: &&str| {
        object_time(name).is_some_and(|time| time < oldest.time) && !used.contains(*name)
    };
    names.filter(is_unused).collect()
}

/// Merges the JSON table `table` of two files: rows that exist only in the file `newer` are added
/// to the file `older`.
///
/// Returns the new content of `older`, or `None` if that file should stay unchanged. The file stays
/// unchanged if there are no rows to add, or if one of the files is corrupted or has no such table.
///
/// The file also stays unchanged if both files begin with a checksum. Such files come from a broker
/// that also keeps the table in its commit log, and that should load the table from there. If the
/// file were changed, the broker would load the table from the file instead.
pub fn add_rows(older: &[u8], newer: &[u8], table: &str) -> Option<Vec<u8>> {
    let older_origin = file_checksum::verify(older).ok()?;
    let newer_origin = file_checksum::verify(newer).ok()?;
    if older_origin == FileOrigin::Own && newer_origin == FileOrigin::Own {
        return None;
    }

    let mut older_json: serde_json::Value = serde_json::from_slice(older).ok()?;
    let mut newer_json: serde_json::Value = serde_json::from_slice(newer).ok()?;
    let rows = older_json.get_mut(table)?.as_object_mut()?;
    let older_row_count = rows.len();
    for (key, row) in std::mem::take(newer_json.get_mut(table)?.as_object_mut()?) {
        rows.entry(key).or_insert(row);
    }

    if rows.len() == older_row_count {
        return None;
    }
    older_json.as_object_mut()?.remove(file_checksum::FIELD);
    serde_json::to_vec_pretty(&older_json).ok()
}

/// Removes the passwords from a users file if the broker's log also contains them in encrypted
/// form. Returns `None` if the file is damaged, because a damaged file may contain anything,
/// including passwords.
pub(crate) fn without_logged_passwords(file: Vec<u8>) -> Option<Vec<u8>> {
    file_checksum::verify(&file).ok()?;
    let mut table: serde_json::Value = serde_json::from_slice(&file).ok()?;
    if table["passwordLocation"] != "fileAndLog" {
        return Some(file);
    }
    table["passwordLocation"] = "log".into();
    for user in table.get_mut("users")?.as_array_mut()? {
        *user.get_mut("password")? = "".into();
    }

    table.as_object_mut()?.remove(file_checksum::FIELD);
    let text = serde_json::to_string_pretty(&table).ok()?;
    Some(file_checksum::add(&text).into_bytes())
}

/// Returns the name of the backup object that holds the store file at `path`.
pub(crate) fn file_name(manifest: &BackupManifest, path: &str) -> Option<String> {
    let object = manifest.files.get(path)?;
    Some(object_name(object.backup_time_ms, path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::BackupObjectDescriptor;

    fn part(range: Range<u64>, backup_time_ms: i64) -> BackupCommitLogPart {
        BackupCommitLogPart {
            start_phy_offset: range.start,
            object: BackupObjectDescriptor {
                backup_time_ms,
                length: range.end - range.start,
                sha256: String::new(),
            },
        }
    }

    #[test]
    fn parts_are_few_and_full_ones_are_uploaded_once() {
        const SEGMENT: u64 = 1_000;
        const PART: u64 = 400;
        for step in [1, 7, 130, 999, 2_500] {
            let mut parts = Vec::<BackupCommitLogPart>::new();
            let mut uploaded = 0;
            let mut end = 0;
            for round in 1.. {
                end += step;
                let (keep, ranges) = plan_parts(&parts, 0, end, SEGMENT, PART);
                for kept in &parts[keep..] {
                    assert!(kept.object.length < PART, "a full part is uploaded again");
                }

                parts.truncate(keep);
                uploaded += ranges.iter().map(|r| r.end - r.start).sum::<u64>();
                parts.extend(ranges.into_iter().map(|range| part(range, round)));
                let mut at = 0;
                for one in &parts {
                    assert_eq!(one.start_phy_offset, at);
                    at = one.range().end;
                    assert_eq!(
                        one.start_phy_offset / SEGMENT,
                        (at - 1) / SEGMENT,
                        "in two files"
                    );
                }

                assert_eq!(at, end);
                // Each log file has 3 full parts. In addition, there are up to log2(400) + 1
                // smaller parts, where 400 is `PART`.
                assert!(parts.len() as u64 <= end / SEGMENT * 3 + 2 + 9);
                if end > 10 * SEGMENT {
                    break;
                }
            }

            assert!(uploaded <= 10 * end, "{uploaded} for {end}");
            assert_eq!(
                plan_parts(&parts, 0, end, SEGMENT, PART),
                (parts.len(), vec![])
            );
        }
    }

    #[test]
    fn a_point_in_time_restore_uses_older_offsets_and_a_newer_log() {
        let times = [100_000, 200_000, 300_000, 400_000];
        for (at, expected) in [
            (None, Some((3, 3))),
            (Some(99_999), None),
            (Some(100_000), Some((0, 1))),
            (Some(250_000), Some((1, 3))),
            (Some(239_999), Some((1, 2))),
            (Some(999_999), Some((3, 3))),
        ] {
            assert_eq!(choose_metadata_and_log(&times, at), expected, "{at:?}");
        }
        assert_eq!(choose_metadata_and_log(&[], None), None);
    }

    #[test]
    fn the_longest_log_of_a_group_wins() {
        let of = |end_phy_offset, time_ms| RestoreCandidateFreshness {
            end_phy_offset,
            consumer_offsets_time_ms: time_ms,
            users_file_version: 0,
        };
        let master = RestoreCandidateFreshness {
            users_file_version: 1,
            ..of(7, 3)
        };
        assert_eq!(most_complete(&[master, of(7, 4)]), Some(0));
        assert_eq!(most_complete(&[]), None);
        assert_eq!(most_complete(&[of(5, 9), of(7, 3), of(7, 4)]), Some(2));
    }

    #[test]
    fn only_objects_that_no_remaining_backup_uses_are_deleted() {
        let oldest = BackupManifest {
            time: 20,
            log: vec![part(0..5, 10), part(5..9, 20)],
            ..BackupManifest::default()
        };
        let kept = [
            oldest.log[0].name(),
            oldest.log[1].name(),
            object_name(21, "x"),
            "backups/000000000000010-0".to_owned(),
        ];
        let gone = [part(0..2, 9).name(), object_name(19, "config/topics.json")];
        let names = kept.iter().chain(&gone).map(String::as_str);
        assert_eq!(unused(names, &oldest, &[]), gone);

        let older = BackupManifest {
            time: 9,
            log: vec![part(0..2, 9)],
            ..BackupManifest::default()
        };
        let names = kept.iter().chain(&gone).map(String::as_str);
        assert_eq!(unused(names, &oldest, &[older]), gone[1..]);
    }

    #[test]
    fn topics_that_were_created_since_are_added() {
        let older = br#"{"v":1,"t":{"a":1}}"#;
        let both = add_rows(older, br#"{"v":2,"t":{"a":2,"b":3}}"#, "t").unwrap();
        let both: serde_json::Value = serde_json::from_slice(&both).unwrap();
        assert_eq!(both, serde_json::json!({"v": 1, "t": {"a": 1, "b": 3}}));
        assert_eq!(add_rows(older, br#"{"t":{}}"#, "t"), None);
        assert_eq!(add_rows(older, b"{", "t"), None);

        let logged = file_checksum::add(r#"{"t":{"b":3}}"#);
        let older_logged = file_checksum::add(r#"{"t":{}}"#);
        assert!(add_rows(older, logged.as_bytes(), "t").is_some());
        assert_eq!(
            add_rows(older_logged.as_bytes(), logged.as_bytes(), "t"),
            None
        );
        let merged = add_rows(older_logged.as_bytes(), older, "t").unwrap();
        assert_eq!(file_checksum::verify(&merged).unwrap(), FileOrigin::Foreign);
    }

    #[test]
    fn a_users_file_gets_a_new_checksum_only_if_it_is_intact() {
        let text = r#"{"passwordLocation":"fileAndLog","users":[{"username":"a","password":"p"}]}"#;
        let file = file_checksum::add(text);
        let saved = without_logged_passwords(file.clone().into_bytes()).unwrap();
        assert_eq!(file_checksum::verify(&saved).unwrap(), FileOrigin::Own);

        let corrupted = file.replace(r#""a""#, r#""c""#);
        assert_eq!(without_logged_passwords(corrupted.into_bytes()), None);
    }

    #[test]
    fn the_tail_is_within_the_last_file() {
        assert_eq!(tail(0, 0, 0), 0..0);
        assert_eq!(tail(0, 100, 10_000), 0..100);
        assert_eq!(tail(0, 20_000, 10_000), 20_000 - TAIL..20_000);
        assert_eq!(tail(0, 20_007, 10_000), 20_000..20_007);
    }
}

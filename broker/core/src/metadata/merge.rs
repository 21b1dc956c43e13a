//! Merges the consumer offsets of a master and its slaves. These functions work on plain tables,
//! without I/O or locks.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use protocol::body::ConsumerOffsetSerializeWrapper;

/// Offsets of one group on one topic, by queue.
type OffsetsByQueue = BTreeMap<i32, i64>;
/// Offsets with keys `topic@group`, as in responses to GET_ALL_CONSUMER_OFFSET (43).
pub type ConsumerOffsetTable = BTreeMap<String, OffsetsByQueue>;

/// A placeholder for a missing offset. It is used, for example, if the master had no offset for a
/// queue when a consumer committed one to a slave.
pub const NO_OFFSET: i64 = -1;

/// Merges the master's consumer offsets into a slave's `local` offsets, for one consumer group on
/// one topic. Returns the offsets that the slave keeps.
///
/// A local offset is normally a *copy* of the master's offset. But consumers can also commit to the
/// slave, for example while the master is down. Such a *slave commit* is kept until the master's
/// offset reaches it, or until the master's offset is reset or deleted.
///
/// - `commit_bases` has an entry for each queue with a slave commit. The value is the *base*: the
///   master's offset as this slave last knew it. This function keeps the bases up to date.
/// - `master` has the offsets of the master's current response.
/// - `previous_master` has the offsets of the master's previous response, and shows which offsets
///   have changed on the master. It is `None` after the master was unreachable. All of the master's
///   offsets then count as unchanged.
pub fn from_master(
    local: &OffsetsByQueue,
    commit_bases: &mut OffsetsByQueue,
    previous_master: Option<&OffsetsByQueue>,
    master: &OffsetsByQueue,
) -> OffsetsByQueue {
    let queues: BTreeSet<i32> = local.keys().chain(master.keys()).copied().collect();
    let mut merged_offsets = OffsetsByQueue::new();
    for queue in queues {
        let local_offset = local.get(&queue).copied();
        let master_offset = master.get(&queue).copied();
        let has_master_changed =
            previous_master.is_some_and(|previous| previous.get(&queue).copied() != master_offset);

        let merged_offset = match (local_offset, commit_bases.get(&queue).copied()) {
            (None, _) => master_offset,
            // The queue has a base, so the local offset is a slave commit.
            (Some(slave_commit), Some(base)) => {
                // Consuming only raises the master's offset above the base. So any other change is
                // a reset or a deletion, which overrides the slave commit.
                let has_master_advanced = master_offset.is_some_and(|offset| offset > base);
                let was_reset_or_deleted = has_master_changed && !has_master_advanced;
                if was_reset_or_deleted {
                    master_offset
                } else {
                    Some(resolve_slave_commit(slave_commit, base, master_offset))
                }
            }
            // The local offset is a copy. It follows any change on the master, even downwards.
            (Some(_), None) if has_master_changed => master_offset,
            // The master's offset is unchanged. Keep the copy if it is higher, because a killed
            // master may have lost the commits of its last seconds.
            (Some(copy), None) => master_offset.map(|offset| offset.max(copy)),
        };

        // A slave commit is forgotten once the master has the same offset. Until then, its base
        // follows the master's offset.
        if merged_offset == master_offset {
            commit_bases.remove(&queue);
        } else if let Some(master_offset) = master_offset {
            commit_bases
                .entry(queue)
                .and_modify(|base| *base = master_offset);
        }

        if let Some(merged_offset) = merged_offset {
            merged_offsets.insert(queue, merged_offset);
        }
    }
    merged_offsets
}

/// Chooses between two offsets of a queue: `offset`, which a consumer committed to a slave, and
/// `master`, which is the master's offset. Use this function if the master writes its offsets to
/// the state log.
///
/// `base` is the master's offset that the slave knew at the time of the commit. A master with a
/// state log never loses offsets. So if the master's offset is now below `base`, somebody has reset
/// or deleted that offset. The reset or deletion then wins over the commit to the slave.
pub fn resolve_with_logging_master(offset: i64, base: i64, master: Option<i64>) -> Option<i64> {
    if master.unwrap_or(NO_OFFSET) < base {
        master
    } else {
        Some(resolve_slave_commit(offset, base, master))
    }
}

/// Chooses between an `offset` that was committed to a slave and the master's offset.
///
/// `base` is the master's offset that the slave knew at the time of the commit. If the master's
/// offset has advanced since, the group has also consumed from the master, and the higher offset
/// wins. Otherwise the slave's offset wins, even if it is lower.
fn resolve_slave_commit(offset: i64, base: i64, master: Option<i64>) -> i64 {
    match master {
        Some(master) if master > base => master.max(offset),
        _ => offset,
    }
}

/// Merges the slaves' offset tables into `master_table`, the table of a master that returns after
/// an outage.
///
/// - Offsets that consumers committed to a slave during the outage are kept.
/// - All other offsets of a slave were copied from this master. For those offsets, the table with
///   the newer version wins, even if its offsets are lower. If the versions are equal, the higher
///   offset wins, because several commits share a version.
/// - A stock slave does not report which offsets were committed to it, so the higher offset wins.
///
/// `version` is the data version of `master_table`. It is `None` if the table was rebuilt from the
/// state log, in which case no copy can be newer.
pub fn returning_master_offsets(
    master_table: &mut ConsumerOffsetTable,
    version: Option<i64>,
    slaves: &[ConsumerOffsetSerializeWrapper],
) {
    let mut slaves_by_version: Vec<_> = slaves.iter().collect();
    slaves_by_version.sort_by_key(|slave| version_counter(slave));

    // First merge the offsets that the slaves have only copied from the master. Otherwise, one
    // slave's copy could overwrite an offset that was committed to another slave.
    for slave in &slaves_by_version {
        merge_copied_offsets(master_table, version, slave);
    }
    for slave in &slaves_by_version {
        merge_slave_commits(master_table, version, slave);
    }
}

/// Merges a slave's copy of the consumer offsets into `master_table`, when the master returns after
/// an outage. The copy can be newer than the master's table, because a killed master may have lost
/// its last commits.
///
/// Only *copied* offsets are merged: those that the slave got from the master. Offsets that
/// consumers committed to the slave itself are skipped.
///
/// Each table has a version. If the slave's version is newer, the slave's offsets win. If the
/// slave's version is older, the master's offsets stay. With equal versions, the higher offset
/// wins.
///
/// `master_version` is `None` if the master's table was rebuilt from the log, which makes that
/// table newer than any copy.
fn merge_copied_offsets(
    master_table: &mut ConsumerOffsetTable,
    master_version: Option<i64>,
    slave: &ConsumerOffsetSerializeWrapper,
) {
    // A slave that runs Apache's broker does not report which offsets were committed to it. Treat
    // its version as equal to the master's, so that its higher offsets are kept.
    let is_apache_slave = slave.slave_commit_table.is_none();
    let slave_version_order = match master_version {
        _ if is_apache_slave => Ordering::Equal,
        Some(master_version) => version_counter(slave).cmp(&master_version),
        None => Ordering::Less,
    };
    if slave_version_order == Ordering::Less {
        return;
    }

    for (key, queues) in &slave.offset_table {
        for (&queue, &slave_offset) in queues {
            // An offset that was committed to the slave is not a copy; see `merge_slave_commits`.
            let was_committed_to_slave = commit_base(slave, key, queue).is_some();
            if was_committed_to_slave {
                continue;
            }
            let master_offsets = master_table.entry(key.clone()).or_default();
            let offset = master_offsets.entry(queue).or_insert(slave_offset);
            if slave_version_order == Ordering::Greater || slave_offset > *offset {
                *offset = slave_offset;
            }
        }
    }
}

/// Merges the offsets that consumers have committed directly to a slave. `master_version` is `None`
/// if the master's table was rebuilt from the state log.
fn merge_slave_commits(
    master_table: &mut ConsumerOffsetTable,
    master_version: Option<i64>,
    slave: &ConsumerOffsetSerializeWrapper,
) {
    for (key, queues) in &slave.offset_table {
        for (&queue, &slave_offset) in queues {
            let Some(base) = commit_base(slave, key, queue) else {
                continue;
            };

            let master_offsets = master_table.entry(key.clone()).or_default();
            let master_offset = master_offsets.get(&queue).copied();
            let offset = match master_version {
                Some(_) => Some(resolve_slave_commit(slave_offset, base, master_offset)),
                None => resolve_with_logging_master(slave_offset, base, master_offset),
            };
            master_offsets.extend(offset.map(|offset| (queue, offset)));
        }
    }
}

/// The counter of a slave's data version; 0 if the slave reports no version.
fn version_counter(slave: &ConsumerOffsetSerializeWrapper) -> i64 {
    slave.data_version.map_or(0, |version| version.counter)
}

/// Returns the base of a commit that a consumer sent to `slave` for this queue. The base is the
/// master's offset, as the slave knew it at the time of the commit. Returns `None` if there was no
/// such commit.
fn commit_base(slave: &ConsumerOffsetSerializeWrapper, key: &str, queue: i32) -> Option<i64> {
    let commits = slave.slave_commit_table.as_ref()?;
    commits.get(key)?.get(&queue).copied()
}

#[cfg(test)]
mod tests {
    use protocol::body::DataVersion;

    use super::*;

    fn queues(offsets: &[(i32, i64)]) -> OffsetsByQueue {
        offsets.iter().copied().collect()
    }

    #[test]
    fn the_higher_offset_wins_after_the_master_was_unreachable() {
        let local = queues(&[(0, 7), (1, 3)]);
        let master = queues(&[(0, 5), (1, 9), (2, 1)]);
        assert_eq!(
            from_master(&local, &mut OffsetsByQueue::new(), None, &master),
            queues(&[(0, 7), (1, 9), (2, 1)])
        );
    }

    #[test]
    fn a_slave_copies_rewinds_and_deletions_from_the_master() {
        let local = queues(&[(0, 7), (1, 9), (3, 4)]);
        let seen = queues(&[(0, 7), (1, 9), (3, 4)]);
        let master = queues(&[(0, 2), (1, 9)]);
        assert_eq!(
            from_master(&local, &mut OffsetsByQueue::new(), Some(&seen), &master),
            queues(&[(0, 2), (1, 9)])
        );
    }

    /// Each row is one queue. `here` is the offset that was committed to the slave, and `base` is
    /// the master's offset at the time of that commit. `seen` and `remote` are the offsets in the
    /// master's previous and current response.
    ///
    /// Each row also has two expected results. `kept` is the offset that the slave keeps. `open`
    /// says whether that offset must still be sent to the master.
    #[test]
    fn a_slave_keeps_its_commits_until_the_master_has_them() {
        let none = None::<i64>;
        for (here, base, seen, remote, kept, open) in [
            // The master cannot be reached, or its offset has not changed. The slave's offset is
            // kept, even if it is lower than the master's.
            (50, 10, None, Some(10), Some(50), true),
            (5, 10, None, Some(10), Some(5), true),
            (50, 10, Some(Some(10)), Some(10), Some(50), true),
            // The master was killed and has an older offset, or none.
            (50, 10, None, Some(8), Some(50), true),
            (50, NO_OFFSET, None, none, Some(50), true),
            (50, NO_OFFSET, Some(none), none, Some(50), true),
            // The master now has the slave's offset, or the consumer group has read further on the
            // master.
            (50, 10, None, Some(50), Some(50), false),
            (50, 10, None, Some(70), Some(70), false),
            (50, 10, Some(Some(10)), Some(20), Some(50), true),
            // Somebody has reset the offset on the master, or deleted the group.
            (50, 10, Some(Some(10)), Some(2), Some(2), false),
            (50, 10, Some(Some(10)), none, none, false),
        ] {
            let queue = |offset: Option<i64>| OffsetsByQueue::from_iter(offset.map(|o| (0, o)));
            let mut own = queue(Some(base));
            let seen_table = seen.map(queue);
            let found = from_master(
                &queue(Some(here)),
                &mut own,
                seen_table.as_ref(),
                &queue(remote),
            );
            let case = format!("{here} {base} {seen:?} {remote:?}");
            assert_eq!(found, queue(kept), "{case}");
            assert_eq!(!own.is_empty(), open, "{case}");
        }
    }

    fn slave(version: i64, offset: i64, base: Option<i64>) -> ConsumerOffsetSerializeWrapper {
        let table =
            |offset| ConsumerOffsetTable::from([("T@G".to_owned(), queues(&[(0, offset)]))]);
        ConsumerOffsetSerializeWrapper {
            data_version: Some(DataVersion {
                counter: version,
                ..DataVersion::default()
            }),
            offset_table: table(offset),
            slave_commit_table: Some(base.map(table).unwrap_or_default()),
            ..ConsumerOffsetSerializeWrapper::default()
        }
    }

    #[test]
    fn a_master_that_logs_its_offsets_takes_only_what_was_committed_since_its_last_reset() {
        for (own, slave, offset) in [
            (Some(10), slave(9, 50, Some(10)), Some(50)),
            (None, slave(9, 50, Some(NO_OFFSET)), Some(50)),
            // The offset was reset or deleted on the master, and the slave has missed that change.
            (Some(0), slave(9, 100, None), Some(0)),
            (Some(0), slave(9, 110, Some(100)), Some(0)),
            (None, slave(9, 110, Some(100)), None),
        ] {
            let queue = OffsetsByQueue::from_iter(own.map(|own| (0, own)));
            let mut table = ConsumerOffsetTable::from([("T@G".to_owned(), queue)]);
            returning_master_offsets(&mut table, None, std::slice::from_ref(&slave));
            assert_eq!(table["T@G"].get(&0).copied(), offset, "{own:?} {slave:?}");
        }
    }

    #[test]
    fn a_returning_master_resumes_at_the_current_offset_of_the_group() {
        let stock = |version, offset| ConsumerOffsetSerializeWrapper {
            slave_commit_table: None,
            ..slave(version, offset, None)
        };
        let none = None::<i64>;
        for (own, slaves, offset) in [
            // An offset was committed to a slave while the master was away. The cases are a higher
            // offset, a lower offset, and an offset of a group that the master does not know.
            (Some(10), vec![slave(3, 50, Some(10))], Some(50)),
            (Some(8), vec![slave(3, 5, Some(10))], Some(5)),
            (none, vec![slave(3, 50, Some(NO_OFFSET))], Some(50)),
            // The consumer group has read further on the master, while the slave was cut off from
            // the master.
            (Some(70), vec![slave(3, 50, Some(10))], Some(70)),
            // There are two slaves, and the consumer group has committed to one or both of them.
            (
                Some(10),
                vec![slave(3, 10, None), slave(3, 5, Some(10))],
                Some(5),
            ),
            (
                Some(10),
                vec![slave(3, 50, Some(10)), slave(3, 60, Some(10))],
                Some(60),
            ),
            // The slave has only a copy of the master's table. The table with the newer version
            // wins. If the versions are equal, the higher offset wins.
            (Some(10), vec![slave(4, 2, None)], Some(2)),
            (Some(10), vec![slave(3, 12, None)], Some(12)),
            (Some(2), vec![slave(2, 10, None)], Some(2)),
            (none, vec![slave(2, 10, None)], none),
            // A stock Apache slave does not report which offsets were committed to it, so the
            // higher offset wins.
            (Some(10), vec![stock(1, 50)], Some(50)),
            (Some(10), vec![stock(9, 5)], Some(10)),
        ] {
            let mut table = ConsumerOffsetTable::new();
            if let Some(own) = own {
                table.insert("T@G".to_owned(), queues(&[(0, own)]));
            }
            returning_master_offsets(&mut table, Some(3), &slaves);
            let found = table.get("T@G").and_then(|queues| queues.get(&0)).copied();
            assert_eq!(found, offset, "{own:?} {slaves:?}");
        }
    }
}

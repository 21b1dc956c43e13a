//! Combines offsets of a master and its slaves. These are functions over tables, without I/O and
//! locks.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use protocol::body::ConsumerOffsetSerializeWrapper;

/// Offsets of one group on one topic, by queue.
type OffsetsByQueue = BTreeMap<i32, i64>;
/// Offsets with keys `topic@group`, as in responses to GET_ALL_CONSUMER_OFFSET (43).
pub type ConsumerOffsetsByTopicAtGroup = BTreeMap<String, OffsetsByQueue>;

/// Means that the master had no offset.
pub const NO_OFFSET: i64 = -1;

/// The offsets that a slave keeps for one group on one topic.
///
/// `own` has the queues whose offset was committed to this slave, with the master's offset at that
/// time. The slave keeps such an offset until the master has it, or until somebody resets or
/// deletes it there. For all other queues the master's offset is copied when it has changed since
/// the last response (`seen`), even if it is lower now. In the first answer after the master was
/// away, changes cannot be seen. Then the higher offset is kept, because a killed master may have
/// lost the offsets of its last seconds.
pub fn offsets(
    local: &OffsetsByQueue,
    own: &mut OffsetsByQueue,
    seen: Option<&OffsetsByQueue>,
    master: &OffsetsByQueue,
) -> OffsetsByQueue {
    let queues: BTreeSet<i32> = local.keys().chain(master.keys()).copied().collect();
    let mut kept = OffsetsByQueue::new();
    for queue in queues {
        let here = local.get(&queue).copied();
        let remote = master.get(&queue).copied();
        let changed = seen.is_some_and(|seen| seen.get(&queue).copied() != remote);
        let offset = match (here, own.get(&queue).copied()) {
            (Some(here), Some(base)) if !changed || remote > Some(base) => {
                Some(committed(here, base, remote))
            }
            (Some(here), None) if !changed => remote.map(|remote| remote.max(here)),
            _ => remote,
        };
        match (offset == remote, remote) {
            (true, _) => {
                own.remove(&queue);
            }
            (false, Some(remote)) => {
                own.entry(queue).and_modify(|base| *base = remote);
            }
            (false, None) => {}
        }
        kept.extend(offset.map(|offset| (queue, offset)));
    }
    kept
}

/// The offset that follows from one that was committed to a slave and from the master's, if the
/// master logs its offsets. `base` is the master's offset that the slave knew at that time. Such a
/// master has not lost any, so a lower one means a reset or a deletion, which ends the slave's.
pub fn with_logged(offset: i64, base: i64, master: Option<i64>) -> Option<i64> {
    if master.unwrap_or(NO_OFFSET) < base {
        master
    } else {
        Some(committed(offset, base, master))
    }
}

/// Chooses between an offset that was committed to a slave and the master's. `base` is the master's
/// offset that the slave knew at that time. If the master's offset has changed since, the group has
/// also read there, and the higher one is right. Otherwise the slave's is right, even if it is
/// lower.
fn committed(offset: i64, base: i64, master: Option<i64>) -> i64 {
    match master {
        Some(master) if master > base => master.max(offset),
        _ => offset,
    }
}

/// The offsets with which a returning master continues, computed from its own table, the version of
/// that table, and the tables of its slaves.
///
/// Offsets that were committed to a slave meanwhile are kept. All others are copies of this
/// master's own table, and the newer version is right, even if offsets are lower. Several commits
/// share a version, so with equal versions the higher offset is right. A stock slave does not
/// report which offsets were committed to it, so its higher offsets are kept.
///
/// `version` is `None` if the master's table follows from the log. No copy of it is newer then.
pub fn returning_master_offsets(
    own: &mut ConsumerOffsetsByTopicAtGroup,
    version: Option<i64>,
    slaves: &[ConsumerOffsetSerializeWrapper],
) {
    let counter = |slave: &ConsumerOffsetSerializeWrapper| {
        slave.data_version.map_or(0, |version| version.counter)
    };
    let mut slaves: Vec<_> = slaves.iter().collect();
    slaves.sort_by_key(|slave| counter(slave));
    let base = |slave: &ConsumerOffsetSerializeWrapper, key: &str, queue: i32| {
        let commits = slave.slave_commit_table.as_ref()?;
        commits.get(key)?.get(&queue).copied()
    };
    for slave in &slaves {
        let age = match slave.slave_commit_table {
            Some(_) => version.map_or(Ordering::Less, |version| counter(slave).cmp(&version)),
            None => Ordering::Equal,
        };
        for (key, queues) in &slave.offset_table {
            for (queue, remote) in queues {
                if age == Ordering::Less || base(slave, key, *queue).is_some() {
                    continue;
                }
                let offset = own.entry(key.clone()).or_default().entry(*queue);
                let offset = offset.or_insert(*remote);
                *offset = match age {
                    Ordering::Greater => *remote,
                    _ => (*offset).max(*remote),
                };
            }
        }
    }
    for slave in &slaves {
        for (key, queues) in &slave.offset_table {
            for (queue, remote) in queues {
                if let Some(base) = base(slave, key, *queue) {
                    let queues = own.entry(key.clone()).or_default();
                    let master = queues.get(queue).copied();
                    let offset = match version {
                        Some(_) => Some(committed(*remote, base, master)),
                        None => with_logged(*remote, base, master),
                    };
                    queues.extend(offset.map(|offset| (*queue, offset)));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use protocol::body::DataVersion;

    use super::*;

    fn queues(offsets: &[(i32, i64)]) -> OffsetsByQueue {
        offsets.iter().copied().collect()
    }

    #[test]
    fn after_an_absence_the_larger_offset_counts() {
        let local = queues(&[(0, 7), (1, 3)]);
        let master = queues(&[(0, 5), (1, 9), (2, 1)]);
        assert_eq!(
            offsets(&local, &mut OffsetsByQueue::new(), None, &master),
            queues(&[(0, 7), (1, 9), (2, 1)])
        );
    }

    #[test]
    fn what_the_master_changed_counts_also_backwards_and_what_it_dropped_goes() {
        let local = queues(&[(0, 7), (1, 9), (3, 4)]);
        let seen = queues(&[(0, 7), (1, 9), (3, 4)]);
        let master = queues(&[(0, 2), (1, 9)]);
        assert_eq!(
            offsets(&local, &mut OffsetsByQueue::new(), Some(&seen), &master),
            queues(&[(0, 2), (1, 9)])
        );
    }

    /// Each row is one queue. Inputs: the slave's offset, the master's offset when the slave's was
    /// committed, and the master's last and current response. Results: the offset to keep, and
    /// whether it must still be sent to the master.
    #[test]
    fn what_was_committed_here_stays_until_the_master_has_it() {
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
            // The master has the offset now, or the group has read further there.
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
            let found = offsets(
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
        let table = |offset| {
            ConsumerOffsetsByTopicAtGroup::from([("T@G".to_owned(), queues(&[(0, offset)]))])
        };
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
            // The slave has missed a reset, or a deletion.
            (Some(0), slave(9, 100, None), Some(0)),
            (Some(0), slave(9, 110, Some(100)), Some(0)),
            (None, slave(9, 110, Some(100)), None),
        ] {
            let queue = OffsetsByQueue::from_iter(own.map(|own| (0, own)));
            let mut table = ConsumerOffsetsByTopicAtGroup::from([("T@G".to_owned(), queue)]);
            returning_master_offsets(&mut table, None, std::slice::from_ref(&slave));
            assert_eq!(table["T@G"].get(&0).copied(), offset, "{own:?} {slave:?}");
        }
    }

    #[test]
    fn a_returning_master_goes_on_where_the_group_is() {
        let stock = |version, offset| ConsumerOffsetSerializeWrapper {
            slave_commit_table: None,
            ..slave(version, offset, None)
        };
        let none = None::<i64>;
        for (own, slaves, offset) in [
            // Committed to a slave meanwhile: a higher offset, a lower one, and one of a group that
            // the master does not know.
            (Some(10), vec![slave(3, 50, Some(10))], Some(50)),
            (Some(8), vec![slave(3, 5, Some(10))], Some(5)),
            (none, vec![slave(3, 50, Some(NO_OFFSET))], Some(50)),
            // The group has read further on the master, while the slave had no contact with it.
            (Some(70), vec![slave(3, 50, Some(10))], Some(70)),
            // There are two slaves, and the group used one or both.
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
            // Copies of the master's own table: the newer one is right, and with equal versions the
            // higher offset.
            (Some(10), vec![slave(4, 2, None)], Some(2)),
            (Some(10), vec![slave(3, 12, None)], Some(12)),
            (Some(2), vec![slave(2, 10, None)], Some(2)),
            (none, vec![slave(2, 10, None)], none),
            // A stock slave.
            (Some(10), vec![stock(1, 50)], Some(50)),
            (Some(10), vec![stock(9, 5)], Some(10)),
        ] {
            let mut table = ConsumerOffsetsByTopicAtGroup::new();
            if let Some(own) = own {
                table.insert("T@G".to_owned(), queues(&[(0, own)]));
            }
            returning_master_offsets(&mut table, Some(3), &slaves);
            let found = table.get("T@G").and_then(|queues| queues.get(&0)).copied();
            assert_eq!(found, offset, "{own:?} {slaves:?}");
        }
    }
}

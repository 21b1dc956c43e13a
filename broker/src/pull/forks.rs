//! Applies the [forks of the log](broker_core::forks) to pulls and offset commits. After the log
//! has lost its tail, a consumer's offset may refer to lost messages. This module ensures that such
//! a consumer still receives all new messages.

use std::net::SocketAddr;

use broker_core::BrokerState;
use broker_core::forks::{ConsumerIdentity, Membership, QueueReader, UncrossedFork};
use broker_core::longpolling::{ForkAhead, ValidatedPullRequest};
use broker_core::metadata::subscription::is_system_group;

/// The consumer that has sent a pull or an offset commit, together with the queue that the request
/// refers to.
pub(crate) struct Consumer<'a> {
    pub(crate) group: &'a str,
    pub(crate) topic: &'a str,
    pub(crate) queue_id: i32,
    pub(crate) connection_id: u64,
    /// The client's address, even if its request was forwarded.
    pub(crate) address: SocketAddr,
}

impl Consumer<'_> {
    /// Checks whether a consumer that pulls at `offset` has yet to cross a *fork*, a point at which
    /// the log lost its tail. If so, returns that fork and the offset to which the consumer would
    /// be rewound. Returns `None` if the consumer has crossed all forks.
    ///
    /// `commit_offset` is the pull request's field of that name, and `has_commit_flag` says whether
    /// the pull commits that offset. Push consumers fill in the field even in a pull that commits
    /// nothing, such as a pull from a slave.
    #[cold]
    pub(crate) fn fork_ahead(
        &self,
        broker: &BrokerState,
        offset: i64,
        commit_offset: i64,
        has_commit_flag: bool,
    ) -> Option<Box<ForkAhead>> {
        let (consumer, fork) = self.uncrossed_fork(broker, offset)?;

        // When a push consumer is rewound, it drops the messages that it has not processed yet.
        // These messages start at its commit offset. So if the commit offset lies before the fork,
        // rewind the consumer to the commit offset instead of the fork. The consumer then receives
        // the dropped messages again.
        let members = broker.clients.consumers.group(self.group);
        let is_clustering_push =
            members.is_some_and(|members| !members.is_pull() && !members.is_broadcasting());
        let resume_offset = if commit_offset >= 0 && (has_commit_flag || is_clustering_push) {
            commit_offset.min(fork.end_offset)
        } else {
            fork.end_offset
        };

        Some(Box::new(ForkAhead {
            consumer,
            fork,
            resume_offset,
        }))
    }

    /// Returns the offset to store when the consumer commits `offset`.
    ///
    /// A *fork* is a point at which the log lost its tail. Until the consumer has safely passed
    /// (*crossed*) a fork, it has processed none of the new messages after that point. The stored
    /// offset is then capped at the fork, so that those messages are not skipped.
    pub(crate) fn limit_commit(&self, broker: &BrokerState, offset: i64) -> i64 {
        if broker.state_log.forks().is_empty() {
            return offset;
        }
        let Some((consumer, fork)) = self.uncrossed_fork(broker, offset) else {
            return offset;
        };

        // If a group has no members and no offset yet, the commit probably comes from a tool, so
        // store the offset without capping it at the fork. But the commit could also come from a
        // running consumer that has not sent a heartbeat yet, and whose offset counts lost
        // messages. So mark the commit as distrusted: a consumer that pulls at this offset is still
        // rewound to the fork.
        let offsets = &broker.metadata.offsets;
        let committed_offset = offsets.query(self.group, self.topic, self.queue_id);
        let has_members = broker.clients.consumers.group(self.group).is_some();
        if offset > fork.end_offset && committed_offset.is_none() && !has_members {
            broker.state_log.distrust_commit(consumer.group);
            return offset;
        }
        offset.min(fork.end_offset)
    }

    /// Finds out whether a consumer may have read messages that the log has since lost. `offset` is
    /// the queue offset from which the consumer wants to read.
    ///
    /// A *fork* is a point at which the log may have lost its tail. A consumer has *crossed* a fork
    /// once the consumer's offset can no longer come from the lost messages.
    ///
    /// Returns the consumer's identity, and the oldest fork that the consumer has not crossed.
    /// Returns `None` if the consumer has crossed all forks, or belongs to a system group. If the
    /// function discovers a new crossing, it records the crossing in the state log.
    fn uncrossed_fork(
        &self,
        broker: &BrokerState,
        offset: i64,
    ) -> Option<(ConsumerIdentity, UncrossedFork)> {
        // Forks do not apply to system groups. These groups belong to tools, which read single
        // messages at offsets that they have just looked up.
        if is_system_group(self.group) {
            return None;
        }

        let (consumer, is_broadcasting) = self.identify(broker);

        // The broker records which forks a consumer has *crossed*, that is, safely passed. For a
        // broadcasting consumer, it records this under the client id, which it learns only from the
        // first heartbeat. A crossing before that heartbeat was recorded under the consumer's
        // connection, so copy it to the client id.
        let state_log = &broker.state_log;
        let forks = state_log.forks();
        if let Some(fork) = forks.crossing_before_first_heartbeat(&consumer) {
            state_log.cross_fork(&consumer, fork);
        }

        // The group's committed offset can prove that the consumer has safely passed a fork. Ignore
        // that offset in two cases:
        // - The consumer is broadcasting, so it does not use the group's offset.
        // - The offset may be past the end of the queue, because the broker has yet to clamp it.
        let offsets = &broker.metadata.offsets;
        let uses_committed_offset =
            !is_broadcasting && !offsets.awaits_clamping(self.topic, self.queue_id);
        let committed_offset = if uses_committed_offset {
            offsets.query(self.group, self.topic, self.queue_id)
        } else {
            None
        };

        // If the topic was deleted after a fork, ignore that fork, because the topic's offsets have
        // started again from 0.
        let now = broker.node.clock.monotonic();
        let has_topic_survived =
            |fork_position: u64| !state_log.is_deleted(self.topic, fork_position.cast_signed());
        let fork = forks.first_uncrossed(&consumer, committed_offset, now, has_topic_survived)?;

        // Since the log's newest fork, this broker may itself have offered `offset` to the
        // consumer, for example as the end of the queue. Such an offset cannot come from lost
        // messages. If it is also at or past `fork`, the consumer has crossed all forks.
        let was_offered = forks.was_offered(self.address, self.topic, self.queue_id, offset);
        if was_offered && offset >= fork.end_offset {
            // `fork` is the oldest fork that the consumer has not crossed, and `fork.newest` is the
            // id of the log's newest fork. Record a crossing of the newest fork, which covers all
            // older ones.
            let newest_fork_of_log = fork.newest;
            state_log.cross_fork(&consumer, newest_fork_of_log);
            return None;
        }
        Some((consumer, fork))
    }

    /// Returns the identity under which the broker tracks the forks that this consumer has crossed.
    /// Also returns whether the consumer's group is broadcasting.
    fn identify(&self, broker: &BrokerState) -> (ConsumerIdentity, bool) {
        let group = QueueReader::of_group(self.group, self.topic, self.queue_id);
        let members = broker.clients.consumers.group(self.group);
        let client_id = members
            .as_ref()
            .and_then(|members| members.client_id(self.connection_id));
        let is_broadcasting = members.is_some_and(|members| members.is_broadcasting());

        // A broadcasting member keeps its own offsets, so the forks that it has crossed are tracked
        // under its client id. The client id is unknown until the member has sent a heartbeat.
        let membership = match client_id {
            Some(client_id) if is_broadcasting => {
                Membership::Broadcasting(group.member(&client_id))
            }
            Some(_) => Membership::Clustering,
            None => Membership::Unknown,
        };
        let identity = ConsumerIdentity {
            group,
            address: self.address,
            membership,
        };
        (identity, is_broadcasting)
    }
}

/// Returns the offset to which the consumer that sent this pull must be rewound. A rewind is needed
/// if the offset of the pull may refer to lost messages.
#[inline]
pub(super) fn resume_offset(job: &ValidatedPullRequest) -> Option<i64> {
    let ahead = job.fork.as_ref()?;
    let min_offset = job.queue.min_offset();
    if job.queue_offset <= ahead.fork.end_offset.max(min_offset) {
        return None;
    }

    let resume_offset = ahead.resume_offset.max(min_offset);
    tracing::debug!(
        group = &*job.group,
        topic = job.topic.name(),
        queue_id = job.queue.queue_id(),
        offset = job.queue_offset,
        resume_offset,
        "a consumer is past a fork of the log, and is sent back"
    );
    Some(resume_offset)
}

/// Records that the consumer has crossed its next fork, if there is one and `next_offset` is at or
/// past it. `next_offset` is the offset that the pull response gives the consumer for its next
/// pull. Reaching the fork counts as crossing it, even if the queue has no message after the fork
/// yet.
#[inline]
pub(super) fn cross_if_reached(broker: &BrokerState, job: &ValidatedPullRequest, next_offset: i64) {
    if let Some(ahead) = &job.fork
        && next_offset >= ahead.fork.end_offset
    {
        broker
            .state_log
            .cross_fork(&ahead.consumer, ahead.fork.newest);
    }
}

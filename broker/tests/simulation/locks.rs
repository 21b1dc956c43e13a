//! Queue locks of ordered consumers. In each consumer group, one client owns the queue and a rival
//! tries to take it.

use std::time::Duration;

use futures::future::join_all;
use protocol::{RemotingCommand, json, request_code as code};
use tokio::time::sleep;

use crate::client::{Clients, Target};
use crate::ledger::{TOPIC, now_ms};
use crate::topology::group_name;

const LOCK_LIFETIME_MS: u64 = 60_000;
/// How long a consumer trusts a lock after a renewal. Note that a master may keep granting renewals
/// for a while after a partition has cut it off.
const RENEWAL_LIFETIME_MS: u64 = 30_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

fn request(code: i32, target: &Target, group: &str, client: &str) -> RemotingCommand {
    RemotingCommand::request(code).json_body(&serde_json::json!({
        "clientId": client,
        "consumerGroup": group,
        "mqSet": [{"brokerName": group_name(target.group), "queueId": 0, "topic": TOPIC}],
    }))
}

impl Clients {
    /// Returns whether the lock is granted, or `None` without a successful response.
    async fn try_lock(&self, target: &Target, group: &str, client: &str) -> Option<bool> {
        let lock = request(code::LOCK_BATCH_MQ, target, group, client);
        let response = self.call(target, lock).await?;
        Some(!json::parse(&response.body).unwrap()["lockOKMQSet"][0].is_null())
    }

    async fn lock_as_owner(&self, target: &Target, group: &str, lifetime_ms: u64) {
        let asked_at_ms = now_ms();
        if self.try_lock(target, group, "owner").await == Some(true) {
            tracing::info!("the lock of {group} is granted");
            let mut ledger = self.ledger.lock();
            if !ledger.expectations.may_lose_state {
                let locks = &mut ledger.group(target.group).locks;
                let until = locks.entry(group.to_owned()).or_default();
                *until = (*until).max(asked_at_ms + lifetime_ms);
            }
        }
    }

    async fn lock_as_rival(&self, target: &Target, (group, held_until_ms): (String, u64)) {
        assert!(
            self.try_lock(target, &group, "rival").await != Some(true) || now_ms() >= held_until_ms,
            "two consumers have the lock of one queue: {group}"
        );
    }

    /// Creates a lock: the owner client of the new consumer group `group` locks the queue. Then
    /// attacks an older lock: in a random older group, the rival client tries to take the lock from
    /// the owner.
    pub(crate) async fn lock_queue(&self, target: &Target, group: String) {
        let locks = self.ledger.lock().group(target.group).locks.clone();
        self.lock_as_owner(target, &group, LOCK_LIFETIME_MS).await;
        if let Some(lock) = fastrand::choice(locks) {
            self.lock_as_rival(target, lock).await;
        }
    }

    /// Takes a lock and renews it forever, always at the same broker address.
    pub(crate) async fn keep_lock(&self, target: &Target, group: String) {
        self.lock_as_owner(target, &group, LOCK_LIFETIME_MS).await;
        loop {
            sleep(RENEWAL_INTERVAL).await;
            self.lock_as_owner(target, &group, RENEWAL_LIFETIME_MS)
                .await;
        }
    }

    pub(crate) async fn lock_and_unlock(&self, target: &Target, group: String) {
        let unlock = request(code::UNLOCK_BATCH_MQ, target, &group, "owner");
        if self.ledger.lock().expectations.keeps_commits
            && self.try_lock(target, &group, "owner").await == Some(true)
            && self.call(target, unlock).await.is_some()
        {
            tracing::info!("the lock of {group} is released");
            self.ledger.lock().group(target.group).unlocked.push(group);
        }
    }

    /// Checks that a rival client cannot take a lock that the owner still holds. Also checks that
    /// the rival is not refused a queue that the owner has unlocked.
    pub(crate) async fn check_locks(&self, target: &Target) {
        let locks = self.ledger.lock().group(target.group).locks.clone();
        join_all(
            locks
                .into_iter()
                .map(|lock| self.lock_as_rival(target, lock)),
        )
        .await;
        let unlocked = std::mem::take(&mut self.ledger.lock().group(target.group).unlocked);
        for group in unlocked {
            let is_granted = self.try_lock(target, &group, "rival").await;
            assert_ne!(is_granted, Some(false), "a lock has returned: {group}");
        }
    }
}

//! A session sends the requests of one of the [`applications`](crate::applications). Each session
//! has its own topic and consumer group.

use std::sync::Arc;
use std::time::Duration;

use admin::MessageExt;
use anyhow::{Result, bail, ensure};
use harness::{eventually, request, send_request};
use protocol::{RemotingCommand, request_code as code, response_code};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::audit::settled_master;
use crate::client::Clients;
use crate::topology::group_name;

pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// The addresses of the members of each broker group. It is `None` until the faults of the episode
/// are repaired.
pub(crate) type SettledGroups = Option<Vec<Vec<String>>>;

pub(crate) struct Session {
    pub(crate) clients: Arc<Clients>,
    /// The name of both the session's topic and its consumer group.
    pub(crate) name: String,
    pub(crate) group: u8,
    /// The address of the broker to which the session sends its requests. The session keeps using
    /// this broker as long as the broker serves the requests, even if it is no longer the master.
    pub(crate) address: String,
    pub(crate) settled: watch::Receiver<SettledGroups>,
    /// The longest pause before each request. The pauses let a fault occur between any two
    /// requests.
    pub(crate) max_pause_ms: u64,
    /// The addresses of the group's members. Empty until [`Self::await_repair`] has returned.
    pub(crate) members: Vec<String>,
}

pub(crate) fn bodies(messages: &[MessageExt]) -> Vec<&str> {
    Vec::from_iter(messages.iter().map(|m| str::from_utf8(&m.body).unwrap()))
}

impl Session {
    /// Builds a request for queue 0 of the session's topic and consumer group. The names of the
    /// header fields for the topic and the group depend on the request code, so this method sets
    /// all variants.
    pub(crate) fn request(&self, code: i32) -> RemotingCommand {
        let fields = ["topic", "group", "consumerGroup"].map(|field| (field, &*self.name));
        request(code, &fields).with_ext("queueId", "0")
    }

    /// Sends a request and returns the response. A failed attempt is retried only if it is known to
    /// have had no effect.
    pub(crate) async fn invoke(&mut self, request: RemotingCommand) -> Result<RemotingCommand> {
        sleep(Duration::from_millis(fastrand::u64(..=self.max_pause_ms))).await;
        let clients = Arc::clone(&self.clients);
        loop {
            if let Some(response) = clients.try_invoke(&self.address, request.clone()).await? {
                let name = &self.name;
                let address = &self.address;
                let remark = &response.remark;
                tracing::info!(request.code, response.code, remark, "{name} at {address}");
                if response.code != response_code::SERVICE_NOT_AVAILABLE {
                    return Ok(response);
                }
            }
            ensure!(self.members.is_empty(), "a settled master refuses");
            sleep(RETRY_PAUSE).await;
            let name_server = fastrand::choice(clients.topology.name_servers()).unwrap();
            let mut masters = clients.masters(name_server).await.unwrap_or_default();
            if let Some(master) = masters.remove(&group_name(self.group)) {
                self.address = master;
            }
        }
    }

    /// Like [`Self::invoke`], for a request that must succeed.
    pub(crate) async fn call(&mut self, request: RemotingCommand) -> Result<RemotingCommand> {
        match self.invoke(request).await? {
            response if response.is_success() => Ok(response),
            response => bail!("{} {:?}", response.code, response.remark),
        }
    }

    pub(crate) async fn update_topic(&mut self, queues: &str, attributes: &str) -> Result<()> {
        let update = self
            .request(code::UPDATE_AND_CREATE_TOPIC)
            .with_ext("readQueueNums", queues)
            .with_ext("writeQueueNums", queues)
            .with_ext("attributes", attributes);
        self.call(update).await.map(drop)
    }

    pub(crate) async fn create_group(&mut self, attributes: serde_json::Value) -> Result<()> {
        let group = serde_json::json!({"groupName": self.name, "attributes": attributes});
        let create = RemotingCommand::request(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP);
        self.call(create.json_body(&group)).await.map(drop)
    }

    pub(crate) fn message(&self, body: &str, properties: &[(&str, &str)]) -> RemotingCommand {
        let all = properties.iter().copied().chain([("UNIQ_KEY", body)]);
        let all = String::from_iter(all.map(|(name, value)| format!("{name}\u{1}{value}\u{2}")));
        send_request(&self.name, 0, 1, &all, body.as_bytes())
            .with_ext("g", runtime::time::unix_ms().to_string())
    }

    pub(crate) async fn send(
        &mut self,
        body: &str,
        properties: &[(&str, &str)],
    ) -> Result<RemotingCommand> {
        self.call(self.message(body, properties)).await
    }

    pub(crate) async fn commit_offset(&mut self, offset: &str) -> Result<()> {
        let commit = self.request(code::UPDATE_CONSUMER_OFFSET);
        let commit = commit.with_ext("commitOffset", offset);
        self.call(commit).await.map(drop)
    }

    /// Waits until the faults are repaired. After that, any error fails the simulated history. If
    /// the group elects its master, the session then sends to a random member, because every member
    /// must serve the requests.
    pub(crate) async fn await_repair(&mut self) -> Result<()> {
        let groups = self.settled.wait_for(Option::is_some).await?.clone();
        self.members = groups.unwrap().swap_remove(self.group.into());
        self.address = settled_master(&self.clients, self.group, &self.members).await?;
        if self.clients.topology.mode.elects_master() {
            self.address = fastrand::choice(self.members.clone()).unwrap();
        }
        self.max_pause_ms = 0;
        Ok(())
    }

    /// Waits until every member has exactly these messages in queue 0, and returns them.
    pub(crate) async fn expect_messages(&self, topic: &str, expected: &[&str]) -> Vec<MessageExt> {
        self.expect_messages_from(topic, 0, expected).await
    }

    /// Like [`Self::expect_messages`], starting at this offset.
    pub(crate) async fn expect_messages_from(
        &self,
        topic: &str,
        offset: i64,
        expected: &[&str],
    ) -> Vec<MessageExt> {
        let mut messages = Vec::new();
        for address in &self.members {
            messages = eventually("the messages of an application", async || {
                let (messages, _) = self
                    .clients
                    .admin
                    .pull(address, topic, 0, offset, 32)
                    .await?;
                let found = bodies(&messages);
                ensure!(found == expected, "{topic} has {found:?} at {address}");
                Ok(messages)
            })
            .await;
        }
        messages
    }

    /// Sends a request with this `code` to every member of the group. Waits until each member's
    /// response has the value `expected` at the JSON pointer `pointer`.
    pub(crate) async fn expect_row(&self, code: i32, pointer: &str, expected: serde_json::Value) {
        for address in &self.members {
            eventually("the state of an application", async || {
                let table = self.clients.admin.call(address, request(code, &[])).await?;
                let table = harness::json_body(&table);
                let found = table.pointer(pointer).unwrap_or_default();
                ensure!(*found == expected, "{pointer} is {found} at {address}");
                Ok(())
            })
            .await;
        }
    }

    pub(crate) async fn expect_offset(&self, offset: Option<i64>) {
        let row = format!("/offsetTable/{0}@{0}/0", self.name);
        self.expect_row(code::GET_ALL_CONSUMER_OFFSET, &row, offset.into())
            .await;
    }
}

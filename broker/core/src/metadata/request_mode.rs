//! Which groups consume a topic with pulls and which with pops (5.x), stored in
//! `config/messageRequestMode.json`. Changes go through [`crate::state_log`].

use std::path::PathBuf;
use std::sync::Arc;

use protocol::body::{MessageRequestModeSerializeWrapper, SetMessageRequestModeRequestBody};
use runtime::sync::Mutex;

use crate::config_file;
use crate::config_file::ConfigFileWriter;

#[derive(Debug)]
pub struct MessageRequestModeManager {
    path: PathBuf,
    config_writer: Arc<ConfigFileWriter>,
    table: Mutex<MessageRequestModeSerializeWrapper>,
}

impl MessageRequestModeManager {
    pub fn load(
        path: PathBuf,
        config_writer: Arc<ConfigFileWriter>,
    ) -> Result<Self, config_file::ConfigFileError> {
        let table = config_file::read(&path)?.unwrap_or_default();
        Ok(Self {
            path,
            config_writer,
            table: Mutex::new(table),
        })
    }

    /// The response to GET_ALL_MESSAGE_REQUEST_MODE (402).
    pub fn wrapper(&self) -> MessageRequestModeSerializeWrapper {
        self.table.lock().clone()
    }

    /// The mode in which the group consumes the topic; `None` if no mode has been set.
    pub fn get(&self, topic: &str, group: &str) -> Option<SetMessageRequestModeRequestBody> {
        let table = self.table.lock();
        let groups = table.message_request_mode_map.get(topic)?;
        groups.get(group).cloned()
    }

    /// The modes of all groups on all topics.
    pub fn rows(&self) -> Vec<SetMessageRequestModeRequestBody> {
        let table = self.table.lock();
        let topics = table.message_request_mode_map.values();
        topics.flat_map(|groups| groups.values().cloned()).collect()
    }

    /// Sets the mode in which a group consumes a topic.
    pub(crate) fn set(&self, mode: SetMessageRequestModeRequestBody) {
        let mut table = self.table.lock();
        insert(&mut table, mode);
        self.save(&table);
    }

    /// Replaces all modes. If `modes` has two entries for the same group and topic, the later one
    /// wins.
    pub(crate) fn replace(&self, modes: Vec<SetMessageRequestModeRequestBody>) {
        let mut table = MessageRequestModeSerializeWrapper::default();
        modes.into_iter().for_each(|mode| insert(&mut table, mode));
        self.sync_from_master(table);
    }

    pub(crate) fn remove(&self, is_removed: impl Fn(&SetMessageRequestModeRequestBody) -> bool) {
        let mut modes = self.rows();
        modes.retain(|mode| !is_removed(mode));
        self.replace(modes);
    }

    /// Replaces the table with the master's.
    pub fn sync_from_master(&self, master: MessageRequestModeSerializeWrapper) {
        let mut table = self.table.lock();
        if *table != master {
            *table = master;
            self.save(&table);
        }
    }

    fn save(&self, table: &MessageRequestModeSerializeWrapper) {
        match serde_json::to_string_pretty(table) {
            Ok(text) => self.config_writer.save(self.path.clone(), text),
            Err(error) => tracing::error!(%error, "cannot encode the request modes"),
        }
    }
}

fn insert(table: &mut MessageRequestModeSerializeWrapper, mode: SetMessageRequestModeRequestBody) {
    let topics = &mut table.message_request_mode_map;
    let groups = topics.entry(mode.topic.clone()).or_default();
    groups.insert(mode.consumer_group.clone(), mode);
}

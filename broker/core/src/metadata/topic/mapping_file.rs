//! `config/topicQueueMapping.json`, where Apache's broker keeps the mappings of static topics.
//!
//! In our broker, a mapping is part of its topic's settings. The mapping is logged, replicated and
//! deleted together with those settings. Our broker reads the file only if Apache's broker was the
//! last to use the store. Our broker writes the file so that Apache's broker can use the store
//! again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use protocol::body::{DataVersion, TopicConfig};
use protocol::json;
use protocol::static_topic::TopicQueueMappingDetail;
use serde::{Deserialize, Serialize};

use super::TopicTable;
use crate::config_file::{self, ConfigFileError};

/// Upstream's `TopicQueueMappingSerializeWrapper`.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct TopicQueueMappingFile {
    data_version: DataVersion,
    topic_queue_mapping_info_map: BTreeMap<String, TopicQueueMappingDetail>,
}

/// The path of the mapping file, which is in the same directory as `topics.json`.
pub(super) fn path(topics_file: &Path) -> PathBuf {
    topics_file.with_file_name("topicQueueMapping.json")
}

/// Adds the mappings from the mapping file to `topics`. This is done only if `topics_file` was last
/// written by another program, such as Apache's broker.
pub(super) fn take_over(
    topics_file: &Path,
    topics: &mut [TopicConfig],
) -> Result<(), ConfigFileError> {
    let file: Option<TopicQueueMappingFile> = config_file::read(&path(topics_file))?;
    let mut mappings = file.unwrap_or_default().topic_queue_mapping_info_map;
    if !mappings.is_empty() && config_file::is_foreign(topics_file)? {
        for topic in topics.iter_mut().filter(|t| t.mapping_detail.is_none()) {
            topic.mapping_detail = mappings.remove(&topic.topic_name).map(Box::new);
        }
    }
    Ok(())
}

pub(super) fn encode(table: &TopicTable) -> String {
    let mappings = table.iter().filter_map(|topic| {
        let mapping = topic.config.mapping_detail.as_deref()?;
        Some((topic.name().to_owned(), mapping.clone()))
    });
    let file = TopicQueueMappingFile {
        data_version: *table.version(),
        topic_queue_mapping_info_map: mappings.collect(),
    };
    json::to_string_pretty(&file)
}

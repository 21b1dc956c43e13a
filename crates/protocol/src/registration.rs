//! Decodes the body of a broker's registration, within the memory limit of a request.
//!
//! A registration can have more topics than any other request. So the topics are decoded one by
//! one, and only the fields that routes need are kept. This way, even a full frame of topics stays
//! within the memory limit. RocketCluster's brokers split a large table over several registrations
//! anyway.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use crate::MAX_FRAME;
use crate::body::{RegisterBrokerBody, TopicConfig, TopicConfigSerializeWrapper, TopicFilterType};
use crate::compression::read_up_to;
use crate::json::{self, JsonError, MemoryAllowance};
use crate::static_topic::TopicQueueMappingInfo;

/// After decompression, a registration body must be smaller than this many bytes.
const MAX_INFLATED_BYTES: usize = MAX_FRAME;
/// The memory for one topic in a `BTreeMap`, excluding the topic's name. It allows for nodes that
/// are less than half full.
const TOPIC_BYTES: usize = size_of::<(String, TopicConfig)>() * 7 / 3;
/// An error quotes at most this many bytes of a topic's entry.
const MAX_EXCERPT_BYTES: usize = 160;

/// The first broker version whose registration body is a [`RegisterBrokerBody`]. Older brokers send
/// only a `TopicConfigSerializeWrapper`.
const VERSION_REGISTER_BODY: i32 = 37;

/// The first broker version whose compressed registration body ends with the mappings of static
/// topics.
const VERSION_STATIC_MAPPINGS: i32 = 413;

type TopicTable = BTreeMap<String, TopicConfig>;

impl RegisterBrokerBody {
    /// The maximum memory for decoding a compressed registration, in bytes. For any other
    /// registration, see [`json::decoding_bytes`].
    pub const MAX_COMPRESSED_DECODING_BYTES: usize = MAX_INFLATED_BYTES + json::MAX_DECODING_BYTES;

    /// Decodes the body of a broker registration. Very old brokers always send only the topic
    /// table, as JSON. Other brokers send JSON or, if `compressed` is true, a binary form that is
    /// compressed with zlib. `version` is the sender's version from the request header.
    ///
    /// The attributes of topics are dropped, because routes do not need them.
    ///
    /// # Errors
    ///
    /// If the body cannot be inflated or parsed, or needs more than [`json::MAX_REQUEST_MEMORY`].
    pub fn decode(body: &[u8], compressed: bool, version: i32) -> Result<Self, JsonError> {
        let decoded = if compressed && version >= VERSION_REGISTER_BODY {
            decode_compressed(body, version)
        } else {
            decode_json(body, version)
        };

        decoded.map_err(|error| match error {
            JsonError::TooLarge { max_bytes } => JsonError::Body(format!(
                "a registration may take {max_bytes} bytes of memory: set enableSplitRegistration=true"
            )),
            other => other,
        })
    }
}

/// Adds the fields of `topic` that routes need to `table`. Returns the memory that they take.
fn insert_topic(table: &mut TopicTable, name: String, topic: TopicConfig) -> usize {
    let bytes = TOPIC_BYTES + name.capacity() + topic.topic_name.capacity();
    let route_fields = TopicConfig {
        attributes: BTreeMap::new(),
        mapping_detail: None,
        ..topic
    };
    table.insert(name, route_fields);
    bytes
}

fn decode_json(body: &[u8], version: i32) -> Result<RegisterBrokerBody, JsonError> {
    const TABLE_KEY: &str = "topicConfigTable";
    let mut topics = TopicTable::new();
    let keep_topic = |name: String, topic: TopicConfig| insert_topic(&mut topics, name, topic);

    let mut registration = if version < VERSION_REGISTER_BODY {
        let wrapper = json::from_request_with_table(body, TABLE_KEY, keep_topic)?;
        RegisterBrokerBody {
            filter_server_list: Vec::new(),
            topic_config_serialize_wrapper: wrapper,
        }
    } else {
        json::from_request_with_table(body, TABLE_KEY, keep_topic)?
    };

    // Put the separately decoded topics into the registration. `topics` is empty if the sender
    // spelled the JSON key of the topic table differently. The table was then decoded along with
    // the rest of `registration`, and must not be overwritten.
    if !topics.is_empty() {
        let wrapper = &mut registration.topic_config_serialize_wrapper;
        wrapper.topic_config_table = topics;
    }
    Ok(registration)
}

/// Decodes the body of a compressed registration. `version` is the version of the broker that sent
/// it.
///
/// After decompression, the body consists of numbers and parts (see [`PartReader`]), in these
/// sections:
///
/// 1. The data version, as one JSON part.
/// 2. The number of topics, and one text part for each topic.
/// 3. The filter servers, as one JSON part.
/// 4. From newer brokers only: the number of static topics, and one JSON part with the queue
///    mapping of each static topic.
fn decode_compressed(body: &[u8], version: i32) -> Result<RegisterBrokerBody, JsonError> {
    let inflated = inflate(body)?;
    let mut reader = PartReader {
        bytes: &inflated,
        allowance: MemoryAllowance::new(json::MAX_REQUEST_MEMORY),
    };

    let mut wrapper = TopicConfigSerializeWrapper {
        data_version: reader.json()?,
        ..Default::default()
    };

    for _ in 0..reader.number()? {
        let topic = reader.topic()?;
        let name = topic.topic_name.clone();
        let topic_bytes = insert_topic(&mut wrapper.topic_config_table, name, topic);
        reader.allowance.charge(topic_bytes)?;
    }

    let filter_server_list = reader.json()?;
    if version >= VERSION_STATIC_MAPPINGS && !reader.bytes.is_empty() {
        let mut mappings = BTreeMap::new();
        for _ in 0..reader.number()? {
            let mapping: TopicQueueMappingInfo = reader.json()?;
            mappings.insert(mapping.topic.clone(), mapping);
        }
        wrapper.topic_queue_mapping_info_map = Some(mappings);
    }

    Ok(RegisterBrokerBody {
        filter_server_list,
        topic_config_serialize_wrapper: wrapper,
    })
}

fn inflate(body: &[u8]) -> Result<Vec<u8>, JsonError> {
    let inflated = read_up_to(flate2::bufread::ZlibDecoder::new(body), MAX_INFLATED_BYTES)
        .ok_or_else(|| JsonError::Body("the registration cannot be decompressed".to_owned()))?;
    if inflated.len() == MAX_INFLATED_BYTES {
        return Err(JsonError::Body(format!(
            "a registration must have less than {MAX_INFLATED_BYTES} bytes after decompression: set enableSplitRegistration=true"
        )));
    }
    Ok(inflated)
}

/// Reads a decompressed registration. A number is a big-endian `i32`. A *part* is a number that
/// gives a length, followed by that many bytes.
struct PartReader<'a> {
    bytes: &'a [u8],
    /// The memory that all parts share.
    allowance: MemoryAllowance,
}

impl<'a> PartReader<'a> {
    fn number(&mut self) -> Result<usize, JsonError> {
        let (value, rest) = self.bytes.split_first_chunk().ok_or_else(truncated_error)?;
        self.bytes = rest;
        usize::try_from(i32::from_be_bytes(*value)).map_err(|_| truncated_error())
    }

    fn part(&mut self) -> Result<&'a [u8], JsonError> {
        let length = self.number()?;
        self.bytes.split_off(..length).ok_or_else(truncated_error)
    }

    fn json<T: DeserializeOwned + Default>(&mut self) -> Result<T, JsonError> {
        match self.part()? {
            b"" => Ok(T::default()),
            text => json::from_slice_charged(text, &mut self.allowance),
        }
    }

    fn topic(&mut self) -> Result<TopicConfig, JsonError> {
        let entry = self.part()?;
        parse_topic(entry).ok_or_else(|| {
            let excerpt = String::from_utf8_lossy(&entry[..entry.len().min(MAX_EXCERPT_BYTES)]);
            JsonError::Body(format!("unusable topic entry {excerpt:?}"))
        })
    }
}

fn truncated_error() -> JsonError {
    JsonError::Body("registration is cut short".to_owned())
}

/// Parses the text form `name readQueues writeQueues perm filterType[ attributesJson]`, and ignores
/// the attributes.
fn parse_topic(entry: &[u8]) -> Option<TopicConfig> {
    let mut fields = entry.split(|byte| *byte == b' ');
    let mut next_field = || std::str::from_utf8(fields.next()?).ok();
    Some(TopicConfig {
        topic_name: next_field()?.to_owned(),
        read_queue_nums: next_field()?.parse().ok()?,
        write_queue_nums: next_field()?.parse().ok()?,
        perm: next_field()?.parse().ok()?,
        topic_filter_type: TopicFilterType::from_name(next_field()?),
        ..TopicConfig::default()
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    const VERSION: i32 = 479;

    fn part(text: &str) -> Vec<u8> {
        [&number(text.len()), text.as_bytes()].concat()
    }

    fn number(value: usize) -> [u8; 4] {
        i32::try_from(value).unwrap().to_be_bytes()
    }

    fn compress(topics: &[String], mappings: &[String]) -> Vec<u8> {
        let list = |entries: &[String]| {
            let parts = entries.iter().flat_map(|entry| part(entry));
            Vec::from_iter(number(entries.len()).into_iter().chain(parts))
        };
        let plain = [part("{}"), list(topics), part("[]"), list(mappings)].concat();

        let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&plain).unwrap();
        encoder.finish().unwrap()
    }

    fn json_with_table(rows: &str) -> Vec<u8> {
        let wrapper = format!(r#"{{"topicConfigTable":{{{rows}}},"dataVersion":{{"counter":7}}}}"#);
        format!(r#"{{"topicConfigSerializeWrapper":{wrapper}}}"#).into_bytes()
    }

    /// Decodes `body`, and checks that this takes no more memory than a server reserves for it.
    fn decode(body: &[u8], compressed: bool) -> Result<TopicConfigSerializeWrapper, JsonError> {
        let reserved_bytes = if compressed {
            RegisterBrokerBody::MAX_COMPRESSED_DECODING_BYTES
        } else {
            json::decoding_bytes(body)
        };

        let mut decoded = None;
        let allocations = allocation_counter::measure(|| {
            decoded = Some(RegisterBrokerBody::decode(body, compressed, VERSION));
        });
        assert!(
            allocations.bytes_max <= reserved_bytes as u64,
            "{allocations:?}"
        );
        Ok(decoded.unwrap()?.topic_config_serialize_wrapper)
    }

    #[test]
    fn a_full_frame_of_topics_is_accepted() {
        let row = |index: usize| {
            let name = format!("topic-{index:06}");
            let mut topic = TopicConfig::new(&*name, 4, 6);
            topic.attributes.insert("k".to_owned(), "v".to_owned());
            format!(r#""{name}":{},"#, json::to_string(&topic))
        };
        let count = MAX_FRAME / row(0).len();
        let rows: String = (0..count).map(row).collect();

        let wrapper = decode(&json_with_table(&rows), false).unwrap();
        assert_eq!(wrapper.data_version.counter, 7);
        assert_eq!(wrapper.topic_config_table.len(), count);
        assert_eq!(
            wrapper.topic_config_table["topic-000009"],
            TopicConfig::new("topic-000009", 4, 6)
        );
    }

    #[test]
    fn a_compressed_registration_may_have_a_hundred_thousand_topics() {
        let entry = |index| format!("{index:064} 4 4 6 SINGLE_TAG {{}}");
        let topics: Vec<String> = (0..100_000).map(entry).collect();
        let wrapper = decode(&compress(&topics, &[]), true).unwrap();
        assert_eq!(wrapper.topic_config_table.len(), topics.len());
    }

    #[test]
    fn every_list_of_a_registration_counts_towards_its_memory_limit() {
        let indexes = 0..json::MAX_REQUEST_MEMORY / TOPIC_BYTES + 1;
        let entries = |format: fn(usize) -> String| Vec::from_iter(indexes.clone().map(format));
        let rows = entries(|index| format!(r#""{index}":{{}},"#));
        let topics = entries(|index| format!("{index} 1 1 6 SINGLE_TAG"));
        let mappings = entries(|index| format!(r#"{{"topic":"{index}"}}"#));
        let servers = format!(r#"{{"filterServerList":[{}]}}"#, r#""","#.repeat(100_000));

        for result in [
            decode(&json_with_table(&rows.concat()), false),
            decode(servers.as_bytes(), false),
            decode(&compress(&topics, &[]), true),
            decode(&compress(&[], &mappings), true),
        ] {
            let error = result.map(drop).unwrap_err().to_string();
            assert!(error.contains("bytes of memory"), "{error}");
        }
    }

    #[test]
    fn an_error_quotes_only_the_start_of_a_topic_entry() {
        let body = compress(&["x".repeat(10_000)], &[]);
        let error = decode(&body, true).unwrap_err().to_string();
        assert!(error.contains("xxx") && error.len() < 300, "{error}");
    }
}

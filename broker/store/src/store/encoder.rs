//! Encodes a message as a record of the CommitLog (upstream `MessageExtEncoder`).

use std::net::{IpAddr, SocketAddr};

use crate::commit_log::record::{
    BORN_HOST_V6, CHECKSUM_TAG, MAGIC_V1, MAGIC_V2, MAX_HEAD, MAX_TOPIC, MAX_TOPIC_V1,
    PHY_OFFSET_AT, QUEUE_OFFSET_AT, STORE_HOST_V6, SYS_FLAG_AT, checksum_range, enters_queue,
    header_checksum, is_indexed, store_timestamp_position,
};
use crate::consume_queue::lmq_dispatch::RecordLmqDispatchPlan;
use crate::error::PutError;

/// An encoded record that still lacks its offsets and its store timestamp. These values are filled
/// in later, because they are known only once the append lock is held.
pub(crate) struct EncodedRecord<'a> {
    header: [u8; MAX_HEAD],
    header_len: usize,
    body: &'a [u8],
    topic: &'a [u8],
    is_magic_v2: bool,
    properties: &'a [u8],
    /// Set if the record is also dispatched to light queues. The plan lists those queues. It also
    /// holds the properties that are written to the log instead of the field `properties`.
    pub(crate) lmq_dispatch: Option<Box<RecordLmqDispatchPlan>>,
    store_timestamp_pos: usize,
    pub(crate) size: usize,
    pub(crate) in_consume_queue: bool,
    pub(crate) needs_key_index: bool,
}

pub(crate) struct CommitLogRecordFields<'a> {
    pub(crate) topic: &'a str,
    pub(crate) queue_id: i32,
    pub(crate) flag: i32,
    pub(crate) sys_flag: i32,
    pub(crate) born_timestamp: i64,
    pub(crate) born_host: SocketAddr,
    pub(crate) store_host: SocketAddr,
    pub(crate) reconsume_times: i32,
    pub(crate) body: &'a [u8],
    pub(crate) properties: &'a [u8],
}

struct RecordHeaderBuffer {
    bytes: [u8; MAX_HEAD],
    len: usize,
}

impl RecordHeaderBuffer {
    fn put(&mut self, bytes: &[u8]) {
        self.bytes[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    fn put_host(&mut self, host: SocketAddr) {
        match host.ip() {
            IpAddr::V4(ip) => self.put(&ip.octets()),
            IpAddr::V6(ip) => self.put(&ip.octets()),
        }
        self.put(&i32::from(host.port()).to_be_bytes());
    }
}

impl<'a> EncodedRecord<'a> {
    /// Encodes the header of a record, with zeros for its offsets and its store timestamp. Body,
    /// topic and properties are only borrowed.
    ///
    /// The caller must have checked that the topic and the properties are not too long, and that
    /// the record's size fits in an i32.
    pub(crate) fn new(fields: &CommitLogRecordFields<'a>) -> Self {
        // Derive the two IPv6 bits from the addresses. The bits in `fields.sys_flag` come from a
        // client or from another record, so they can be wrong.
        let mut sys_flag = fields.sys_flag & !(BORN_HOST_V6 | STORE_HOST_V6);
        if fields.born_host.is_ipv6() {
            sys_flag |= BORN_HOST_V6;
        }
        if fields.store_host.is_ipv6() {
            sys_flag |= STORE_HOST_V6;
        }

        // The header has 88 bytes, plus 12 for each IPv6 address.
        let header_len = 88
            + if sys_flag & BORN_HOST_V6 != 0 { 12 } else { 0 }
            + if sys_flag & STORE_HOST_V6 != 0 { 12 } else { 0 };

        // The header is followed by the body, the topic and the properties. The topic and the
        // properties are each preceded by a length field.
        let topic = fields.topic.as_bytes();
        let is_magic_v2 = topic.len() > MAX_TOPIC_V1;
        let topic_length_bytes = 1 + usize::from(is_magic_v2);
        let properties_length_bytes = 2;
        let size = header_len
            + fields.body.len()
            + topic_length_bytes
            + topic.len()
            + properties_length_bytes
            + fields.properties.len();

        // Write the header's fields in upstream's order. Upstream stores the body's CRC without its
        // sign bit.
        let mut header = RecordHeaderBuffer {
            bytes: [0; MAX_HEAD],
            len: 0,
        };
        header.put(&(size as i32).to_be_bytes());
        header.put(&if is_magic_v2 { MAGIC_V2 } else { MAGIC_V1 }.to_be_bytes());
        header.put(&(crc32fast::hash(fields.body) & 0x7fff_ffff).to_be_bytes());
        header.put(&fields.queue_id.to_be_bytes());
        header.put(&fields.flag.to_be_bytes());
        header.put(&[0; 16]); // queue offset, physical offset
        header.put(&sys_flag.to_be_bytes());
        header.put(&fields.born_timestamp.to_be_bytes());
        header.put_host(fields.born_host);
        header.put(&[0; 8]); // store timestamp
        header.put_host(fields.store_host);
        header.put(&fields.reconsume_times.to_be_bytes());
        header.put(&CHECKSUM_TAG);
        header.put(&[0; 4]); // header checksum
        header.put(&(fields.body.len() as i32).to_be_bytes());
        debug_assert_eq!(header.len, header_len);

        Self {
            header: header.bytes,
            header_len,
            body: fields.body,
            topic,
            is_magic_v2,
            properties: fields.properties,
            lmq_dispatch: None,
            store_timestamp_pos: store_timestamp_position(sys_flag),
            size,
            in_consume_queue: enters_queue(sys_flag),
            needs_key_index: is_indexed(sys_flag),
        }
    }

    /// Adds to the record's properties the offset that the record gets in each of its light queues.
    /// Call this while holding the append lock.
    pub(crate) fn place_in_light_queues(&mut self) -> Result<(), PutError> {
        if let Some(plan) = &mut self.lmq_dispatch {
            plan.assign_offsets()?;
            let topic_bytes = 1 + usize::from(self.is_magic_v2) + self.topic.len();
            self.size = self.header_len + self.body.len() + topic_bytes + 2 + plan.properties.len();
            self.header[..4].copy_from_slice(&(self.size as i32).to_be_bytes());
        }
        Ok(())
    }

    /// Sets the offsets, the store timestamp and the checksum in the header, and passes the record
    /// to `put` in four pieces: the header, the body, the topic with two length fields, and the
    /// properties.
    pub(crate) fn write(
        &mut self,
        queue_offset: i64,
        phy_offset: u64,
        store_timestamp: i64,
        mut put: impl FnMut(&[u8]),
    ) {
        self.header[QUEUE_OFFSET_AT..PHY_OFFSET_AT].copy_from_slice(&queue_offset.to_be_bytes());
        self.header[PHY_OFFSET_AT..SYS_FLAG_AT].copy_from_slice(&phy_offset.to_be_bytes());
        self.header[self.store_timestamp_pos..self.store_timestamp_pos + 8]
            .copy_from_slice(&store_timestamp.to_be_bytes());

        // Build the third piece: the topic's length (1 byte, or 2 in version 2), the topic, and the
        // length of the properties (2 bytes).
        let mut topic_piece = [0u8; 2 + MAX_TOPIC + 2];
        let topic_start = if self.is_magic_v2 {
            topic_piece[..2].copy_from_slice(&(self.topic.len() as u16).to_be_bytes());
            2
        } else {
            topic_piece[0] = self.topic.len() as u8;
            1
        };
        let topic_end = topic_start + self.topic.len();
        topic_piece[topic_start..topic_end].copy_from_slice(self.topic);

        // A record that is dispatched to light queues has longer properties, which also list the
        // record's offsets in those queues. `lmq_dispatch` holds these properties.
        let properties = match &self.lmq_dispatch {
            None => self.properties,
            Some(dispatch) => &dispatch.properties,
        };
        topic_piece[topic_end..topic_end + 2]
            .copy_from_slice(&(properties.len() as u16).to_be_bytes());
        let topic_piece = &topic_piece[..topic_end + 2];

        let header = &mut self.header[..self.header_len];
        let checksum = header_checksum(header, &[topic_piece, properties]);
        header[checksum_range(self.header_len)].copy_from_slice(&checksum);

        put(header);
        put(self.body);
        put(topic_piece);
        put(properties);
    }
}

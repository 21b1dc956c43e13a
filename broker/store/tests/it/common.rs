use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use store::{
    AppendResult, Clock, FlushDiskType, GetMessageRequest, GetMessageResult, MessageFilter,
    MessageStore, NonBlockingGetOutcome, PutError, PutMessage, StoreConfig, TagsCode,
};

pub(crate) struct TestClock(pub(crate) AtomicI64);

impl TestClock {
    pub(crate) fn at(ms: i64) -> Arc<Self> {
        Arc::new(Self(AtomicI64::new(ms)))
    }
    pub(crate) fn set(&self, ms: i64) {
        self.0.store(ms, Ordering::SeqCst);
    }
}

impl Clock for TestClock {
    fn now_ms(&self) -> i64 {
        self.0.load(Ordering::SeqCst)
    }
    /// The monotonic clock follows the wall clock, so it advances only when the test sets the wall
    /// clock.
    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.now_ms().unsigned_abs())
    }
    fn local_hour(&self) -> u8 {
        12
    }
}

pub(crate) fn small(root: &Path) -> StoreConfig {
    let mut config = StoreConfig::new(root);
    config.segment_size = 16 << 10;
    config.consume_queue_file_size = 20 * 50;
    config.max_message_size = 8 << 10;
    config.tail_cache_bytes = 1 << 20;
    config.max_hash_slot_num = 100;
    config.max_index_num = 200;
    config.flush = FlushDiskType::AsyncFlush;
    // The tests must not depend on how full the machine's disk is.
    config.disk_max_used_space_ratio = 95;
    config.disk_space_warning_level_ratio = 100;
    config.clean_file_forcibly_enable = false;
    config
}

pub(crate) fn open(config: StoreConfig) -> Arc<MessageStore> {
    open_at(config, TestClock::at(1_700_000_000_000))
}

/// Opens a store with this clock. Retries on failure, because a store that was just dropped may
/// still hold the lock file for a moment.
pub(crate) fn open_at(config: StoreConfig, clock: Arc<TestClock>) -> Arc<MessageStore> {
    try_open(config, clock, Arc::new(store::RealDisk)).unwrap()
}

pub(crate) fn try_open(
    config: StoreConfig,
    clock: Arc<TestClock>,
    disk: Arc<dyn store::Disk>,
) -> Result<Arc<MessageStore>, store::StoreError> {
    let mut opened = None;
    wait(|| {
        let result = MessageStore::open_with_disk(config.clone(), clock.clone(), disk.clone());
        let locked = matches!(result, Err(store::StoreError::Locked(_)));
        opened = Some(result);
        !locked
    });
    opened.unwrap()
}

/// Recomputes the checksum in the last four bytes of a file.
pub(crate) fn update_crc(file: &mut [u8]) {
    let (content, crc) = file.split_last_chunk_mut().unwrap();
    *crc = crc32fast::hash(content).to_be_bytes();
}

pub(crate) fn host() -> SocketAddr {
    "127.0.0.1:10911".parse().unwrap()
}

#[derive(Clone, Copy, Default)]
pub(crate) struct TestMessage<'a> {
    pub(crate) body: &'a [u8],
    /// The value of the property `TAGS`.
    pub(crate) tag: &'a str,
    /// The hash that is stored in the queue.
    pub(crate) tags: i64,
    pub(crate) key: &'a str,
    pub(crate) sys_flag: i32,
    pub(crate) lite_queue: Option<&'a str>,
}

pub(crate) fn append(
    store: &MessageStore,
    topic: &str,
    queue_id: i32,
    messages: &[TestMessage<'_>],
) -> Result<AppendResult, PutError> {
    let queue = store.queue(topic, queue_id).unwrap();
    let properties: Vec<String> = messages
        .iter()
        .map(|m| {
            let queue = m.lite_queue.map(|name| ("INNER_MULTI_DISPATCH", name));
            let key = (!m.key.is_empty()).then_some(("KEYS", m.key));
            let tag = (!m.tag.is_empty()).then_some(("TAGS", m.tag));
            let property = |(name, value)| format!("{name}\u{1}{value}\u{2}");
            [queue, key, tag]
                .into_iter()
                .flatten()
                .map(property)
                .collect()
        })
        .collect();

    let puts: Vec<PutMessage<'_>> = messages
        .iter()
        .zip(&properties)
        .map(|(m, properties)| PutMessage {
            queue: &queue,
            flag: 0,
            sys_flag: m.sys_flag,
            born_timestamp: 1,
            born_host: host(),
            store_host: host(),
            reconsume_times: 0,
            body: m.body,
            properties: properties.as_bytes(),
            tags_code: TagsCode::Hash(m.tags),
            unique_key: "",
            keys: m.key,
        })
        .collect();
    store.append(&puts)
}

pub(crate) fn put(store: &MessageStore, topic: &str, queue_id: i32, body: &[u8]) -> AppendResult {
    let appended = append(
        store,
        topic,
        queue_id,
        &[TestMessage {
            body,
            ..Default::default()
        }],
    )
    .unwrap();
    store.drive_blocking();
    appended
}

pub(crate) fn request(
    topic: &str,
    queue_id: i32,
    offset: i64,
    max_count: u32,
) -> GetMessageRequest<'_> {
    GetMessageRequest {
        topic,
        queue_id,
        offset,
        max_count,
        max_bytes: usize::MAX,
        filter: MessageFilter::All,
    }
}

/// Reads from memory if possible, otherwise from disk. The returned flag is true for a read from
/// memory.
pub(crate) fn get(
    store: &MessageStore,
    request: &GetMessageRequest<'_>,
) -> (GetMessageResult, Vec<u8>, bool) {
    let mut out = BytesMut::new();
    match store.get_message(None, request, &mut out) {
        NonBlockingGetOutcome::Done(result) => (result, out.to_vec(), true),
        NonBlockingGetOutcome::Cold => {
            assert!(out.is_empty());
            let result = store.get_message_cold(request, &mut out);
            (result, out.to_vec(), false)
        }
    }
}

pub(crate) fn i32_at(bytes: &[u8], at: usize) -> i32 {
    i32::from_be_bytes(bytes[at..at + 4].try_into().unwrap())
}

pub(crate) fn i64_at(bytes: &[u8], at: usize) -> i64 {
    i64::from_be_bytes(bytes[at..at + 8].try_into().unwrap())
}

/// Splits concatenated records.
pub(crate) fn records(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut all = Vec::new();
    while !bytes.is_empty() {
        let (record, rest) = bytes.split_at(i32_at(bytes, 0) as usize);
        all.push(record);
        bytes = rest;
    }
    all
}

/// Returns the body of a record with IPv4 hosts.
pub(crate) fn body(record: &[u8]) -> &[u8] {
    &record[88..88 + i32_at(record, 84) as usize]
}

/// Returns all bodies of a queue from `offset` on.
pub(crate) fn bodies(
    store: &MessageStore,
    topic: &str,
    queue_id: i32,
    mut offset: i64,
) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    while offset < store.max_offset(topic, queue_id) {
        let (result, bytes, _) = get(store, &request(topic, queue_id, offset, 32));
        for (i, record) in records(&bytes).into_iter().enumerate() {
            assert_eq!(i64_at(record, 20), offset + i as i64);
            all.push(body(record).to_vec());
        }
        assert!(result.next_begin_offset > offset, "{result:?}");
        offset = result.next_begin_offset;
    }
    all
}

/// Stops a store as if its process had been killed: nothing is synced. Waits until its threads have
/// ended too.
pub(crate) fn crash(store: Arc<MessageStore>) {
    let lock = store.config().root.join("lock");
    drop(store);
    // One of the store's threads may hold the last reference to the store, so wait until the lock
    // file is released.
    wait(|| std::fs::File::open(&lock).is_ok_and(|file| file.try_lock().is_ok()));
}

/// The same value as `harness::TIMEOUT`. It is repeated here because a dependency on the `harness`
/// crate would make these tests build the whole broker.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn wait(mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !done() {
        assert!(
            Instant::now() < deadline,
            "the condition was not met in time"
        );
        std::thread::yield_now();
    }
}

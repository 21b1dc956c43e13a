//! Encodes and decodes Apache's HA replication stream, as in 4.9.7 and 5.3.3. This module does no
//! I/O. The decoders accept input that the network has split at any byte.
//!
//! The slave sends *reports* to the master. A report has 8 bytes, and holds the end of the slave's
//! log. The master sends *chunks* to the slave. A chunk has an 8-byte position, a 4-byte size, and
//! then that many bytes of the log. A chunk of size 0 is a heartbeat. All numbers are big-endian.
//!
//! A RocketCluster slave may send the bitwise complement of a position as its first report.
//! Apache's slaves never do that. Such a report asks the master to begin exactly at that position.
//! In contrast, a first report of 0 asks the master to begin at the start of its last file.
//!
//! In controller mode the slave begins with a [`ReplicaHandshake`]. The master then also sends
//! headers that have a negative size and no data. Such a header carries either the master's confirm
//! offset, or a heartbeat with the master's time. The slave answers a heartbeat with the bitwise
//! complement of that time.

/// The size in bytes of a report from the slave to the master.
pub const REPORT_BYTES: usize = 8;
/// Bytes of the header of a chunk.
pub const HEADER_BYTES: usize = 12;
/// Limit of the bytes in one chunk, sent or received.
pub const MAX_CHUNK: u32 = config::broker::MAX_HA_CHUNK;

/// The first report of a slave in controller mode. It announces that a handshake follows.
///
/// Other slaves may send the bitwise complement of a position as their first report. This value
/// cannot be mistaken for such a report, because its complement is not a possible position.
const MEMBER_MAGIC: i64 = i64::MIN;
/// In controller mode, these special values of a header's size field mark the header as a confirm
/// offset or as a ping.
const CONFIRM_SIZE: i32 = i32::MIN;
const PING_SIZE: i32 = i32::MIN + 1;

/// The handshake that a slave in controller mode sends to its master. It contains the slave's id,
/// the master's epoch, and the position at which the stream should begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaHandshake {
    /// The master's epoch at the time when the slave compared its log with the master's log.
    pub master_epoch: u64,
    /// The id of the slave.
    pub replica_id: u64,
    /// The end of the slave's log.
    pub max_phy_offset: u64,
}

impl ReplicaHandshake {
    /// The number of reports that make up a handshake.
    pub const REPORTS: usize = 4;

    /// Decodes the handshake from the first reports of a connection. Returns `None` if these
    /// reports are not the handshake of a slave in controller mode.
    pub fn from_reports(reports: &[i64]) -> Option<Self> {
        let &[MEMBER_MAGIC, epoch, member, position] = reports else {
            return None;
        };
        Some(Self {
            master_epoch: epoch.try_into().ok()?,
            replica_id: member.try_into().ok()?,
            max_phy_offset: position.try_into().ok()?,
        })
    }
}

/// Where a slave wants the stream to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HaStreamStartPosition {
    /// At the beginning of the master's last file. A stock slave with an empty log asks for this.
    LastFile,
    /// At the end of the slave's log.
    At(u64),
    /// At the end of the log of a RocketCluster slave, which has already compared its log with the
    /// master's.
    Exactly(u64),
    /// At the end of the log of a slave in controller mode.
    Member(ReplicaHandshake),
}

impl HaStreamStartPosition {
    /// Decodes the first report of a connection.
    pub fn from_report(report: i64) -> Self {
        match u64::try_from(report) {
            Ok(0) => Self::LastFile,
            Ok(position) => Self::At(position),
            Err(_) => Self::Exactly(!report as u64),
        }
    }

    /// Encodes the first report of a connection.
    pub fn report(self) -> Vec<u8> {
        let reports: &[u64] = match self {
            Self::LastFile => &[0],
            Self::At(position) => &[position],
            Self::Exactly(position) => &[!position],
            Self::Member(handshake) => &[
                MEMBER_MAGIC as u64,
                handshake.master_epoch,
                handshake.replica_id,
                handshake.max_phy_offset,
            ],
        };
        reports.iter().flat_map(|r| r.to_be_bytes()).collect()
    }
}

/// Assembles reports from the bytes of the socket.
#[derive(Debug, Default)]
pub struct SlaveOffsetReportReader {
    partial_report: [u8; REPORT_BYTES],
    partial_len: usize,
}

impl SlaveOffsetReportReader {
    /// Calls `on_report` with each complete report.
    pub fn feed(&mut self, mut input: &[u8], mut on_report: impl FnMut(i64)) {
        while !input.is_empty() {
            let length = input.len().min(REPORT_BYTES - self.partial_len);
            self.partial_report[self.partial_len..self.partial_len + length]
                .copy_from_slice(&input[..length]);
            self.partial_len += length;
            input = &input[length..];
            if self.partial_len == REPORT_BYTES {
                self.partial_len = 0;
                on_report(i64::from_be_bytes(self.partial_report));
            }
        }
    }
}

/// Encodes the header of a chunk.
pub fn encode_header(position: u64, size: u32) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&position.to_be_bytes());
    header[8..].copy_from_slice(&size.to_be_bytes());
    header
}

/// Encodes [`HaStreamEvent::Confirm`].
pub fn encode_confirm(position: u64) -> [u8; HEADER_BYTES] {
    encode_header(position, CONFIRM_SIZE as u32)
}

/// Encodes [`HaStreamEvent::Ping`].
pub fn encode_ping(time_ms: u64) -> [u8; HEADER_BYTES] {
    encode_header(time_ms, PING_SIZE as u32)
}

/// An error for bytes in the master's stream that do not follow the HA protocol.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a chunk of {size} bytes at {phy_offset} is invalid: this is not a replication stream")]
pub struct MalformedHaChunk {
    phy_offset: i64,
    size: i32,
}

/// A part of the master's stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HaStreamEvent<'a> {
    /// No data; the master will continue at this position.
    Heartbeat(u64),
    /// In controller mode: all in-sync members have the log up to this position.
    Confirm(u64),
    /// In controller mode: a heartbeat with the time on the master's monotonic clock, in ms.
    Ping(u64),
    /// A chunk of this size follows.
    Begin {
        /// The log position of the chunk's first byte.
        position: u64,
        /// The number of log bytes in the chunk.
        size: u32,
    },
    /// A part of a chunk's data: the bytes of the log that have arrived so far.
    Data {
        /// The log position of the first byte.
        position: u64,
        /// The bytes.
        bytes: &'a [u8],
        /// True for the last bytes of their chunk.
        last: bool,
    },
}

/// Reads a master's stream without waiting for whole chunks.
#[derive(Debug, Default)]
pub struct HaTransferStreamDecoder {
    header: [u8; HEADER_BYTES],
    header_len: usize,
    phy_offset: u64,
    remaining_bytes: u32,
}

impl HaTransferStreamDecoder {
    /// Parses the next event of the replication stream, and advances `input` past it. Returns
    /// `None` if more bytes are needed.
    ///
    /// The stream is a sequence of chunks. A chunk has a header, with an 8-byte log position and a
    /// 4-byte size, followed by that many bytes of the log. Three special sizes mark a header
    /// without data: 0 for a heartbeat, `CONFIRM_SIZE` for a confirm offset, and `PING_SIZE`
    /// for a ping. In a ping, the position field holds a time.
    pub fn next<'a>(
        &mut self,
        input: &mut &'a [u8],
    ) -> Result<Option<HaStreamEvent<'a>>, MalformedHaChunk> {
        if input.is_empty() {
            return Ok(None);
        }

        // Inside a chunk: return as much of its data as has arrived.
        if self.remaining_bytes > 0 {
            let length = input.len().min(self.remaining_bytes as usize);
            let (bytes, rest) = input.split_at(length);
            *input = rest;
            let position = self.phy_offset;
            self.phy_offset += length as u64;
            self.remaining_bytes -= length as u32;
            return Ok(Some(HaStreamEvent::Data {
                position,
                bytes,
                last: self.remaining_bytes == 0,
            }));
        }

        // Between chunks: collect the next header, which may arrive in pieces.
        let length = input.len().min(HEADER_BYTES - self.header_len);
        let (bytes, rest) = input.split_at(length);
        *input = rest;
        self.header[self.header_len..self.header_len + length].copy_from_slice(bytes);
        self.header_len += length;
        if self.header_len < HEADER_BYTES {
            return Ok(None);
        }

        self.header_len = 0;
        let [a, b, c, d, e, f, g, h, i, j, k, l] = self.header;
        let phy_offset = i64::from_be_bytes([a, b, c, d, e, f, g, h]);
        let size = i32::from_be_bytes([i, j, k, l]);
        match (u64::try_from(phy_offset), u32::try_from(size)) {
            (Ok(position), _) if size == CONFIRM_SIZE => Ok(Some(HaStreamEvent::Confirm(position))),
            (Ok(time_ms), _) if size == PING_SIZE => Ok(Some(HaStreamEvent::Ping(time_ms))),
            (Ok(position), Ok(0)) => Ok(Some(HaStreamEvent::Heartbeat(position))),
            (Ok(position), Ok(size)) if size <= MAX_CHUNK => {
                self.phy_offset = position;
                self.remaining_bytes = size;
                Ok(Some(HaStreamEvent::Begin { position, size }))
            }
            _ => Err(MalformedHaChunk { phy_offset, size }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a stream and joins the data of each chunk, however the bytes were split.
    fn read(parts: &[&[u8]]) -> Vec<(u64, Vec<u8>)> {
        let mut reader = HaTransferStreamDecoder::default();
        let mut chunks: Vec<(u64, Vec<u8>)> = Vec::new();
        for part in parts {
            let mut input = *part;
            while let Some(piece) = reader.next(&mut input).unwrap() {
                match piece {
                    HaStreamEvent::Heartbeat(position) | HaStreamEvent::Begin { position, .. } => {
                        chunks.push((position, Vec::new()))
                    }
                    other @ (HaStreamEvent::Confirm(_) | HaStreamEvent::Ping(_)) => {
                        panic!("{other:?}")
                    }
                    HaStreamEvent::Data {
                        position, bytes, ..
                    } => {
                        let (begin, data) = chunks.last_mut().unwrap();
                        assert_eq!(*begin + data.len() as u64, position);
                        data.extend_from_slice(bytes);
                    }
                }
            }
        }

        chunks
    }

    fn stream() -> Vec<u8> {
        let mut bytes = Vec::new();
        for (position, data) in [(0, &b""[..]), (7, b"first"), (12, b""), (12, b"second one")] {
            bytes.extend_from_slice(&encode_header(position, data.len() as u32));
            bytes.extend_from_slice(data);
        }
        bytes
    }

    #[test]
    fn stream_decodes_the_same_when_split_at_any_two_positions() {
        let whole = stream();
        let expected = read(&[&whole]);
        assert_eq!(expected.len(), 4);
        assert_eq!(expected[3], (12, b"second one".to_vec()));
        for first in 0..=whole.len() {
            for second in first..=whole.len() {
                let parts = [&whole[..first], &whole[first..second], &whole[second..]];
                assert_eq!(read(&parts), expected, "torn at {first} and {second}");
            }
        }
    }

    #[test]
    fn reports_decode_the_same_when_split_at_any_position() {
        let reports = [0i64, 430, !7, i64::MAX];
        let whole: Vec<u8> = reports.iter().flat_map(|r| r.to_be_bytes()).collect();
        for first in 0..=whole.len() {
            for second in first..=whole.len() {
                let mut reader = SlaveOffsetReportReader::default();
                let mut seen = Vec::new();
                for part in [&whole[..first], &whole[first..second], &whole[second..]] {
                    reader.feed(part, |report| seen.push(report));
                }
                assert_eq!(seen, reports, "torn at {first} and {second}");
            }
        }
    }

    #[test]
    fn malformed_chunk_headers_are_rejected() {
        for (phy_offset, size) in [(-1i64, 5i32), (0, -1), (0, MAX_CHUNK as i32 + 1)] {
            let mut header = phy_offset.to_be_bytes().to_vec();
            header.extend_from_slice(&size.to_be_bytes());
            let refused = HaTransferStreamDecoder::default().next(&mut &header[..]);
            assert_eq!(refused, Err(MalformedHaChunk { phy_offset, size }));
        }
    }

    #[test]
    fn the_first_report_says_where_to_begin() {
        for start in [
            HaStreamStartPosition::LastFile,
            HaStreamStartPosition::At(1),
            HaStreamStartPosition::At(1 << 40),
            HaStreamStartPosition::Exactly(0),
            HaStreamStartPosition::Exactly(1 << 40),
        ] {
            let report = i64::from_be_bytes(start.report().try_into().unwrap());
            assert_eq!(HaStreamStartPosition::from_report(report), start);
        }
    }
}

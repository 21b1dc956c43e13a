//! Bodies that a producer has compressed (upstream `CompressorFactory`).

use std::io::Read;

use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use zlib_rs::{Inflate, InflateFlush, Status};

use super::message::sys_flag::COMPRESSION_MASK;

/// The initial capacity of the buffer for decompressed content. The capacity doubles whenever the
/// buffer is full.
const FIRST_CAPACITY: usize = 4 * 1024;
/// The bytes that end a ZSTD frame: the header of an empty last block, and room for a checksum.
const ZSTD_END: [u8; 7] = [1, 0, 0, 0, 0, 0, 0];
/// The length of a ZSTD block header.
const ZSTD_HEADER_BYTES: usize = 3;
/// The type of a ZSTD block that stores one byte, whatever size its header declares.
const ZSTD_RLE_BLOCK: u32 = 1;
/// The `windowBits` with which zlib reads its own format, with any window size.
const ZLIB_WINDOW_BITS: u8 = 15;
/// The `windowBits` with which zlib reads the gzip format.
const GZIP_WINDOW_BITS: u8 = 16 + ZLIB_WINDOW_BITS;
/// The number of compressed blocks that every message body is allowed to have, however low the
/// limit on its decompressed size is. Encoders write up to three blocks for a short body.
const FREE_BLOCKS: usize = 8;
/// In addition to [`FREE_BLOCKS`], a body may have `limit / BYTES_PER_BLOCK` blocks, where `limit`
/// is the output limit. Encoders write blocks of 16 KiB or more by default.
const BYTES_PER_BLOCK: usize = 1024;

/// Why a body cannot be decompressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecompressError {
    /// The decoder rejected the data, or the data has too many blocks.
    #[error("the compressed body is damaged")]
    Damaged,
    /// `sysFlag` names an unknown algorithm.
    #[error("the compression is none of zlib, LZ4 and ZSTD")]
    UnknownType,
}

/// Decompresses a body, and returns at most the first `limit` bytes. `sys_flag` names the format:
/// zlib (RFC 1950), an LZ4 frame, or a ZSTD frame (RFC 8878).
///
/// Decoding stops after the block in which the output reaches `limit`, even if the body declares a
/// large window size. In addition to the result, the decoder therefore uses at most this much
/// memory:
///
/// - zlib: 32 KiB.
/// - LZ4: three blocks of 4 MiB (two of 8 MiB in the legacy format).
/// - ZSTD: `limit` bytes and one block.
///
/// # Errors
///
/// If `sys_flag` names an unknown format, the body is not valid in its format, or a zlib or ZSTD
/// body has more than about one block per KiB of `limit`.
pub fn decompress(sys_flag: i32, body: &[u8], limit: u64) -> Result<Vec<u8>, DecompressError> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let content = match sys_flag & COMPRESSION_MASK {
        // 0x300 is zlib. Old clients name no format, and always use zlib.
        0 | 0x300 => inflate(body, ZLIB_WINDOW_BITS, limit),
        0x100 => read_up_to(lz4_flex::frame::FrameDecoder::new(body), limit),
        0x200 => decode_zstd(body, limit).and_then(|decoded| read_up_to(decoded, limit)),
        _ => return Err(DecompressError::UnknownType),
    };
    content.ok_or(DecompressError::Damaged)
}

/// Decompresses a gzip body (RFC 1952), and returns at most the first `limit` bytes.
///
/// # Errors
///
/// If the body is not valid, or has more than about one block per KiB of `limit`.
pub fn decompress_gzip(body: &[u8], limit: usize) -> Result<Vec<u8>, DecompressError> {
    inflate(body, GZIP_WINDOW_BITS, limit).ok_or(DecompressError::Damaged)
}

/// The number of blocks that may be decoded for `limit` bytes of output. A limit on the output
/// alone does not bound the work, because even a very short block can make the decoder build new
/// code tables.
fn allowed_blocks(limit: usize) -> usize {
    FREE_BLOCKS + limit / BYTES_PER_BLOCK
}

/// Decodes at most `limit` bytes of a deflate stream, one block at a time. Returns `None` if the
/// body is damaged or has too many blocks.
fn inflate(body: &[u8], window_bits: u8, limit: usize) -> Option<Vec<u8>> {
    let has_header = true;
    let mut decoder = Inflate::new(has_header, window_bits);
    let mut content = Vec::new();
    let mut length = 0;

    // Each block takes more than one byte, so a body cannot have more blocks than bytes. This bound
    // also ends the loop for a truncated body, on which the decoder makes no progress.
    let mut remaining_blocks = allowed_blocks(limit).min(body.len());

    while length < limit {
        // The decoder returns when the buffer is full, and at the end of the header and of each
        // block. Grow the buffer in the first case, and count a block in the others.
        if length == content.len() {
            let room = length.max(FIRST_CAPACITY).min(limit - length);
            content.reserve_exact(room);
            content.resize(length + room, 0);
        } else {
            remaining_blocks = remaining_blocks.checked_sub(1)?;
        }

        let input = body.get(decoder.total_in() as usize..)?;
        let output = &mut content[length..];
        let status = decoder
            .decompress(input, output, InflateFlush::Block)
            .ok()?;
        length = decoder.total_out() as usize;
        if status == Status::StreamEnd {
            break;
        }
    }

    content.truncate(length);
    Some(content)
}

/// Returns the first `count` blocks of a ZSTD frame, without decoding them.
fn first_zstd_blocks(blocks: &[u8], count: usize) -> &[u8] {
    let mut end = 0;
    for _ in 0..count {
        let Some(&[low, middle, high]) = blocks.get(end..end + ZSTD_HEADER_BYTES) else {
            return blocks;
        };
        let header = u32::from_le_bytes([low, middle, high, 0]);
        let is_last = header & 1 == 1;
        if is_last {
            return blocks;
        }

        let is_rle = (header >> 1) & 3 == ZSTD_RLE_BLOCK;
        let stored_bytes = if is_rle { 1 } else { (header >> 3) as usize };
        end += ZSTD_HEADER_BYTES + stored_bytes;
    }
    blocks.get(..end).unwrap_or(blocks)
}

/// Decodes the ZSTD blocks that contain the first `limit` bytes of the content. Returns the decoder
/// from which those bytes can be read, or `None` if the body is damaged or has too many blocks.
///
/// The decoder holds back its most recent output (its window) until the frame ends. So if the
/// content is longer than `limit` bytes, this function ends the frame early by feeding [`ZSTD_END`]
/// to the decoder.
fn decode_zstd(mut body: &[u8], limit: usize) -> Option<FrameDecoder> {
    let mut decoder = FrameDecoder::new();
    decoder.init(&mut body).ok()?;

    let strategy = BlockDecodingStrategy::UptoBytes(limit);
    let blocks = first_zstd_blocks(body, allowed_blocks(limit));
    let is_finished = decoder.decode_blocks(blocks, strategy).ok()?;
    if !is_finished {
        decoder
            .decode_blocks(&ZSTD_END[..], BlockDecodingStrategy::All)
            .ok()?;
    }
    Some(decoder)
}

/// Reads at most `limit` bytes. The capacity of the result never exceeds `limit` either.
pub(crate) fn read_up_to(mut decoder: impl Read, limit: usize) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    while content.len() < limit {
        let room = content.len().max(FIRST_CAPACITY).min(limit - content.len());
        content.reserve_exact(room);
        let mut part = decoder.by_ref().take(room as u64);
        if part.read_to_end(&mut content).ok()? < room {
            break;
        }
    }
    Some(content)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

    use super::*;

    const ZSTD_BLOCK: usize = 128 * 1024;

    /// A frame with a window of `2^window_log` bytes, whose blocks repeat the byte 7.
    fn zstd(window_log: u8, blocks: usize) -> Vec<u8> {
        let mut frame = vec![0x28, 0xB5, 0x2F, 0xFD, 0, (window_log - 10) << 3];
        for number in 1..=blocks {
            let header = (ZSTD_BLOCK << 3) | 2 | usize::from(number == blocks);
            frame.extend(&header.to_le_bytes()[..3]);
            frame.push(7);
        }
        frame
    }

    #[test]
    fn no_block_past_the_limit_is_decoded_whatever_the_window() {
        for window_log in [17, 21, 23, 27] {
            let mut frame = zstd(window_log, 4);
            frame.truncate(frame.len() - 5);
            let length =
                |limit: usize| decompress(0x200, &frame, limit as u64).map(|all| all.len());
            assert_eq!(length(2 * ZSTD_BLOCK), Ok(2 * ZSTD_BLOCK));
            assert_eq!(length(2 * ZSTD_BLOCK + 1), Err(DecompressError::Damaged));
        }
    }

    #[test]
    fn the_content_takes_no_more_than_the_limit() {
        let content = vec![7; 2 * ZSTD_BLOCK];
        let mut zlib = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
        zlib.write_all(&content).unwrap();
        let blocks = FrameInfo::new()
            .block_size(BlockSize::Max4MB)
            .block_mode(BlockMode::Linked);
        let mut lz4 = FrameEncoder::with_frame_info(blocks, Vec::new());
        lz4.write_all(&content).unwrap();
        let level = ruzstd::encoding::CompressionLevel::Fastest;

        for (flag, body) in [
            (0x300, zlib.finish().unwrap()),
            (0x100, lz4.finish().unwrap()),
            (0x200, zstd(27, 2)),
            (
                0x200,
                ruzstd::encoding::compress_to_vec(&content[..], level),
            ),
        ] {
            for limit in [0, 100, ZSTD_BLOCK + 1, content.len(), content.len() + 1] {
                let got = decompress(flag, &body, limit as u64).unwrap();
                assert!(got == content[..limit.min(content.len())], "{flag} {limit}");
                assert!(got.capacity() <= limit, "{flag} {limit}");
            }
        }
    }

    #[test]
    fn the_number_of_blocks_is_limited() {
        const BLOCKS: usize = 2 * FREE_BLOCKS;
        let mut zlib = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::default());
        let mut zstd_frame = zstd(17, 0);
        for number in 1..=BLOCKS {
            zlib.write_all(&[7]).unwrap();
            zlib.flush().unwrap();
            zstd_frame.extend([(1 << 3) | u8::from(number == BLOCKS), 0, 0, 7]);
        }

        for (flag, body) in [(0x300, zlib.finish().unwrap()), (0x200, zstd_frame)] {
            assert_eq!(decompress(flag, &body, 1 << 20), Ok(vec![7; BLOCKS]));
            assert_eq!(decompress(flag, &body, 100), Err(DecompressError::Damaged));
        }
    }
}

//! Bodies that a producer has compressed (upstream `CompressorFactory`).

use std::io::Read;

use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use super::message::sys_flag::COMPRESSION_MASK;

/// The initial capacity of the buffer for decompressed content. The capacity doubles whenever the
/// buffer is full.
const FIRST_CAPACITY: usize = 4 * 1024;
/// The bytes that end a ZSTD frame: the header of an empty last block, and room for a checksum.
const ZSTD_END: [u8; 7] = [1, 0, 0, 0, 0, 0, 0];

/// Why a body cannot be decompressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecompressError {
    /// The decoder rejected the data.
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
/// If `sys_flag` names an unknown format, or the body is not valid in its format.
pub fn decompress(sys_flag: i32, body: &[u8], limit: u64) -> Result<Vec<u8>, DecompressError> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let content = match sys_flag & COMPRESSION_MASK {
        // 0x300 is zlib. Old clients name no format, and always use zlib.
        0 | 0x300 => read_up_to(flate2::bufread::ZlibDecoder::new(body), limit),
        0x100 => read_up_to(lz4_flex::frame::FrameDecoder::new(body), limit),
        0x200 => decode_zstd(body, limit).and_then(|decoded| read_up_to(decoded, limit)),
        _ => return Err(DecompressError::UnknownType),
    };
    content.ok_or(DecompressError::Damaged)
}

/// Decodes the ZSTD blocks that contain the first `limit` bytes of the content. Returns the decoder
/// from which those bytes can be read, or `None` if the body is damaged.
///
/// The decoder holds back its most recent output (its window) until the frame ends. So if the
/// content is longer than `limit` bytes, this function ends the frame early by feeding [`ZSTD_END`]
/// to the decoder.
fn decode_zstd(mut body: &[u8], limit: usize) -> Option<FrameDecoder> {
    let mut decoder = FrameDecoder::new();
    decoder.init(&mut body).ok()?;

    let strategy = BlockDecodingStrategy::UptoBytes(limit);
    let is_finished = decoder.decode_blocks(body, strategy).ok()?;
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
}

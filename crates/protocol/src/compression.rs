//! Bodies that a producer has compressed (upstream `CompressorFactory`).

use std::io::Read;

use super::message::sys_flag::COMPRESSION_MASK;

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

/// The first `limit` bytes of the content of a compressed body. `sys_flag` names the format: zlib
/// (RFC 1950), an LZ4 frame, or a ZSTD frame (RFC 8878).
///
/// # Errors
///
/// The format is another one, or the body does not have it.
pub fn decompress(sys_flag: i32, body: &[u8], limit: u64) -> Result<Vec<u8>, DecompressError> {
    let decoder: Box<dyn Read> = match sys_flag & COMPRESSION_MASK {
        // Old clients do not name the format.
        0 | 0x300 => Box::new(flate2::read::ZlibDecoder::new(body)),
        0x100 => Box::new(lz4_flex::frame::FrameDecoder::new(body)),
        0x200 => Box::new(
            ruzstd::decoding::StreamingDecoder::new(body).map_err(|_| DecompressError::Damaged)?,
        ),
        _ => return Err(DecompressError::UnknownType),
    };
    let mut content = Vec::new();
    decoder
        .take(limit)
        .read_to_end(&mut content)
        .map_err(|_| DecompressError::Damaged)?;
    Ok(content)
}

//! Limits the length of a *remark*, the free text in a frame's header.

use std::borrow::Cow;

/// The maximum length of a remark on the wire, in bytes. Remarks often quote the request. With this
/// limit, an error response is small whatever the request contains.
pub const MAX_REMARK_BYTES: usize = 2 * 1024;

/// Shortens a remark to [`MAX_REMARK_BYTES`]. The middle is left out, because the explanation may
/// come before or after the quoted text.
///
/// Also apply this function to a client's value before formatting it with `{:?}`. Escaping is slow,
/// and the remark has no room for the part that is left out.
pub fn shorten_remark(remark: &str) -> Cow<'_, str> {
    const ELLIPSIS: &str = "...";
    const PART_BYTES: usize = (MAX_REMARK_BYTES - ELLIPSIS.len()) / 2;
    if remark.len() <= MAX_REMARK_BYTES {
        return Cow::Borrowed(remark);
    }

    let start = &remark[..remark.floor_char_boundary(PART_BYTES)];
    let end = &remark[remark.ceil_char_boundary(remark.len() - PART_BYTES)..];
    Cow::Owned([start, ELLIPSIS, end].concat())
}

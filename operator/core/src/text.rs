//! Wording that conditions and refusals share.

use std::fmt::Write as _;

/// A message names at most this many pods; the others are counted.
pub(crate) const MAX_LISTED_PODS: usize = 5;

/// Joins the first [`MAX_LISTED_PODS`] sentences, and appends the number of the others.
pub(crate) fn list(sentences: &[String]) -> String {
    let mut text = sentences
        .iter()
        .take(MAX_LISTED_PODS)
        .cloned()
        .collect::<Vec<_>>()
        .join("; ");
    if sentences.len() > MAX_LISTED_PODS {
        // Writing to a String cannot fail.
        let _ = write!(text, "; and {} more", sentences.len() - MAX_LISTED_PODS);
    }
    text
}

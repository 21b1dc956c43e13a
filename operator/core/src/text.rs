//! Text helpers that are shared by the messages of status conditions and of refusals.

use std::fmt::Write as _;

/// The maximum number of pods that a message lists by name. Any further pods appear only as a count
/// ("and 3 more").
pub(crate) const MAX_LISTED_PODS: usize = 5;

/// Joins the first [`MAX_LISTED_PODS`] sentences, and appends how many sentences were left out.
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

//! Bounds the memory for responses to `/metrics` that clients have not read yet. A *page* is the
//! rendered text of such a response.
//!
//! At most [`MAX_UNSENT_PAGES`] pages exist at a time. At that limit, a new request shares the
//! newest page. But if the oldest page is older than [`READ_TIMEOUT`], the request discards that
//! page and renders a new one. So clients that do not read cannot lock out a metrics collector, and
//! the metrics that it gets are never older than that timeout.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use runtime::sync::Mutex;
use tokio::time::Instant;

/// The maximum number of rendered `/metrics` responses (*pages*) that are kept in memory while
/// clients read them.
const MAX_UNSENT_PAGES: usize = 2;
/// A page is kept for at least this long after it was rendered. This is Prometheus's default scrape
/// timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A page is copied to a connection in chunks of this size, so that the connection's write buffer
/// does not keep a discarded page in memory.
const CHUNK_BYTES: usize = 32 * 1024;

struct Page {
    rendered_at: Instant,
    /// The length of the text before the page was discarded.
    len: usize,
    /// Empty once the page has been discarded.
    text: Mutex<Vec<u8>>,
}

/// The pages that are being sent, oldest first.
#[derive(Default)]
pub(crate) struct MetricsPages(Vec<Weak<Page>>);

impl MetricsPages {
    /// Returns the body for a new response. Calls `render` unless the response shares a page.
    pub(crate) fn body(&mut self, render: impl FnOnce() -> String) -> MetricsBody {
        let mut unsent_pages: Vec<Arc<Page>> = self.0.iter().filter_map(Weak::upgrade).collect();
        if unsent_pages.len() == MAX_UNSENT_PAGES {
            if unsent_pages[0].rendered_at.elapsed() < READ_TIMEOUT {
                let page = Arc::clone(&unsent_pages[MAX_UNSENT_PAGES - 1]);
                return MetricsBody { page, sent_len: 0 };
            }
            let oldest = unsent_pages.remove(0);
            *oldest.text.lock() = Vec::new();
        }
        self.0 = unsent_pages
            .into_iter()
            .map(|page| Arc::downgrade(&page))
            .collect();

        let text = render().into_bytes();
        let page = Arc::new(Page {
            rendered_at: Instant::now(),
            len: text.len(),
            text: Mutex::new(text),
        });
        self.0.push(Arc::downgrade(&page));
        MetricsBody { page, sent_len: 0 }
    }
}

/// The body of a response with metrics. It fails if its page is discarded, which closes the
/// connection.
pub(crate) struct MetricsBody {
    page: Arc<Page>,
    sent_len: usize,
}

impl Body for MetricsBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.sent_len == self.page.len {
            return Poll::Ready(None);
        }

        let start = self.sent_len;
        let end = self.page.len.min(start + CHUNK_BYTES);
        self.sent_len = end;

        let text = self.page.text.lock();
        let frame = match text.get(start..end) {
            Some(chunk) => Ok(Frame::data(Bytes::copy_from_slice(chunk))),
            None => Err(io::Error::other("the client reads the metrics too slowly")),
        };
        Poll::Ready(Some(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.sent_len == self.page.len
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact((self.page.len - self.sent_len) as u64)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    /// Returns the text of `body`, or `None` if its page was discarded.
    async fn read(body: MetricsBody) -> Option<String> {
        let bytes = body.collect().await.ok()?.to_bytes();
        Some(String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn a_client_that_reads_gets_a_new_and_complete_page_each_time() {
        let mut pages = MetricsPages::default();
        for repetitions in [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1] {
            let text = "abc".repeat(repetitions);
            let body = pages.body(|| text.clone());
            assert_eq!(read(body).await, Some(text));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unread_pages_are_shared_and_later_discarded() {
        let mut pages = MetricsPages::default();
        let mut bodies = Vec::new();
        for text in ["a", "b", "c", "d"] {
            bodies.push(pages.body(|| text.to_owned()));
        }
        tokio::time::advance(READ_TIMEOUT).await;
        bodies.push(pages.body(|| "e".to_owned()));

        let mut texts = Vec::new();
        for body in bodies {
            texts.push(read(body).await.unwrap_or_else(|| "discarded".to_owned()));
        }
        assert_eq!(texts, ["discarded", "b", "b", "b", "e"]);
    }
}

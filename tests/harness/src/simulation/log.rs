//! The log of a simulation run (a "history"). Each line begins with the simulated time, in ms, and
//! the host.

use std::cell::RefCell;
use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::util::SubscriberInitExt as _;

/// The simulated time at the beginning of the current step.
pub(super) static STEP_MS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The name of the host that is currently running. It is empty while no host runs.
    static CURRENT_HOST: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Installs a subscriber that writes events to stderr. `RUST_LOG` selects events by level and
/// target, but not by span.
pub(super) fn init() {
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |out| {
        let now_ms = STEP_MS.load(Ordering::Relaxed);
        CURRENT_HOST.with_borrow(|host| write!(out, "{now_ms:6} {host:10}"))
    };
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info,turmoil=warn".into());
    let events = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(prefix)
        .with_target(false)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .finish();
    HostSubscriber { events }.init();
}

/// A `tracing` subscriber that forwards events, but does not store spans. It only reads the
/// simulated host's name from each span. `turmoil` creates a span for each host in each tick, and
/// storing these spans would be a large part of the cost of an idle tick.
struct HostSubscriber<S> {
    events: S,
}

impl<S: Subscriber> Subscriber for HostSubscriber<S> {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        if metadata.is_span() {
            metadata.target() == "turmoil::sim"
        } else {
            self.events.enabled(metadata)
        }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.events.max_level_hint()?.max(LevelFilter::INFO))
    }

    fn event(&self, event: &Event<'_>) {
        self.events.event(event);
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        CURRENT_HOST.with_borrow_mut(|host| span.record(&mut HostVisitor(host)));
        Id::from_u64(1)
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {
        CURRENT_HOST.with_borrow_mut(String::clear);
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}
}

struct HostVisitor<'a>(&'a mut String);

impl Visit for HostVisitor<'_> {
    fn record_str(&mut self, _: &Field, name: &str) {
        self.0.push_str(name);
    }

    fn record_debug(&mut self, _: &Field, name: &dyn fmt::Debug) {
        write!(self.0, "{name:?}").unwrap();
    }
}

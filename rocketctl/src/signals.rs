//! Handling of SIGTERM and SIGINT. The first process of a container receives only the signals for
//! which it has a handler.

use std::io;

use anyhow::Result;
use tokio::signal::unix::{SignalKind, signal};

/// When a signal kills a process, shells report this base plus the signal's number as the exit
/// code.
const SIGNAL_EXIT_CODE_BASE: i32 = 128;

/// Installs handlers for SIGTERM and SIGINT immediately, before the future is polled. The returned
/// future resolves to the first of these signals that arrives.
pub(crate) fn stop_signal() -> io::Result<impl Future<Output = SignalKind>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => SignalKind::terminate(),
            _ = interrupt.recv() => SignalKind::interrupt(),
        }
    })
}

/// Makes SIGTERM and SIGINT terminate this process even if it is the first process of a container.
/// Such a process would otherwise ignore these signals. Call this in commands that do not handle
/// the signals themselves.
pub(crate) fn exit_on_stop_signal() -> Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let stop_request = runtime.block_on(async { stop_signal() })?;
    std::thread::spawn(move || {
        std::process::exit(SIGNAL_EXIT_CODE_BASE + runtime.block_on(stop_request).as_raw_value())
    });
    Ok(())
}

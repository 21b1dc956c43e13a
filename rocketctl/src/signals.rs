//! SIGTERM and SIGINT. The first process of a container gets only signals that it handles.

use std::io;

use anyhow::Result;
use tokio::signal::unix::{SignalKind, signal};

/// Shells report the end by a signal as this plus its number.
const SIGNAL_EXIT_CODE: i32 = 128;

/// Handles both signals from now on. The future returns the first one that arrives.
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

/// For commands that do not handle the signals: lets them end a container's first process, as they
/// end any other.
pub(crate) fn exit_on_stop_signal() -> Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let stopped = runtime.block_on(async { stop_signal() })?;
    std::thread::spawn(move || {
        std::process::exit(SIGNAL_EXIT_CODE + runtime.block_on(stopped).as_raw_value())
    });
    Ok(())
}

//! The `HEALTHCHECK` of the images.
//!
//! The check is a second process in the container, and knows neither the server's ports nor its
//! certificates. So the server answers at an abstract Unix socket, which needs no writable
//! directory. Containers may share a network, and with it these sockets; the name is therefore that
//! of the mount namespace.

use std::fmt::Display;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::process::ExitCode;
use std::time::Duration;

/// The only argument of a program that runs as the check.
pub const OPTION: &str = "--health-check";
/// Shorter than the timeout in the Dockerfile, so that the check can give its reason.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, for example when the process has no more file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const HEALTHY: &str = "ok";

/// The answer of the container's main process.
struct Status {
    /// Its own name server, as `host:port`; empty if it has none.
    name_server: String,
    /// [`HEALTHY`], or the reason why not.
    verdict: String,
}

/// Answers health checks with the result of `probe` until the process ends. `name_server` is what
/// [`name_server`] returns in other processes of the container.
///
/// Does nothing outside of our images, or in a process of `docker exec`.
pub fn serve<E: Display>(
    name_server: Option<String>,
    probe: impl Fn() -> Result<(), E> + Send + 'static,
) {
    // The parent of `docker exec` is outside of the container, as is that of the first process.
    let is_main_process = std::process::id() == 1 || rustix::process::getppid().is_some();
    if !crate::is_in_image() || !is_main_process {
        return;
    }
    let name_server = name_server.unwrap_or_default();
    let answer = move |listener: UnixListener| {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else {
                std::thread::sleep(ACCEPT_RETRY_DELAY);
                continue;
            };
            let verdict = probe().map_or_else(|reason| reason.to_string(), |()| HEALTHY.to_owned());
            // The check may have given up.
            let _ = write!(stream, "{name_server}\n{verdict}");
        }
    };
    let started = address()
        .and_then(|address| UnixListener::bind_addr(&address))
        .and_then(|listener| {
            let thread = std::thread::Builder::new().name("health-check".to_owned());
            thread.spawn(move || answer(listener))
        });
    match started {
        Ok(_) => {}
        // The servers of `rocketctl up` leave the answer to their supervisor.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
        Err(error) => tracing::warn!("the container's health check will fail: {error}"),
    }
}

/// Asks the container's main process, and prints its answer. Exit code: 0 healthy, 1 not.
pub fn check() -> ExitCode {
    let verdict = match ask() {
        Ok(status) => status.verdict,
        Err(_) if !crate::is_in_image() => {
            format!("{OPTION} works only in the images: request /readyz from httpPort")
        }
        Err(error) => match error.kind() {
            io::ErrorKind::ConnectionRefused => "the server has not started yet".to_owned(),
            io::ErrorKind::WouldBlock => "the server does not answer".to_owned(),
            _ => format!("cannot ask the server: {error}"),
        },
    };
    println!("{verdict}");
    ExitCode::from(u8::from(verdict != HEALTHY))
}

/// The name server that runs in this container, as `host:port`.
pub fn name_server() -> Option<String> {
    let status = crate::is_in_image().then(ask)?.ok()?;
    Some(status.name_server).filter(|address| !address.is_empty())
}

fn ask() -> io::Result<Status> {
    let mut stream = UnixStream::connect_addr(&address()?)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (name_server, verdict) = answer
        .split_once('\n')
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(Status {
        name_server: name_server.to_owned(),
        verdict: verdict.to_owned(),
    })
}

#[cfg(target_os = "linux")]
fn address() -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt as _;
    let namespace = std::fs::read_link("/proc/self/ns/mnt")?;
    SocketAddr::from_abstract_name(format!("rocketcluster/{}", namespace.display()))
}

#[cfg(not(target_os = "linux"))]
fn address() -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

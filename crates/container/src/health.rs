//! The `HEALTHCHECK` of the images.
//!
//! The check runs as a second process in the container, and knows neither the server's ports nor
//! the server's certificates. The server therefore answers the check on an abstract Unix socket,
//! which needs no writable directory. Containers that share a network namespace also share abstract
//! sockets. To keep them apart, the socket is named after the mount namespace.

use std::fmt::Display;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::process::ExitCode;
use std::time::Duration;

/// The command-line option that makes a program run as the health check. It must be the only
/// argument.
pub const OPTION: &str = "--health-check";
/// How long the check waits for the server. This is shorter than the timeout in the Dockerfile, so
/// that the check can report why it failed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, for example when the process has no more file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const HEALTHY: &str = "ok";

/// The status with which the container's main process answers the health check.
struct Status {
    /// The address (`host:port`) of the name server that runs in this container. Empty if there is
    /// none.
    name_server: String,
    /// [`HEALTHY`], or the reason why the server is unhealthy.
    verdict: String,
}

/// Starts a thread that answers health checks with the result of `probe`. The thread runs until the
/// process ends.
///
/// Each answer also carries `name_server`, the address of the container's name server. Other
/// processes of the container get this address by calling the function [`name_server`].
///
/// Does nothing outside of RocketCluster's container images, or in a process that `docker exec` has
/// started.
pub fn serve<E: Display>(
    name_server: Option<String>,
    probe: impl Fn() -> Result<(), E> + Send + 'static,
) {
    // Detect a process that `docker exec` has started. Its parent is outside of the container, so
    // `getppid` returns `None`. The container's first process has no visible parent either, but it
    // has the id 1.
    let is_first_process = std::process::id() == 1;
    let is_docker_exec = !is_first_process && rustix::process::getppid().is_none();
    if !crate::is_in_image() || is_docker_exec {
        return;
    }

    let name_server = name_server.unwrap_or_default();

    // An answer has two lines: the name server and the verdict.
    let answer_checks = move |listener: UnixListener| {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else {
                std::thread::sleep(ACCEPT_RETRY_DELAY);
                continue;
            };
            let verdict = probe().map_or_else(|reason| reason.to_string(), |()| HEALTHY.to_owned());
            // Ignore write errors: the check may have timed out.
            let _ = write!(stream, "{name_server}\n{verdict}");
        }
    };

    let spawn_result = address()
        .and_then(|address| UnixListener::bind_addr(&address))
        .and_then(|listener| {
            let thread = std::thread::Builder::new().name("health-check".to_owned());
            thread.spawn(move || answer_checks(listener))
        });

    match spawn_result {
        Ok(_) => {}
        // Under `rocketctl up`, the process that supervises the servers already listens at this
        // address and answers the checks.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
        Err(error) => tracing::warn!("the container's health check will fail: {error}"),
    }
}

/// Queries the container's main process and prints its answer. The exit code is 0 if the server is
/// healthy, and 1 otherwise.
pub fn check() -> ExitCode {
    let verdict = match query_status() {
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
    let status = crate::is_in_image().then(query_status)?.ok()?;
    Some(status.name_server).filter(|address| !address.is_empty())
}

/// Reads the status from the socket of the container's main process.
fn query_status() -> io::Result<Status> {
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

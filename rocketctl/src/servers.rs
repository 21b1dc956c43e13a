//! Runs `rocketctl` as one of the servers, `mqnamesrv`, `mqcontroller` or `mqbroker`, or as
//! `mqshutdown`, which stops servers that were started without `rocketctl up`.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::state::SUPERVISED;

const SHUTDOWN_HELP: &str = "\
Stop all name servers, brokers or controllers that you have started on this machine.
The pods of a local cluster are not affected: `rocketctl down` stops them.

Usage: mqshutdown <namesrv|broker|controller>";

/// A program that this executable can act as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MulticallProgram {
    NameServer,
    Controller,
    Broker,
    Shutdown,
    /// mqadmin, whose commands are translated into those of `rocketctl`.
    Admin,
    /// The kubectl plugin.
    Plugin,
}

impl MulticallProgram {
    fn from_name(name: &OsStr) -> Option<Self> {
        match name.to_str()? {
            "mqnamesrv" => Some(Self::NameServer),
            "mqcontroller" => Some(Self::Controller),
            "mqbroker" | "mqproxy" => Some(Self::Broker),
            "mqshutdown" => Some(Self::Shutdown),
            "mqadmin" | "admin" => Some(Self::Admin),
            "kubectl-rocket" => Some(Self::Plugin),
            _ => None,
        }
    }

    /// Selects the program to run by the name of the executable, or else by the first argument.
    /// Returns the program and its arguments. The returned arguments begin with the program's name.
    /// Returns `None` if neither the executable's name nor the first argument names a program.
    pub(crate) fn pick(args: &[OsString]) -> Option<(Self, &[OsString])> {
        let named_program = args
            .first()
            .and_then(|a| Path::new(a).file_name())
            .and_then(Self::from_name);
        if let Some(program) = named_program {
            return Some((program, args));
        }
        Self::from_name(args.get(1)?).map(|program| (program, &args[1..]))
    }

    pub(crate) fn run(self, args: &[OsString]) -> ExitCode {
        if let Err(e) = exit_with_supervisor() {
            eprintln!("{e:#}");
            return ExitCode::FAILURE;
        }

        match self {
            Self::NameServer => namesrv::cli::main(args.iter().cloned()),
            Self::Controller => namesrv::cli::controller_main(args.iter().cloned()),
            Self::Broker => broker::cli::main(args.iter().cloned()),
            // The caller parses and runs these two programs itself, and never passes them here.
            Self::Admin | Self::Plugin => ExitCode::FAILURE,
            Self::Shutdown => match shutdown(args) {
                Ok(()) => ExitCode::SUCCESS,
                Err(e) => {
                    eprintln!("mqshutdown: {e:#}");
                    ExitCode::FAILURE
                }
            },
        }
    }
}

/// Arranges for this process to get SIGTERM when its supervisor exits. Otherwise the pod that this
/// process runs would stay alive, and the next supervisor could not start that pod again. Does
/// nothing if the process has no supervisor.
pub(crate) fn exit_with_supervisor() -> Result<()> {
    let Ok(supervisor) = std::env::var(SUPERVISED) else {
        return Ok(());
    };

    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::TERM))
        .context("cannot ask for the supervisor's death signal")?;

    // If the supervisor exited before the parent-death signal was set, the signal will never
    // arrive. Detect this case by checking whether this process now has a different parent.
    let parent = Pid::as_raw(rustix::process::getppid());
    if cfg!(target_os = "linux") && parent.to_string() != supervisor {
        bail!("the supervisor (process {supervisor}) is gone");
    }
    Ok(())
}

/// `mqshutdown namesrv|broker|controller`: sends SIGTERM to all of the current user's processes
/// that run the named server, as upstream's script does. Fails if no process was signalled.
///
/// Servers that belong to a local cluster are skipped, because the cluster's supervisor would
/// restart them. They are stopped with `rocketctl down`.
fn shutdown(args: &[OsString]) -> Result<()> {
    let server_name = match args.get(1).and_then(|a| a.to_str()) {
        Some("namesrv") => "mqnamesrv",
        Some("broker") => "mqbroker",
        Some("controller") => "mqcontroller",
        Some("-h" | "--help") => {
            say!("{SHUTDOWN_HELP}");
            return Ok(());
        }
        Some(other @ ("proxy" | "brokercontainer")) => {
            bail!("No {other} running: this distribution has none.")
        }
        _ => bail!("usage: mqshutdown namesrv | broker | controller"),
    };

    let mut signalled_count = 0;
    let mut supervised_count = 0;
    let processes =
        std::fs::read_dir("/proc").context("cannot list processes; this needs /proc")?;
    for entry in processes.flatten() {
        // Only the entries of `/proc` with a numeric name are processes.
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|n| n.parse::<i32>().ok())
            .and_then(Pid::from_raw)
        else {
            continue;
        };
        let Ok(cmdline) = std::fs::read(entry.path().join("cmdline")) else {
            continue;
        };
        if !is_server(&cmdline, server_name) || pid == rustix::process::getpid() {
            continue;
        }

        if is_supervised(&entry.path()) {
            supervised_count += 1;
            continue;
        }
        // Signalling the process of another user fails, so such processes are skipped.
        if kill_process(pid, Signal::TERM).is_ok() {
            say!(
                "Send shutdown request to {server_name}({}) OK",
                pid.as_raw_nonzero()
            );
            signalled_count += 1;
        }
    }

    match (signalled_count, supervised_count) {
        (0, 0) => bail!("No {server_name} running."),
        (0, _) => {
            bail!(
                "every {server_name} here belongs to a local cluster: stop it with `rocketctl down`"
            )
        }
        _ => Ok(()),
    }
}

/// Whether the process with this directory in `/proc` is a pod of a local cluster.
fn is_supervised(process_dir: &Path) -> bool {
    let environment = std::fs::read(process_dir.join("environ")).unwrap_or_default();
    let prefix = format!("{SUPERVISED}=");
    environment
        .split(|b| *b == 0)
        .any(|variable| variable.starts_with(prefix.as_bytes()))
}

/// Whether a command line runs `server_name`, either directly or as the first argument of
/// `rocketctl`.
fn is_server(cmdline: &[u8], server_name: &str) -> bool {
    let mut words = cmdline.split(|b| *b == 0).map(String::from_utf8_lossy);
    let program = words.next().unwrap_or_default();
    let name = Path::new(program.as_ref()).file_name().unwrap_or_default();
    name == server_name || name == "rocketctl" && words.next().is_some_and(|w| w == server_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<OsString> {
        text.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn program_is_selected_by_executable_name_or_first_argument() {
        let args = words("/opt/bin/mqbroker -c x");
        assert_eq!(
            MulticallProgram::pick(&args),
            Some((MulticallProgram::Broker, args.as_slice()))
        );
        let args = words("rocketctl mqnamesrv -p");
        assert_eq!(
            MulticallProgram::pick(&args),
            Some((MulticallProgram::NameServer, &args[1..]))
        );
        assert_eq!(
            MulticallProgram::pick(&words("rocketctl up -f mqbroker")),
            None
        );
        assert_eq!(MulticallProgram::pick(&words("rocketctl")), None);
    }

    #[test]
    fn servers_are_recognized_by_their_command_lines() {
        assert!(is_server(b"/usr/bin/mqbroker\0-c\0x\0", "mqbroker"));
        assert!(is_server(b"target/rocketctl\0mqbroker\0", "mqbroker"));
        assert!(!is_server(b"vim\0mqbroker\0", "mqbroker"));
        assert!(!is_server(b"rocketctl\0mqnamesrv\0", "mqbroker"));
    }
}

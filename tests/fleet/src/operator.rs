//! The operator under test: a process with its CPU time, its memory, and its requests.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result};
use bench::process;

use crate::measurements::Args;

pub(crate) struct OperatorProcess {
    child: Child,
    /// The file to which the API server writes one line for each request of the operator.
    requests: PathBuf,
}

/// The resources that the operator has used since it started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResourceUsage {
    pub(crate) at: Instant,
    pub(crate) cpu_seconds: f64,
    pub(crate) requests: usize,
    pub(crate) writes: usize,
}

impl OperatorProcess {
    pub(crate) fn start(args: &Args) -> Result<Self> {
        let log = fs::File::create(&args.log)?;
        let child = Command::new(&args.operator)
            .arg("run")
            .env("KUBECONFIG", &args.kubeconfig)
            .env("POD_NAMESPACE", "default")
            .env("POD_NAME", "operator-0")
            .env("ROCKETCLUSTER_HTTP_ADDRESS", "127.0.0.1:8090")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| args.operator.display().to_string())?;
        Ok(Self {
            child,
            requests: args.requests.clone(),
        })
    }

    /// Returns the operator's resource usage so far. Fails if the process has exited.
    pub(crate) fn usage(&mut self) -> Result<ResourceUsage> {
        if let Some(status) = self.child.try_wait()? {
            anyhow::bail!("the operator ended with {status}");
        }
        let text = fs::read_to_string(&self.requests).unwrap_or_default();
        let lines = || text.lines().filter(|line| !line.contains("/leases/"));
        let reads = ["get", "list", "watch"].map(|verb| format!("\"verb\":\"{verb}\""));
        Ok(ResourceUsage {
            at: Instant::now(),
            cpu_seconds: process::cpu_seconds(self.child.id())?,
            requests: lines().count(),
            writes: lines()
                .filter(|line| !reads.iter().any(|read| line.contains(read)))
                .count(),
        })
    }

    /// Returns the current and the peak resident memory, in MiB.
    pub(crate) fn memory(&self) -> Result<(f64, f64)> {
        let pid = self.child.id();
        let now = process::memory(pid)?.0 as f64 / 1_048_576.0;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"))
            .and_then(|kib| kib.trim().parse::<f64>().ok())
            .context("no VmHWM")?;
        Ok((now, peak / 1_024.0))
    }
}

impl Drop for OperatorProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

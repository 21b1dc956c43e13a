//! The context of a running test: its sandbox, the shared cluster, and its results so far.

use std::cell::RefCell;
use std::process::Command;
use std::sync::{Arc, OnceLock};

use regex::Regex;

use crate::cluster::Cluster;
use crate::sandbox::{Process, Sandbox};

/// A cluster of two masters, which many tests use concurrently. It is started by the first test
/// that needs it.
pub(crate) type SharedCluster = OnceLock<Cluster>;

pub(crate) enum Outcome {
    Passed { checks: Vec<String> },
    Failed,
}

pub(crate) struct TestContext<'a> {
    pub(crate) sandbox: Arc<Sandbox>,
    shared_cluster: &'a SharedCluster,
    passed_checks: RefCell<Vec<String>>,
}

impl<'a> TestContext<'a> {
    /// Runs a test, and returns the checks that it has passed.
    pub(crate) fn run(
        name: &str,
        shared_cluster: &'a SharedCluster,
        body: impl Fn(&Self),
    ) -> Vec<String> {
        let context = Self {
            sandbox: Sandbox::new(&name.replace("::", "-")),
            shared_cluster,
            passed_checks: RefCell::default(),
        };
        body(&context);
        context.sandbox.stop_servers();
        if let Some(cluster) = shared_cluster.get() {
            cluster.sandbox.assert_servers_run();
        }
        context.passed_checks.into_inner()
    }

    pub(crate) fn shared_cluster(&self) -> &Cluster {
        let start = || Cluster::two_masters(&Sandbox::new("shared-cluster"));
        let cluster = self.shared_cluster.get_or_init(start);
        cluster.sandbox.assert_servers_run();
        cluster
    }

    pub(crate) fn pass(&self, check: impl Into<String>) {
        self.passed_checks.borrow_mut().push(check.into());
    }

    /// Starts a client, and checks its output with [`Self::assert_passes`].
    pub(crate) fn run_client(&self, command: &mut Command) {
        self.assert_passes(self.sandbox.spawn("client", command));
    }

    /// Waits for a client that prints `PASS CHECK` or `FAIL CHECK` for each of its checks, and then
    /// `N passed, N failed`.
    pub(crate) fn assert_passes(&self, mut client: Process) {
        let status = self.sandbox.wait_for_exit(&mut client);
        let output = client.stdout();
        let failure = Regex::new(r"(?m)^FAIL .*(\n    .*)*").unwrap();
        let failures: Vec<_> = failure
            .find_iter(&output)
            .map(|found| found.as_str())
            .collect();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        let success = Regex::new(r"(?m)^[1-9][0-9]* passed, 0 failed$").unwrap();
        assert!(
            success.is_match(&output),
            "the client reported no success; {status}\n{}",
            client.log_tail()
        );
        for check in output.lines().filter_map(|line| line.strip_prefix("PASS ")) {
            self.pass(check);
        }
    }
}

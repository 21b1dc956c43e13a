//! Runs every mqadmin command against our servers and against Apache's servers, and compares the
//! outputs.

use std::fs;
use std::process::Command;

use crate::cluster::{Cluster, SMALL_COMMIT_LOG_FILE_BYTES};
use crate::context::TestContext;
use crate::settings::{SETTINGS, source_path};
use crate::setup::program_directory;

pub(crate) const ROCKETCTL_TEST: &str = "mqadmin-ours";

pub(crate) fn apache(cx: &TestContext, version: &str) {
    cx.run_client(&mut comparison(cx, version));
}

/// Checks that `rocketctl mqadmin` prints the same as Apache's mqadmin 5.3.3.
pub(crate) fn rocketctl(cx: &TestContext) {
    let program = program_directory().join("rocketctl");
    cx.run_client(comparison(cx, "5.3.3").arg("--program").arg(program));
}

/// Returns the command that compares the outputs of mqadmin. The command runs against a fresh
/// cluster, because mqadmin's output depends on everything in the cluster.
fn comparison(cx: &TestContext, version: &str) -> Command {
    let mut cluster = Cluster::new(&cx.sandbox, SETTINGS.servers, SETTINGS.servers);
    cluster.start(cluster.two_masters_and_a_slave().map(|broker| {
        broker
            .set("mappedFileSizeCommitLog", SMALL_COMMIT_LOG_FILE_BYTES)
            .set("haListenPort", harness::free_port())
            .set("enablePropertyFilter", false) // Apache's default
    }));

    // Some commands create files in their working directory.
    let home = cx.sandbox.path("home");
    fs::create_dir(&home).unwrap();
    let mut command = cluster.java_client(&cx.sandbox, version, &[], "mqadmin");
    command
        .current_dir(&home)
        .args(["--dir", &home, "--text"])
        .arg(source_path(&format!("mqadmin/{version}.txt")));
    if SETTINGS.record {
        command.args(["--record", "yes"]);
    }
    if let Some(prefix) = &SETTINGS.command_prefix {
        command.args(["--only", prefix]);
    }
    command
}

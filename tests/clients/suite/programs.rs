//! The command lines of the programs that `install.sh` installs.

use std::path::PathBuf;
use std::process::Command;

use harness::jvm::{LOG_CONFIGS, NO_LOGGING, REFLECTION_OPTIONS, SERVER_OPTIONS};

use crate::sandbox::Sandbox;
use crate::settings::{install_directory, source_path};

pub(crate) const BROKER_CLASS: &str = "org.apache.rocketmq.broker.BrokerStartup";
pub(crate) const NAME_SERVER_CLASS: &str = "org.apache.rocketmq.namesrv.NamesrvStartup";
pub(crate) const MQADMIN_CLASS: &str = "org.apache.rocketmq.tools.command.MQAdminStartup";
const PROXY_CLASS: &str = "org.apache.rocketmq.proxy.ProxyStartup";
pub(crate) const JAVA_CLIENT_CLASS: &str = "rocketcluster.clients.Main";

fn installed(path: &str) -> PathBuf {
    install_directory().join(path)
}

/// Returns the command for a JVM that is tuned for short runs and that writes files only inside the
/// sandbox.
fn jvm(sandbox: &Sandbox, package: &str) -> Command {
    let home = sandbox.directory.display();
    let mut command = Command::new("java");
    command
        .args([
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-XX:-UsePerfData",
            "-Xmx768m",
        ])
        .arg(format!("-Duser.home={home}"))
        .arg(format!("-Djava.io.tmpdir={home}"))
        .arg("-cp")
        .arg(installed(package).join("lib/*"));
    command
}

/// A JVM with Apache's remoting client, tools and examples. The caller adds the main class.
pub(crate) fn java_client(sandbox: &Sandbox, version: &str) -> Command {
    let mut command = jvm(sandbox, &format!("java-{version}"));
    command
        .args(REFLECTION_OPTIONS)
        .arg(format!(
            "-Drocketmq.client.logRoot={}",
            sandbox.path("rocketmqlogs")
        ))
        .arg("-Drocketmq.client.logUseSlf4j=false");
    command
}

/// Makes the sandbox the home directory of Apache's servers and tools. Returns the JVM option that
/// selects this directory.
pub(crate) fn rocketmq_home(sandbox: &Sandbox) -> String {
    for file in LOG_CONFIGS.map(|name| format!("conf/{name}")) {
        // Do not overwrite the file, because a starting server may be reading it.
        if !sandbox.directory.join(&file).exists() {
            sandbox.write(&file, NO_LOGGING);
        }
    }
    format!("-Drocketmq.home.dir={}", sandbox.directory.display())
}

pub(crate) fn apache_server(sandbox: &Sandbox, version: &str, class: &str) -> Command {
    let mut command = jvm(sandbox, &format!("servers-{version}"));
    command
        .args(REFLECTION_OPTIONS)
        .args(SERVER_OPTIONS)
        .args(["-Xms256m", "-Xmx512m"])
        .arg(format!(
            "-Drmq.logback.configurationFile={}",
            sandbox.path("conf/logback_broker.xml")
        ))
        .args([&rocketmq_home(sandbox), class]);
    command
}

pub(crate) fn apache_proxy(sandbox: &Sandbox, package: &str) -> Command {
    let mut command = jvm(sandbox, package);
    command
        .args(REFLECTION_OPTIONS)
        .args([&rocketmq_home(sandbox), PROXY_CLASS]);
    command
}

pub(crate) fn grpc_java(sandbox: &Sandbox, jvm_options: &[&str]) -> Command {
    let mut command = jvm(sandbox, "grpc-java-5.2.2");
    command.args(jvm_options).arg("rocketcluster.clients.Grpc");
    command
}

pub(crate) fn framework(sandbox: &Sandbox, package: &str, jvm_options: &[&str]) -> Command {
    let mut command = jvm(sandbox, package);
    command
        .args(REFLECTION_OPTIONS)
        .args(jvm_options)
        .arg("-jar")
        .arg(installed(package).join("lib/rocketcluster-clients.jar"));
    command
}

pub(crate) fn go(package: &str) -> Command {
    Command::new(installed(&format!("{package}-clients")))
}

pub(crate) fn grpc_rust() -> Command {
    Command::new(installed("grpc-rust-target/debug/grpc-rust-clients"))
}

pub(crate) fn python(package: &str) -> Command {
    python_script(package, source_path(package).join("main.py"))
}

pub(crate) fn python_script(package: &str, script: PathBuf) -> Command {
    let mut command = Command::new("python3");
    command
        .env("PYTHONPATH", installed(&format!("{package}-clients")))
        .arg(script);
    command
}

pub(crate) fn node(package: &str) -> Command {
    let mut command = Command::new("node");
    command
        .env(
            "NODE_PATH",
            installed(&format!("{package}-clients/node_modules")),
        )
        .arg(source_path(package).join("main.js"));
    command
}

/// Returns the command that runs a scenario with the gRPC clients of four languages. `scenario` is
/// `fifo`, `lite` or `retries`.
pub(crate) fn grpc_agents(scenario: &str) -> Command {
    let mut command = Command::new("python3");
    command
        .arg(source_path("grpc-order/main.py"))
        .arg(install_directory())
        .arg(scenario);
    command
}

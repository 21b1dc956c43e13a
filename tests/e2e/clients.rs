//! Runs unmodified RocketMQ clients in a pod. The clients play the role of an application in the
//! Kubernetes cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::task::JoinHandle;

use crate::kubernetes::{TestNamespace, is_ready, run, wait_until};

/// Versions of the Apache Java clients in the image.
pub(crate) const JAVA: [&str; 2] = ["4.9.8", "5.3.3"];
/// How long to wait for a client's next line of output. The timeout matters only if the client
/// hangs, because a working client stops by itself when no message arrives for five minutes.
const LINE_TIMEOUT: Duration = Duration::from_secs(900);

/// The prefix of the output line in which a client reports the results of a phase.
const PHASE: &str = "phase ";

/// The number of lines that are kept from the end of a client's error output.
const LAST_ERRORS: usize = 60;

/// Counts failed sends by their reason. Ids and times are removed from the error texts, so that
/// failures with the same cause are counted together.
fn failures_by_reason(errors: &str) -> BTreeMap<&str, usize> {
    let mut kinds = BTreeMap::new();
    for line in errors.lines().filter_map(|l| l.strip_prefix("send: ")) {
        let kind = line.split([',', '<']).next().unwrap_or(line);
        *kinds.entry(kind).or_default() += 1;
    }
    kinds
}

/// A pod that contains all test clients. Tests run the clients as commands in this pod.
#[derive(Clone)]
pub(crate) struct ClientPod {
    space: TestNamespace,
    /// Options of the Java clients.
    options: Vec<String>,
}

/// The numbers that a client reports.
#[derive(Deserialize, Clone, Debug)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TrafficReport {
    pub(crate) acked: u64,
    pub(crate) missing: u64,
    /// The number of sends that failed despite the client library's own retries. The test client
    /// repeated each of these sends until it was acknowledged.
    #[serde(default)]
    pub(crate) refused: u64,
    /// Messages received more than once.
    #[serde(default)]
    pub(crate) duplicates: u64,
    /// The number of messages that are out of order: each is stored in its queue ahead of a message
    /// that was sent earlier.
    #[serde(default)]
    pub(crate) disordered: u64,
    /// The number of queue offsets that first held one message and later a different one.
    #[serde(default)]
    pub(crate) rewritten: u64,
    /// The longest time between two acknowledgements.
    #[serde(default)]
    pub(crate) longest_gap_ms: u64,
    /// The broker addresses to which the producer has sent since it started.
    #[serde(default)]
    pub(crate) broker_addresses: BTreeSet<String>,
    /// Time from the client's start to its first message.
    #[serde(skip)]
    pub(crate) start_ms: u64,
}

impl TrafficReport {
    /// Combines this report with that of the next phase.
    pub(crate) fn and(self, next: Self) -> Self {
        Self {
            acked: self.acked + next.acked,
            missing: self.missing + next.missing,
            refused: self.refused + next.refused,
            duplicates: self.duplicates + next.duplicates,
            disordered: next.disordered,
            rewritten: next.rewritten,
            longest_gap_ms: self.longest_gap_ms.max(next.longest_gap_ms),
            broker_addresses: next.broker_addresses,
            start_ms: self.start_ms.max(next.start_ms),
        }
    }
}

impl TestNamespace {
    /// Starts the client pod of this namespace, optionally on a certain node.
    pub(crate) async fn clients(&self, node: Option<&str>) -> Result<ClientPod> {
        let image = format!("{}/clients:dev", self.world.repository);
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "clients"},
            "spec": {
                "nodeSelector": node.map(|n| json!({"kubernetes.io/hostname": n})),
                "securityContext": {"runAsNonRoot": true, "runAsUser": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
                "automountServiceAccountToken": false,
                "enableServiceLinks": false,
                "terminationGracePeriodSeconds": 0,
                "containers": [{
                    "name": "clients", "image": image, "imagePullPolicy": "IfNotPresent",
                    // A pod without a CPU request gets almost no CPU on a busy node, and its sends
                    // time out.
                    "resources": {"requests": {"cpu": "100m"}},
                    "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}, "readOnlyRootFilesystem": true},
                    "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}],
                }],
                "volumes": [{"name": "tmp", "emptyDir": {}}],
            },
        }))?;
        self.api::<Pod>()
            .create(&PostParams::default(), &pod)
            .await?;
        wait_until("the client pod", async || {
            ensure!(is_ready(&self.get::<Pod>("clients").await?), "not ready");
            Ok(())
        })
        .await?;
        Ok(ClientPod {
            space: self.clone(),
            options: Vec::new(),
        })
    }
}

impl ClientPod {
    /// Returns a copy that starts the Java clients with these JVM options.
    pub(crate) fn with(&self, options: &[String]) -> Self {
        Self {
            options: options.to_vec(),
            ..self.clone()
        }
    }

    /// Sends a message that the broker must refuse. Returns the client's error.
    pub(crate) async fn expect_rejected(&self, namesrv: &str, topic: &str) -> Result<String> {
        run(
            &mut self.java(JAVA[1], &["refused", namesrv, topic, "1"]),
            None,
        )
        .await
    }

    fn exec(&self, command: &[&str]) -> Command {
        let mut kubectl = self.space.world.command("kubectl");
        kubectl
            .args(["-n", &self.space.name, "exec", "-i", "clients", "--"])
            .args(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        kubectl
    }

    fn java(&self, version: &str, arguments: &[&str]) -> Command {
        let classes = format!("/java/classes:/java/{version}/*");
        let options: Vec<&str> = self.options.iter().map(String::as_str).collect();
        let program = [
            &["/jre/bin/java"],
            &options[..],
            &["-cp", &classes, "Client"],
        ]
        .concat();
        self.exec(&[&program, arguments].concat())
    }

    /// Starts a producer and a push consumer, and waits until messages arrive. The producer
    /// remembers the messages that it sends, so that it can check them later.
    pub(crate) async fn start_traffic(
        &self,
        version: &str,
        namesrv: &str,
        topic: &str,
        rate: u32,
    ) -> Result<RunningTraffic> {
        let rate = rate.to_string();
        let mut child = self
            .java(version, &["flow", namesrv, topic, &rate])
            .spawn()?;
        let stdout = child.stdout.take().context("its output")?;
        let began = Instant::now();
        let mut flow = RunningTraffic {
            errors: collect_errors(&mut child),
            child,
            lines: BufReader::new(stdout).lines(),
            name: format!("Java {version} on {topic}"),
            start_ms: 0,
        };
        flow.line_with("ready").await?;
        flow.start_ms = u64::try_from(began.elapsed().as_millis())?;
        Ok(flow)
    }

    /// Sends and receives messages with a Java client.
    pub(crate) async fn exchange_java(
        &self,
        version: &str,
        namesrv: &str,
        topic: &str,
    ) -> Result<TrafficReport> {
        let flow = self.start_traffic(version, namesrv, topic, 50).await?;
        flow.end().await
    }

    /// Sends and receives messages with the Go client.
    pub(crate) async fn exchange_go(
        &self,
        namesrv: &str,
        topic: &str,
        count: u32,
    ) -> Result<TrafficReport> {
        let count = count.to_string();
        self.report(
            "Go",
            &mut self.exec(&["/go-client", namesrv, topic, &count]),
        )
        .await
    }

    /// Like [`Self::exchange_grpc`], but without TLS.
    pub(crate) async fn exchange_plain_grpc(
        &self,
        endpoint: &str,
        topic: &str,
        count: u32,
    ) -> Result<TrafficReport> {
        let arguments = ["/grpc-client", endpoint, topic, &count.to_string(), "plain"];
        self.report("Go with plain gRPC", &mut self.exec(&arguments))
            .await
    }

    /// Sends and receives messages with the 5.x client for Go, which speaks gRPC.
    pub(crate) async fn exchange_grpc(
        &self,
        endpoint: &str,
        topic: &str,
        count: u32,
    ) -> Result<TrafficReport> {
        let count = count.to_string();
        let arguments = ["/grpc-client", endpoint, topic, &count];
        self.report("Go with gRPC", &mut self.exec(&arguments))
            .await
    }

    /// Sends and receives messages with the gRPC client for Go, run on this machine outside of the
    /// Kubernetes cluster.
    pub(crate) async fn exchange_grpc_outside(
        &self,
        endpoint: &str,
        topic: &str,
        count: u32,
    ) -> Result<TrafficReport> {
        let program = std::env::var_os("E2E_GRPC_CLIENT").context("E2E_GRPC_CLIENT is not set")?;
        let mut command = Command::new(program);
        command
            .args([endpoint, topic, &count.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        self.report("Go with gRPC outside", &mut command).await
    }

    /// Sends until `count` messages are acknowledged.
    pub(crate) async fn produce(
        &self,
        namesrv: &str,
        topic: &str,
        count: u32,
    ) -> Result<TrafficReport> {
        let count = count.to_string();
        self.report(
            "Java producer",
            &mut self.java(JAVA[1], &["produce", namesrv, topic, &count]),
        )
        .await
    }

    /// Consumes with a new consumer group, starting at the first offset, until `count` different
    /// messages have arrived.
    pub(crate) async fn consume(
        &self,
        namesrv: &str,
        topic: &str,
        count: u32,
    ) -> Result<TrafficReport> {
        let count = count.to_string();
        self.report(
            "Java consumer",
            &mut self.java(JAVA[0], &["consume", namesrv, topic, &count]),
        )
        .await
    }

    async fn report(&self, name: &str, command: &mut Command) -> Result<TrafficReport> {
        let mut child = command.spawn()?;
        let stdout = child.stdout.take().context("its output")?;
        RunningTraffic {
            errors: collect_errors(&mut child),
            child,
            lines: BufReader::new(stdout).lines(),
            name: name.to_owned(),
            start_ms: 0,
        }
        .final_report()
        .await
    }
}

/// Drains a client's standard error while it runs, because a full pipe would block it.
fn collect_errors(child: &mut Child) -> Option<JoinHandle<Vec<u8>>> {
    let mut stderr = child.stderr.take()?;
    Some(tokio::spawn(async move {
        let mut text = Vec::new();
        // Ignore a read error. Reporting it would hide the client's own error, which is more
        // important.
        let _ = stderr.read_to_end(&mut text).await;
        text
    }))
}

/// A running client.
pub(crate) struct RunningTraffic {
    child: Child,
    errors: Option<JoinHandle<Vec<u8>>>,
    lines: Lines<BufReader<ChildStdout>>,
    name: String,
    start_ms: u64,
}

impl RunningTraffic {
    async fn line_with(&mut self, beginning: &str) -> Result<String> {
        let wait = async {
            while let Some(line) = self.lines.next_line().await? {
                if line.starts_with(beginning) {
                    return Ok(Some(line));
                }
            }
            anyhow::Ok(None)
        };
        let found = tokio::time::timeout(LINE_TIMEOUT, wait).await;

        match found {
            Ok(Ok(Some(line))) => Ok(line),
            Ok(Err(e)) => Err(e),
            Ok(Ok(None)) => {
                let errors = self.errors().await;
                bail!("{} ended before \"{beginning}\": {errors}", self.name)
            }
            Err(_) => {
                self.child.start_kill()?;
                let errors = self.errors().await;
                bail!(
                    "{}: no \"{beginning}\" in {LINE_TIMEOUT:?}: {errors}",
                    self.name
                )
            }
        }
    }

    fn parse_report(&self, line: &str) -> Result<TrafficReport> {
        let report: TrafficReport = serde_json::from_str(line).with_context(|| line.to_owned())?;
        Ok(TrafficReport {
            start_ms: self.start_ms,
            ..report
        })
    }

    async fn errors(&mut self) -> String {
        let text = match self.errors.take() {
            Some(reading) => reading.await.unwrap_or_default(),
            None => Vec::new(),
        };
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LAST_ERRORS)..].join("\n")
    }

    /// Ends the current phase at the next acknowledged send, and returns the report for that phase.
    /// A phase begins when the previous phase ends, and the first phase begins with the first
    /// message. The client keeps running.
    pub(crate) async fn phase(&mut self) -> Result<TrafficReport> {
        let input = self.child.stdin.as_mut().context("its input")?;
        input.write_all(b"\n").await?;
        input.flush().await?;
        let line = self.line_with(PHASE).await?;
        let report = self.parse_report(line.trim_start_matches(PHASE))?;
        println!("    {}, so far: {report:?}", self.name);
        Ok(report)
    }

    /// Stops the producer and waits until all acknowledged messages have been consumed. Fails if an
    /// acknowledged message is missing.
    pub(crate) async fn end(mut self) -> Result<TrafficReport> {
        // When kubectl closes stdin, it reuses the write deadline of its last write. That deadline
        // may already have passed (see findings/kubectl-exec-stale-write-deadline.sh). Renew the
        // deadline by writing a space, which the client ignores.
        //
        // The write fails if the client has exited. Ignore that error, because the client's output
        // says why the client exited.
        let stdin = self.child.stdin.as_mut().context("its input")?;
        let _ = stdin.write_all(b" ").await;
        self.final_report().await
    }

    async fn final_report(mut self) -> Result<TrafficReport> {
        drop(self.child.stdin.take());
        let line = self.line_with("{").await?;
        let report = self.parse_report(&line)?;
        if report.missing > 0 {
            let errors = self.errors().await;
            bail!(
                "{}: {} of {} acknowledged messages are lost: {errors}",
                self.name,
                report.missing,
                report.acked
            );
        }

        if report.disordered > 0 || report.rewritten > 0 {
            let errors = self.errors().await;
            bail!(
                "{}: order or content of a queue changed: {report:?}: {errors}",
                self.name
            );
        }

        println!("    {}: {report:?}", self.name);
        for (why, count) in failures_by_reason(&self.errors().await) {
            println!("        {count} x {why}");
        }
        Ok(report)
    }
}

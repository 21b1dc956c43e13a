//! Apache's own benchmark programs. They use the binary header, and print a report every 10 s with
//! the number of failures so far.

use harness::eventually;
use protocol::body::TopicConfig;
use regex::Regex;

use crate::cluster::{Cluster, block_on};
use crate::context::TestContext;
use crate::programs;
use crate::sandbox::Process;

const QUEUES: i32 = 8;
/// The maximum number of reports to wait for. The test fails if none of these reports shows that
/// the benchmark program makes progress without failures.
const MAX_REPORTS: usize = 30;

struct Benchmark {
    class: &'static str,
    /// Matches a report that shows a throughput above zero.
    progress_pattern: &'static str,
    /// Matches the names of the failure counters.
    failure_pattern: &'static str,
}

const PRODUCER: Benchmark = Benchmark {
    class: "Producer",
    progress_pattern: "Send TPS: [1-9]",
    failure_pattern: "(Send|Response) Failed",
};
const CONSUMER: Benchmark = Benchmark {
    class: "Consumer",
    progress_pattern: "TPS: [1-9]",
    failure_pattern: "FAIL|[Ff]ail|fail count",
};
const TRANSACTION_PRODUCER: Benchmark = Benchmark {
    class: "TransactionProducer",
    progress_pattern: " [Cc]heck: ?[1-9]",
    failure_pattern: "Failed|[Uu]nexpectedCheck|[Dd]uplicatedCheck",
};

pub(crate) fn run(cx: &TestContext, version: &str) {
    let cluster = cx.shared_cluster();
    let topic = format!("Benchmark_{}", version.replace('.', ""));
    block_on(create_topic(cluster, &topic));
    let start = |Benchmark { class, .. }, options: &str| {
        let mut command = programs::java_client(&cx.sandbox, version);
        command
            .arg(format!("org.apache.rocketmq.example.benchmark.{class}"))
            .args(["-n", &cluster.name_server, "-t", &topic])
            .args(options.split(' '));
        cx.sandbox.spawn(class, &mut command)
    };

    let mut consumer = start(CONSUMER, &format!("-g G_{topic} -p false"));
    let mut producer = start(PRODUCER, "-w 8 -s 1024");
    PRODUCER.assert_works(cx, &mut producer);
    CONSUMER.assert_works(cx, &mut consumer);
    drop((producer, consumer));

    // One in ten transactions stays open until the broker checks it. The broker must not check any
    // other transaction, nor any transaction twice.
    let mut producer = start(TRANSACTION_PRODUCER, "-w 4 -i 5 -s 1024 -su 0.1 -cu 0.1");
    TRANSACTION_PRODUCER.assert_works(cx, &mut producer);
}

pub(crate) async fn create_topic(cluster: &Cluster, name: &str) {
    let topic = TopicConfig::new(name, QUEUES, 6);
    for broker in &cluster.brokers {
        let address = broker.address.to_string();
        cluster.admin.create_topic(&address, &topic).await.unwrap();
    }
    eventually("the route has all masters", async || {
        let route = cluster.admin.topic_route(name).await.unwrap();
        route.is_some_and(|route| route.queue_datas.len() == cluster.brokers.len())
    })
    .await;
}

impl Benchmark {
    /// Waits until the benchmark program reports that messages flow without failures. On a slow CPU
    /// core, sends may exceed the program's timeout of 3 s while the JVM warms up. So earlier
    /// failures are tolerated, provided that nothing has failed since the previous report.
    fn assert_works(&self, cx: &TestContext, process: &mut Process) {
        let class = self.class;
        let progress = Regex::new(self.progress_pattern).unwrap();
        let counter = format!("({}): ?(?<count>[0-9]+)", self.failure_pattern);
        let counter = Regex::new(&counter).unwrap();
        let failures = |report: &str| -> Vec<u64> {
            counter
                .captures_iter(report)
                .map(|found| found["count"].parse().unwrap())
                .collect()
        };

        let report = cx.sandbox.wait_for(class, || {
            let stdout = process.stdout();
            let stderr = process.stderr();
            for line in complete_lines(&stdout).chain(complete_lines(&stderr)) {
                let is_timeout = line.contains("Timeout") || line.contains("TooMuchRequest");
                assert!(is_timeout || !line.contains("Exception"), "{class}: {line}");
            }
            let count = stdout.lines().filter(|line| line.contains("TPS:")).count();
            assert!(
                count <= MAX_REPORTS && process.exit_status().is_none(),
                "{class} does not work\n{}",
                process.log_tail()
            );
            let mut reports = complete_lines(&stdout).filter(|line| progress.is_match(line));
            let last = reports.next_back()?;
            let works = failures(last).iter().all(|count| *count == 0)
                || failures(last) == failures(reports.next_back()?);
            works.then(|| last.to_owned())
        });

        cx.pass(format!("{class}: {report}"));
    }
}

/// Returns the lines of `text`, except a last one that is still being written.
fn complete_lines(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    text.split_inclusive('\n')
        .filter_map(|line| line.strip_suffix('\n'))
}

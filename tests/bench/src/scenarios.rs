//! The benchmark scenarios. Each function measures one row of the `bench compare` table.

use std::cell::Cell;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use admin::AdminClient;
use anyhow::{Context, Result, ensure};
use bench::load::{self, BenchLoadReport, BenchWorkload, BenchWorkloadKind, NUMBER};
use bench::process;
use protocol::body::{CreateTopicListRequestBody, SubscriptionGroupConfig, TopicConfig, UserInfo};
use remoting::{ClientConfig, Credentials, RemotingClient};
use serde_json::{Value, json};

use super::compare::{
    BenchContext, BenchResultRow, ComparedBenchMetric, WARMING_RUN, median, shape,
};
use super::servers::{self, BenchCluster, BenchDeploymentMode, BrokerImplementation};

pub(super) const ASYNC: &str = "flushDiskType=ASYNC_FLUSH\n";
pub(super) const SYNC: &str = "flushDiskType=SYNC_FLUSH\n";
/// How many times the benchmark starts a broker to measure its startup. The median is printed.
const STARTS: usize = 5;
pub(super) const MIB: f64 = 1048576.0;

pub(super) fn sends(servers: &BenchCluster, connections: usize, window: usize) -> BenchWorkload {
    BenchWorkload {
        broker_pids: servers.broker_pids(),
        ..BenchWorkload::sends(servers.broker, connections, window)
    }
}

/// Measures the rows `send` and `earlier-send` of the comparison table. Each workload starts with
/// new, empty stores, so that the benchmark needs less disk space.
pub(super) fn send(
    bench: &BenchContext<'_>,
    side: BrokerImplementation,
) -> Result<Vec<BenchResultRow>> {
    let mut lines = Vec::new();
    for text in &bench.args.loads {
        let (connections, window) = shape(text)?;
        let other = bench.start(side, BenchDeploymentMode::Alone, ASYNC)?;
        let ours = bench.start(
            BrokerImplementation::Ours,
            BenchDeploymentMode::Alone,
            ASYNC,
        )?;

        let metrics = if side == BrokerImplementation::Original {
            vec![
                ComparedBenchMetric::tps(2.5),
                ComparedBenchMetric::cpu(3.0),
                ComparedBenchMetric::p50(),
                ComparedBenchMetric::p99((text == "64x1").then_some(4.0)),
            ]
        } else {
            vec![
                ComparedBenchMetric::tps(0.97),
                ComparedBenchMetric::p99(None),
            ]
        };
        lines.extend(bench.pairs(
            &format!("send {text}"),
            [&other, &ours],
            &|servers| sends(servers, connections, window),
            &metrics,
        )?);
    }

    Ok(lines)
}

/// Measures the row `tail-latency` of the comparison table. Both brokers get messages at 80% of
/// upstream's sustained rate. The sustained rate is the rate that upstream reaches on 64
/// connections that each have one request in flight (64x1, a closed loop).
pub(super) fn tail_latency(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let start = |side| bench.start(side, BenchDeploymentMode::Alone, ASYNC);
    let original = start(BrokerImplementation::Original)?;
    let saturate = || {
        load::run(&BenchWorkload {
            duration: Duration::from_secs_f64(WARMING_RUN),
            ..sends(&original, 64, 1)
        })
    };
    bench.warm(saturate)?;
    let runs = (0..bench.args.pairs).map(|_| Ok(saturate()?.messages_per_second));
    let rate = (0.8 * median(runs.collect::<Result<Vec<f64>>>()?.into_iter())).round();

    bench.pairs(
        &format!("open loop {rate}/s on 64 connections"),
        [&original, &start(BrokerImplementation::Ours)?],
        &|servers| BenchWorkload {
            requests_per_second: Some(rate),
            ..sends(servers, 64, 64)
        },
        &[
            ComparedBenchMetric::p50(),
            ComparedBenchMetric::p99(Some(4.0)),
        ],
    )
}

/// Measures the row `transactions`. For each transaction, the load sends a half message, commits
/// it, and waits for both responses.
pub(super) fn transactions(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;

    bench.pairs(
        "transactions 64x1",
        [&original, &ours],
        &|servers| BenchWorkload {
            kind: BenchWorkloadKind::Transactions { body_size: 1024 },
            ..sends(servers, 64, 1)
        },
        &[ComparedBenchMetric::cpu(4.0), ComparedBenchMetric::tps(1.0)],
    )
}

pub(super) fn open(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;

    bench.pairs(
        "open loop 5,000/s",
        [&original, &ours],
        &|servers| BenchWorkload {
            requests_per_second: Some(5_000.0),
            ..sends(servers, 4, 64)
        },
        &[
            ComparedBenchMetric::p50(),
            ComparedBenchMetric::p99(Some(3.0)),
        ],
    )
}

pub(super) fn sync_flush(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Alone,
        SYNC,
    )?;
    let ours = bench.start(BrokerImplementation::Ours, BenchDeploymentMode::Alone, SYNC)?;
    let mut lines = Vec::new();
    for connections in [1, 16, 64] {
        lines.extend(bench.pairs(
            &format!("SYNC_FLUSH {connections}x1"),
            [&original, &ours],
            &|servers| sends(servers, connections, 1),
            &[ComparedBenchMetric::tps(2.5)],
        )?);
    }
    Ok(lines)
}

pub(super) fn pull(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    /// The number of messages. They take more than 20 MiB of the log, and still fit into our tail
    /// ring and into upstream's page cache.
    const MESSAGES: u64 = 16_000;
    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;

    for servers in [&original, &ours] {
        run_until(&sends(servers, 4, 4), MESSAGES)?;
    }
    bench.pairs(
        "pull of 32, 4x1",
        [&original, &ours],
        &|servers| BenchWorkload {
            kind: BenchWorkloadKind::Pull { count: 32 },
            ..sends(servers, 4, 1)
        },
        &[ComparedBenchMetric::cpu(2.5), ComparedBenchMetric::tps(1.0)],
    )
}

/// An SQL92 expression with three terms. For each message of a [`filtered`] workload, the broker
/// has to evaluate all three terms.
pub(super) const THREE_TERMS: &str = "color = 'red' AND size > 3 AND number = 7";

/// Changes a load so that one in a thousand of its messages matches [`THREE_TERMS`].
pub(super) fn filtered(load: BenchWorkload) -> BenchWorkload {
    BenchWorkload {
        kind: BenchWorkloadKind::Send { body_size: 100 },
        topic: "Filtered".into(),
        properties: format!("color\u{1}red\u{2}size\u{1}5\u{2}number\u{1}{NUMBER}\u{2}"),
        ..load
    }
}

/// Turns a load into a consumer that receives only the messages that match [`THREE_TERMS`].
pub(super) fn filtering(load: BenchWorkload) -> BenchWorkload {
    BenchWorkload {
        kind: BenchWorkloadKind::Pull { count: 32 },
        filter: Some(THREE_TERMS.into()),
        properties: String::new(),
        ..filtered(load)
    }
}

/// The row `filter`: one consumer reads the messages that match an SQL92 expression.
pub(super) fn filter(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    const MESSAGES: u64 = 1_000_000;
    let conf = format!("{ASYNC}enablePropertyFilter=true\n");
    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Alone,
        &conf,
    )?;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        &conf,
    )?;

    for servers in [&original, &ours] {
        let load = filtered(sends(servers, 4, 64));
        run_until(&BenchWorkload { queues: 1, ..load }, MESSAGES)?;
    }
    bench.pairs(
        "SQL92 filter, one consumer",
        [&original, &ours],
        &|servers| filtering(sends(servers, 1, 1)),
        &[ComparedBenchMetric::tps(5.0), ComparedBenchMetric::cpu(5.0)],
    )
}

/// The row `timers`: many pending delayed messages, and many that become due at the same time.
pub(super) fn timers(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    const PENDING: u64 = 1_000_000;
    const AT_ONCE: u64 = 100_000;
    const IDLE: Duration = Duration::from_secs(10);
    let mut lines = Vec::new();
    {
        let mut ours = bench.start(
            BrokerImplementation::Ours,
            BenchDeploymentMode::Alone,
            ASYNC,
        )?;
        let load = BenchWorkload {
            kind: BenchWorkloadKind::Send { body_size: 100 },
            ..sends(&ours, 16, 32)
        };
        // Send plain messages first, so that the baseline includes the memory that any message
        // needs.
        run_until(&load, PENDING)?;
        let (before, _) = process::memory(ours.broker_pid())?;
        let delayed = BenchWorkload {
            properties: "TIMER_DELAY_SEC\u{1}3600\u{2}".into(),
            ..load
        };
        run_until(&delayed, PENDING)?;
        let (after, _) = process::memory(ours.broker_pid())?;
        let began = (Instant::now(), process::cpu_seconds(ours.broker_pid())?);
        std::thread::sleep(IDLE);
        let cpu = process::cpu_seconds(ours.broker_pid())? - began.1;
        let share = 100.0 * cpu / began.0.elapsed().as_secs_f64();
        ours.kill()?;
        let again = ours.restart()?.as_secs_f64();
        let what = format!("{PENDING} delayed messages that are due in an hour:");
        lines.extend([
            BenchResultRow::at_most(format!("{what} share of a core"), share, "%", 1.0),
            BenchResultRow::at_most(
                format!("{what} additional RSS"),
                after.saturating_sub(before) as f64 / MIB,
                "MiB",
                64.0,
            ),
            BenchResultRow::at_most(format!("{what} kill -9 to registered"), again, "s", 1.0),
        ]);
    }

    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;

    // This delay is long enough for a slow machine to accept all messages before they are due.
    let due = SystemTime::now() + Duration::from_secs(20);
    let due_ms = due.duration_since(SystemTime::UNIX_EPOCH)?.as_millis();
    let load = BenchWorkload {
        topic: "Due".into(),
        properties: format!("TIMER_DELIVER_MS\u{1}{due_ms}\u{2}"),
        ..sends(&ours, 16, 32)
    };
    run_until(&load, AT_ONCE)?;
    let rest = due.duration_since(SystemTime::now());
    std::thread::sleep(rest.context("the messages were due before all were sent")?);
    let late = readable(&ours, "Due", AT_ONCE)?;
    lines.push(BenchResultRow::at_most(
        format!("{AT_ONCE} delayed messages of 1 KiB, due at the same time: all readable after"),
        late.as_secs_f64(),
        "s",
        1.0,
    ));
    Ok(lines)
}

/// Waits until this many messages are readable in the topic.
fn readable(servers: &BenchCluster, topic: &str, messages: u64) -> Result<Duration> {
    const LONGEST: Duration = Duration::from_secs(60);
    let began = Instant::now();
    with_admin(servers, async |admin, broker| {
        loop {
            let stats = admin.topic_stats(broker, topic).await?;
            let all: i64 = stats
                .offset_table
                .values()
                .map(|queue| queue.max_offset)
                .sum();
            if all as u64 >= messages {
                return Ok(began.elapsed());
            }
            ensure!(
                began.elapsed() < LONGEST,
                "only {all} messages are readable"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
}

/// The topic for the benchmarks that measure 5.x clients, which pop their messages.
const POPPED: &str = "Popped";
/// Broker settings that let a request wait longer for a thread. By default, upstream rejects a
/// request that has waited for 200 ms. On a busy machine, requests do wait that long.
const LONG_QUEUE_WAIT_CONF: &str = "flushDiskType=ASYNC_FLUSH\nwaitTimeMillsInSendQueue=10000\n";

/// The row `grpc`.
pub(super) fn grpc(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Grpc,
        LONG_QUEUE_WAIT_CONF,
    )?;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Grpc,
        LONG_QUEUE_WAIT_CONF,
    )?;

    make_topic(&original, POPPED, 4)?;
    make_topic(&ours, POPPED, 4)?;
    let mut lines = Vec::new();
    for connections in [16, 64] {
        lines.extend(bench.pairs(
            &format!("gRPC send {connections}x1"),
            [&original, &ours],
            &|servers| BenchWorkload {
                grpc: Some(servers.grpc()),
                topic: POPPED.into(),
                ..sends(servers, connections, 1)
            },
            &[
                ComparedBenchMetric::cpu(4.0),
                ComparedBenchMetric::tps(1.0),
                ComparedBenchMetric::p99(None),
            ],
        )?);
    }

    lines.extend(popping(
        bench,
        "gRPC receive of 32, 4x1",
        [&original, &ours],
        &|servers| Some(servers.grpc()),
        &[ComparedBenchMetric::cpu(4.0), ComparedBenchMetric::tps(1.0)],
    )?);
    Ok(lines)
}

/// The row `pop`: each message is acknowledged by a request of its own.
pub(super) fn pop(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Grpc,
        LONG_QUEUE_WAIT_CONF,
    )?;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Grpc,
        LONG_QUEUE_WAIT_CONF,
    )?;

    make_topic(&original, POPPED, 4)?;
    make_topic(&ours, POPPED, 4)?;
    popping(
        bench,
        "pop of 32 through remoting, 4x1",
        [&original, &ours],
        &|_| None,
        &[ComparedBenchMetric::cpu(3.0), ComparedBenchMetric::tps(1.0)],
    )
}

/// Compares the two broker implementations, using consumers that pop. Each run uses a new consumer
/// group, which reads the same messages from the beginning.
fn popping(
    bench: &BenchContext<'_>,
    label: &str,
    sides: [&BenchCluster; 2],
    grpc: &dyn Fn(&BenchCluster) -> Option<SocketAddr>,
    measures: &[ComparedBenchMetric],
) -> Result<Vec<BenchResultRow>> {
    for servers in sides {
        let load = BenchWorkload {
            topic: POPPED.into(),
            ..sends(servers, 4, 64)
        };
        run_until(&load, bench.args.backlog)?;
    }

    let run = Cell::new(0);
    let group = || format!("bench-{}", run.get());
    bench.prepared_pairs(
        label,
        sides,
        &|servers| {
            run.set(run.get() + 1);
            make_group(servers, &group(), POPPED, 4)
        },
        &|servers| BenchWorkload {
            kind: BenchWorkloadKind::Pop {
                count: 32,
                acknowledge: true,
            },
            grpc: grpc(servers),
            topic: POPPED.into(),
            consumer_group: group(),
            ..sends(servers, 4, 1)
        },
        measures,
    )
}

/// Creates a group that reads the four queues of a topic from their beginning.
pub(super) fn make_group(
    servers: &BenchCluster,
    group: &str,
    topic: &str,
    queues: u32,
) -> Result<()> {
    with_admin(servers, async |admin, broker| {
        let config = SubscriptionGroupConfig::new(group);
        let made = admin.create_subscription_group(broker, &config).await;
        made.context("creating a group")?;
        for queue in 0..i32::try_from(queues)? {
            let begin = admin.update_consumer_offset(broker, group, topic, queue, 0);
            begin.await.context("committing an offset")?;
        }
        Ok(())
    })
}

/// The row `leases`.
pub(super) fn leases(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    const POPS: u64 = 1_000_000;
    let mut ours = bench.start(BrokerImplementation::Ours, BenchDeploymentMode::Grpc, ASYNC)?;
    let (idle, _) = process::memory(ours.broker_pid())?;
    make_topic(&ours, POPPED, 4)?;
    let load = BenchWorkload {
        kind: BenchWorkloadKind::Send { body_size: 100 },
        topic: POPPED.into(),
        ..sends(&ours, 16, 32)
    };
    run_until(&load, POPS + POPS / 10)?;

    // Measure after the plain messages were sent, so that the baseline includes their memory.
    let (before, _) = process::memory(ours.broker_pid())?;
    let load = BenchWorkload {
        kind: BenchWorkloadKind::Pop {
            count: 32,
            acknowledge: false,
        },
        connections: 4,
        in_flight_per_connection: 1,
        ..load
    };
    run_until(&load, POPS)?;

    let (after, _) = process::memory(ours.broker_pid())?;
    ours.kill()?;
    let again = ours.restart()?.as_secs_f64();
    let what = format!("{POPS} messages on lease, popped by 32:");
    Ok(vec![
        BenchResultRow::at_most(
            "RSS right after the start, with a port for gRPC",
            idle as f64 / MIB,
            "MiB",
            25.0,
        ),
        BenchResultRow::at_most(
            format!("{what} additional RSS"),
            after.saturating_sub(before) as f64 / MIB,
            "MiB",
            200.0,
        ),
        BenchResultRow::at_most(format!("{what} kill -9 to registered"), again, "s", 2.0),
    ])
}

pub(super) fn memory(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;
    let (original_idle, _) = process::memory(original.broker_pid())?;
    let (idle, _) = process::memory(ours.broker_pid())?;

    for servers in [&original, &ours] {
        for window in [1, 8] {
            load::run(&BenchWorkload {
                duration: Duration::from_secs(3),
                ..sends(servers, 100, window)
            })?;
        }
    }

    let (_, original_loaded) = process::memory(original.broker_pid())?;
    let (_, loaded) = process::memory(ours.broker_pid())?;
    let line = |what: &str, original: u64, ours: u64, bar| {
        let original = original as f64 / MIB;
        let ours = ours as f64 / MIB;
        BenchResultRow::at_most(what, ours, "MiB", bar).upstream(original, "MiB", original / ours)
    };

    Ok(vec![
        line("RSS right after the start", original_idle, idle, 25.0),
        line(
            "anonymous RSS after 100x1 and 100x8 (upstream: 2 GiB heap)",
            original_loaded,
            loaded,
            120.0,
        ),
    ])
}

/// The row `signed`. Both brokers check every signature.
pub(super) fn signed(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let user = Credentials {
        access_key: "producer".to_owned(),
        secret_key: "a-long-secret".to_owned(),
        security_token: None,
    };
    let accounts = format!(
        "accounts:\n- {{accessKey: {}, secretKey: {}, defaultTopicPerm: PUB|SUB}}\n",
        user.access_key, user.secret_key
    );

    // Upstream looks for `plain_acl.yml` under its home directory.
    let directory = bench.dir.join("original/b0/home/conf");
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("plain_acl.yml"), accounts)?;
    let conf = format!("{ASYNC}aclEnable=true\n");
    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Alone,
        &conf,
    )?;
    let conf = format!("{conf}aclConfigPath={}\n", directory.display());
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        &conf,
    )?;

    for servers in [&original, &ours] {
        let unsigned = load::accepts_sends(servers.broker);
        ensure!(!unsigned, "a broker takes sends that nobody has signed");
    }
    bench.pairs(
        "signed sends 64x1",
        [&original, &ours],
        &|servers| BenchWorkload {
            signed_by: Some(user.clone()),
            ..sends(servers, 64, 1)
        },
        &[ComparedBenchMetric::cpu(3.0), ComparedBenchMetric::tps(1.0)],
    )
}

/// The row `tls`. Both brokers have certificates of the same kind.
pub(super) fn tls(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mut lines = Vec::new();
    for (connections, window) in [(64, 1), (16, 32)] {
        let original = bench.start(
            BrokerImplementation::Original,
            BenchDeploymentMode::Tls,
            ASYNC,
        )?;
        let ours = bench.start(BrokerImplementation::Ours, BenchDeploymentMode::Tls, ASYNC)?;
        ensure!(
            original.log()?.contains("Using OpenSSL provider"),
            "upstream uses Java's own TLS, which is slower"
        );

        lines.extend(bench.pairs(
            &format!("sends with TLS 1.3 {connections}x{window}"),
            [&original, &ours],
            &|servers| BenchWorkload {
                tls: true,
                ..sends(servers, connections, window)
            },
            &[ComparedBenchMetric::cpu(3.0), ComparedBenchMetric::tps(1.0)],
        )?);
    }

    Ok(lines)
}

/// Measures the row `access`. Each user has permission to send to ten topics.
pub(super) fn access(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    const USERS: usize = 10_000;
    const TOPICS: usize = 10;
    const SECRET: &str = "a-secret";
    let idle = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;
    let (without, _) = process::memory(idle.broker_pid())?;
    drop(idle);
    let more = |servers: &BenchCluster| -> Result<f64> {
        let (with, _) = process::memory(servers.broker_pid())?;
        Ok(with.saturating_sub(without) as f64 / MIB)
    };
    let mut lines = Vec::new();
    let mut add = |kind: &str, servers: &mut BenchCluster, changed: f64, cpu: f64| -> Result<()> {
        let additional = more(servers)?;
        let mut starts = vec![servers.started_in.as_secs_f64()];
        while starts.len() < STARTS {
            servers.kill()?;
            starts.push(servers.restart()?.as_secs_f64());
        }
        let started = median(starts.into_iter());
        let what = |text: &str| format!("{USERS} {kind} with {TOPICS} permissions each: {text}");
        lines.extend([
            BenchResultRow::at_most(
                what(&format!("start until registered, median of {STARTS}")),
                started,
                "s",
                1.0,
            ),
            BenchResultRow::at_most(what("additional RSS"), additional, "MiB", 100.0),
            BenchResultRow::at_most(what("CPU time of a change"), cpu, "s", 1.0),
            BenchResultRow::reported(what("until the change takes effect"), changed, "s"),
        ]);
        Ok(())
    };

    let directory = bench.dir.join("accounts");
    fs::create_dir_all(&directory)?;
    let accounts = |count: usize| {
        let mut text = String::from("accounts:\n");
        for n in 0..count {
            let topics: Vec<String> = (0..TOPICS).map(|t| format!("topic-{n}-{t}=PUB")).collect();
            let topics = topics.join(", ");
            text += &format!(
                "- {{accessKey: client-{n}, secretKey: {SECRET}, topicPerms: [{topics}]}}\n"
            );
        }
        fs::write(directory.join("plain_acl.yml"), text)
    };
    accounts(USERS)?;
    let conf = format!(
        "{ASYNC}aclEnable=true\naclConfigPath={}\n",
        directory.display()
    );
    let mut ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        &conf,
    )?;
    let change = || Ok(accounts(USERS + 1)?);
    let (changed, cpu) = measure_acl_reload(&ours, &format!("client-{USERS}"), SECRET, change)?;
    add("accounts of plain_acl.yml", &mut ours, changed, cpu)?;
    drop(ours);

    let users: Vec<Value> = (0..USERS)
        .map(|n| {
            let entry = |t| json!({"resource": format!("Topic:topic-{n}-{t}"), "actions": ["Pub"], "decision": "Allow"});
            let entries: Vec<Value> = (0..TOPICS).map(entry).collect();
            json!({"username": format!("client-{n}"), "password": SECRET, "policies": [{"policyType": "Custom", "entries": entries}]})
        })
        .collect();
    let config = bench.dir.join("ours/b0/store/config");
    fs::create_dir_all(&config)?;
    fs::write(
        config.join("users.json"),
        json!({"users": users}).to_string(),
    )?;
    let conf = format!(
        "{ASYNC}authenticationEnabled=true\nauthorizationEnabled=true\ninitAuthenticationUser={{\"username\":\"admin\",\"password\":\"{SECRET}\"}}\n"
    );
    let mut ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        &conf,
    )?;
    let new = UserInfo {
        username: "new".to_owned(),
        password: Some(SECRET.to_owned()),
        user_type: Some("Super".to_owned()),
        ..UserInfo::default()
    };
    let change = || {
        with_admin_as(&ours, "admin", SECRET, async |admin, broker| {
            Ok(admin.create_user(broker, &new).await?)
        })
    };
    let (changed, cpu) = measure_acl_reload(&ours, "new", SECRET, change)?;
    add("users of 5.3", &mut ours, changed, cpu)?;
    Ok(lines)
}

/// Runs `change`, which changes the broker's accounts. Returns the seconds until the broker accepts
/// the new account `user`, and the CPU time that the broker uses meanwhile.
fn measure_acl_reload(
    servers: &BenchCluster,
    user: &str,
    secret: &str,
    change: impl FnOnce() -> Result<()>,
) -> Result<(f64, f64)> {
    const LONGEST: Duration = Duration::from_secs(60);
    let began = Instant::now();
    let before = process::cpu_seconds(servers.broker_pid())?;
    change()?;
    with_admin_as(servers, user, secret, async |admin, broker| {
        while let Err(error) = admin.broker_config(broker).await {
            ensure!(began.elapsed() < LONGEST, "{user} is not served: {error}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    })?;
    let cpu = process::cpu_seconds(servers.broker_pid())? - before;
    Ok((began.elapsed().as_secs_f64(), cpu))
}

pub(super) fn start(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mut cold = Vec::new();
    let mut up = Vec::new();
    for n in 0..STARTS {
        cold.push(
            bench
                .start(
                    BrokerImplementation::Ours,
                    BenchDeploymentMode::Alone,
                    ASYNC,
                )?
                .started_in,
        );
        up.push(servers::time_up(&bench.dir.join(format!("up-{n}")))?);
    }

    let original = bench
        .start(
            BrokerImplementation::Original,
            BenchDeploymentMode::Alone,
            ASYNC,
        )?
        .started_in;
    let ms = |took: &Duration| took.as_secs_f64() * 1e3;
    let cold = median(cold.iter().map(ms));

    Ok(vec![
        BenchResultRow::at_most(
            format!("cold start, empty store (ours: to registered, median of {STARTS}; upstream: to open port, once)"),
            cold,
            "ms",
            50.0,
        )
        .upstream(ms(&original), "ms", ms(&original) / cold),
        BenchResultRow::at_most(
            format!("`rocketctl up -d -f examples/single-master.yaml` until ready, median of {STARTS}"),
            median(up.iter().map(ms)),
            "ms",
            1_000.0,
        ),
    ])
}

pub(super) fn restart(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mut lines = Vec::new();
    for (queues, messages, bar) in [(4, 1_000_000, 1.0), (10_000, 1_000_000, 2.0)] {
        let mut ours = bench.start(
            BrokerImplementation::Ours,
            BenchDeploymentMode::Alone,
            ASYNC,
        )?;
        make_topic(&ours, "Restarted", queues)?;
        let load = BenchWorkload {
            topic: "Restarted".into(),
            queues,
            rotates_queues: true,
            ..BenchWorkload::sends(ours.broker, 16, 32)
        };
        run_until(&load, messages)?;

        let mut times = Vec::new();
        for _ in 0..3 {
            // Send more messages, so that the next recovery has messages that no earlier recovery
            // has read.
            run_until(&load, 10_000)?;
            ours.kill()?;
            times.push(ours.restart()?.as_secs_f64());
        }

        lines.push(BenchResultRow::at_most(
            format!(
                "kill -9 to registered again, {messages} x 1 KiB in {queues} queues, median of 3"
            ),
            median(times.into_iter()),
            "s",
            bar,
        ));
    }

    Ok(lines)
}

pub(super) fn queues(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    const MANY: u32 = 10_000;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;
    make_topic(&ours, "Few", 4)?;
    make_topic(&ours, "Many", MANY)?;

    let run = |topic: &str, queues, seconds: f64| {
        load::run(&BenchWorkload {
            topic: topic.into(),
            queues,
            rotates_queues: true,
            duration: Duration::from_secs_f64(seconds),
            ..sends(&ours, 16, 8)
        })
    };

    // Write to each queue once, so that the queue's files exist before the measurement.
    run("Many", MANY, 2.0)?;
    let mut growth = Vec::new();
    let mut few = Vec::new();
    let mut many = Vec::new();
    for _ in 0..bench.args.pairs {
        let seconds = bench.args.duration.min(3.0);
        let cpu = |r: BenchLoadReport| r.broker_cpu_us_per_message.context("no CPU time");
        let a = cpu(run("Few", 4, seconds)?)?;
        let b = cpu(run("Many", MANY, seconds)?)?;
        eprintln!("queues: {a:.2} and {b:.2} µs");
        few.push(a);
        many.push(b);
        growth.push(b / a);
    }

    Ok(vec![
        BenchResultRow::reported(
            "CPU per message, 4 queues in turn, 16x8",
            median(few.into_iter()),
            "µs",
        ),
        BenchResultRow::reported(
            "CPU per message, 10,000 queues in turn",
            median(many.into_iter()),
            "µs",
        ),
        BenchResultRow::at_most(
            "growth (median of pairs)",
            median(growth.into_iter()),
            "×",
            1.3,
        ),
    ])
}

pub(super) fn backlog(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let messages = bench.args.backlog;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Alone,
        ASYNC,
    )?;

    run_until(
        &BenchWorkload {
            kind: BenchWorkloadKind::Send { body_size: 100 },
            topic: "Backlog".into(),
            ..sends(&ours, 4, 128)
        },
        messages,
    )?;

    let seconds = bench.args.duration;
    let hot = || {
        load::run(&BenchWorkload {
            warmup: Duration::from_millis(300),
            duration: Duration::from_secs_f64(seconds),
            ..sends(&ours, 16, 1)
        })
    };
    let mut kept = Vec::new();
    let mut read = Vec::new();

    for n in 1..=bench.args.pairs {
        let alone = hot()?;
        rustix::fs::sync();
        drop_page_cache(&ours.store().join("commitlog"))?;

        // The consumer reads the whole backlog again and again, with one connection and one call at
        // a time.
        let reader = BenchWorkload {
            kind: BenchWorkloadKind::Pull { count: 32 },
            topic: "Backlog".into(),
            duration: Duration::from_secs_f64(seconds + 0.6),
            broker_pids: Vec::new(),
            ..sends(&ours, 1, 1)
        };
        let reading = std::thread::spawn(move || load::run(&reader));
        let beside = hot()?;
        let reading = reading
            .join()
            .map_err(|_| anyhow::anyhow!("the reader failed"))??;
        eprintln!(
            "backlog pair {n}: {:.0}/s alone, {:.0}/s while {:.0}/s are read",
            alone.messages_per_second, beside.messages_per_second, reading.messages_per_second
        );
        kept.push(beside.messages_per_second / alone.messages_per_second);
        read.push(reading.messages_per_second);
    }

    let loss = 100.0 * (1.0 - median(kept.into_iter()));
    Ok(vec![
        BenchResultRow::at_most(
            format!(
                "loss of hot sends (16x1) while one consumer reads {messages} messages from offset 0"
            ),
            loss,
            "%",
            20.0,
        ),
        BenchResultRow::reported("read meanwhile", median(read.into_iter()), "/s"),
    ])
}

/// The delay that is added to every fdatasync.
const STALL: Duration = Duration::from_millis(200);

pub(super) fn stall(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let wrap = [
        "strace".to_owned(),
        "-D".to_owned(),
        "-f".to_owned(),
        "--seccomp-bpf".to_owned(),
        "-qqq".to_owned(),
        "-o".to_owned(),
        bench.dir.join("fdatasync").display().to_string(),
        "-e".to_owned(),
        "trace=fdatasync".to_owned(),
        "-e".to_owned(),
        format!("inject=fdatasync:delay_exit={}", STALL.as_micros()),
    ];
    let ours = bench.start_under(&wrap, ASYNC)?;
    let rate = load::run(&BenchWorkload {
        warmup: Duration::from_secs(1),
        duration: Duration::from_secs_f64(bench.args.duration),
        requests_per_second: Some(5_000.0),
        ..sends(&ours, 16, 16)
    })?;
    ensure!(rate.failures == 0, "refused: {:?}", rate.first_failure);

    Ok(vec![
        BenchResultRow::at_most(
            "p99 of 5,000 sends a second, ASYNC_FLUSH, each fdatasync 200 ms late",
            rate.p99_ms,
            "ms",
            5.0,
        ),
        BenchResultRow::reported("slowest of them", rate.max_ms, "ms"),
    ])
}

pub(super) fn throttled(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let dir = bench
        .args
        .throttled_dir
        .as_ref()
        .context("--throttled-dir names no directory on a slow device")?;
    let ours = bench.start_in(&dir.join("ours"), ASYNC)?;
    let report = load::run(&BenchWorkload {
        warmup: Duration::from_secs(1),
        duration: Duration::from_secs_f64(bench.args.duration * 2.0),
        requests_per_second: Some(5_000.0),
        ..sends(&ours, 16, 16)
    })?;

    Ok(vec![
        BenchResultRow::reported(
            "p99 of 5,000 sends a second on a slow device",
            report.p99_ms,
            "ms",
        ),
        BenchResultRow::reported("slowest of them", report.max_ms, "ms"),
        BenchResultRow::reported("answered", report.messages_per_second, "/s"),
        BenchResultRow::reported("refused", report.failures as f64, "sends"),
    ])
}

pub(super) fn first_second(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mut ratios = Vec::new();
    for _ in 0..3 {
        let ours = bench.start(
            BrokerImplementation::Ours,
            BenchDeploymentMode::Alone,
            ASYNC,
        )?;
        let run = |seconds: f64| {
            load::run(&BenchWorkload {
                duration: Duration::from_secs_f64(seconds),
                ..sends(&ours, 16, 1)
            })
        };
        let first = run(1.0)?.messages_per_second;
        let after = run(bench.args.minute / 3.0)?.messages_per_second;
        eprintln!("first second: {first:.0}/s, then {after:.0}/s");
        ratios.push(first / after);
    }

    let ratio = median(ratios.into_iter());
    Ok(vec![BenchResultRow {
        bar: "≥ 0.9×".into(),
        met: Some(ratio >= 0.9),
        ..BenchResultRow::reported(
            format!(
                "TPS of the first second after a start against the {:.0} s after it, 16x1, median of 3",
                bench.args.minute / 3.0
            ),
            ratio,
            "×",
        )
    }])
}

pub(super) fn sync_master(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mut lines = Vec::new();
    {
        let original = bench.start(
            BrokerImplementation::Original,
            BenchDeploymentMode::Slave { sync: true },
            ASYNC,
        )?;
        let ours = bench.start(
            BrokerImplementation::Ours,
            BenchDeploymentMode::Slave { sync: true },
            ASYNC,
        )?;
        for (connections, window) in [(16, 1), (64, 1)] {
            lines.extend(bench.pairs(
                &format!("SYNC_MASTER {connections}x{window}"),
                [&original, &ours],
                &|servers| sends(servers, connections, window),
                &[
                    ComparedBenchMetric::tps(2.0),
                    ComparedBenchMetric::cpu(2.0),
                    ComparedBenchMetric::p99(None),
                ],
            )?);
        }
    }

    let baseline = bench.start(
        BrokerImplementation::Baseline,
        BenchDeploymentMode::Slave { sync: false },
        ASYNC,
    )?;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Slave { sync: true },
        ASYNC,
    )?;

    for (connections, window) in [(64, 1), (16, 32)] {
        lines.extend(bench.pairs(
            &format!("ours SYNC_MASTER against ours ASYNC_MASTER {connections}x{window}"),
            [&baseline, &ours],
            &|servers| sends(servers, connections, window),
            &[
                ComparedBenchMetric::tps(0.85),
                ComparedBenchMetric::cpu(0.8),
            ],
        )?);
    }

    Ok(lines)
}

pub(super) fn dledger(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mut lines = Vec::new();
    {
        let original = bench.start(
            BrokerImplementation::Original,
            BenchDeploymentMode::Dledger,
            ASYNC,
        )?;
        let ours = bench.start(
            BrokerImplementation::Ours,
            BenchDeploymentMode::Dledger,
            ASYNC,
        )?;
        for (connections, window) in [(4, 1), (16, 1), (64, 1), (16, 32)] {
            lines.extend(bench.pairs(
                &format!("dledger {connections}x{window}"),
                [&original, &ours],
                &|servers| sends(servers, connections, window),
                &[
                    ComparedBenchMetric::tps(5.0),
                    ComparedBenchMetric::cpu(2.0),
                    ComparedBenchMetric::p99(None),
                ],
            )?);
        }
    }

    let original = bench.start(
        BrokerImplementation::Original,
        BenchDeploymentMode::Dledger,
        ASYNC,
    )?;
    let ours = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Dledger,
        SYNC,
    )?;
    lines.extend(bench.pairs(
        "dledger 64x1, only ours with SYNC_FLUSH",
        [&original, &ours],
        &|servers| sends(servers, 64, 1),
        &[ComparedBenchMetric::tps(3.0)],
    )?);
    Ok(lines)
}

/// Runs a load until it has handled at least `messages` messages, and returns the actual number.
pub(super) fn run_until(load: &BenchWorkload, messages: u64) -> Result<u64> {
    const TIMEOUT: Duration = Duration::from_secs(120);
    const TIMEOUT_PER_MESSAGE: Duration = Duration::from_millis(1);
    let report = load::run(&BenchWorkload {
        warmup: Duration::ZERO,
        duration: TIMEOUT + TIMEOUT_PER_MESSAGE * u32::try_from(messages)?,
        message_limit: Some(messages),
        ..load.clone()
    })?;
    ensure!(
        report.failures == 0 && report.messages >= messages,
        "after {} messages: {} refused: {:?}",
        report.messages,
        report.failures,
        report.first_failure
    );
    Ok(report.messages)
}

pub(super) fn make_topic(servers: &BenchCluster, topic: &str, queues: u32) -> Result<()> {
    let queues = i32::try_from(queues)?;
    let config = TopicConfig {
        topic_name: topic.to_owned(),
        read_queue_nums: queues,
        write_queue_nums: queues,
        ..TopicConfig::default()
    };
    with_admin(servers, async |admin, broker| {
        let made = admin.create_topic(broker, &config).await;
        made.context("creating a topic")
    })
}

pub(super) fn topic_change(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mut lines = Vec::new();
    for (name, mode) in [
        ("one broker", BenchDeploymentMode::Alone),
        ("dledger", BenchDeploymentMode::Dledger),
    ] {
        let mut few = Vec::new();
        let mut many = Vec::new();
        for _ in 0..bench.args.pairs {
            few.push(topic_change_ms(bench, mode, 10)?);
            many.push(topic_change_ms(bench, mode, 10_000)?);
        }
        let [few, many] = [few, many].map(|times| median(times.into_iter()));
        lines.extend([
            BenchResultRow::reported(format!("{name}: change of one topic among 10"), few, "ms"),
            BenchResultRow::reported("among 10,000", many, "ms"),
            BenchResultRow::at_most("ratio", many / few, "×", 2.0),
        ]);
    }

    Ok(lines)
}

/// The mean time that the broker needs to respond to a change of one topic. The changes follow each
/// other without a pause, so the time includes any delay from writing `topics.json` in the
/// background.
fn topic_change_ms(
    bench: &BenchContext<'_>,
    mode: BenchDeploymentMode,
    topic_count: i32,
) -> Result<f64> {
    let servers = bench.start(BrokerImplementation::Ours, mode, ASYNC)?;
    let topic = |number: i32, queues| TopicConfig {
        topic_name: format!("topic-{number}"),
        read_queue_nums: queues,
        write_queue_nums: queues,
        ..TopicConfig::default()
    };

    with_admin(&servers, async |admin, broker| {
        let topic_config_list = (0..topic_count).map(|number| topic(number, 4)).collect();
        let topics = CreateTopicListRequestBody { topic_config_list };
        admin.create_topics(broker, &topics).await?;
        let began = Instant::now();
        let mut changes = 0;
        while began.elapsed().as_secs_f64() < bench.args.duration {
            admin
                .create_topic(broker, &topic(0, 1 + changes % 2))
                .await?;
            changes += 1;
        }
        Ok(began.elapsed().as_secs_f64() * 1e3 / f64::from(changes))
    })
}

/// Sends administrative requests to the broker.
fn with_admin<T>(
    servers: &BenchCluster,
    ask: impl AsyncFnOnce(&AdminClient, &str) -> Result<T>,
) -> Result<T> {
    with_admin_as(servers, "", "", ask)
}

/// Like [`with_admin`], but signs the requests as `user`. If `user` is empty, they are not signed.
fn with_admin_as<T>(
    servers: &BenchCluster,
    user: &str,
    secret: &str,
    ask: impl AsyncFnOnce(&AdminClient, &str) -> Result<T>,
) -> Result<T> {
    let credentials = (!user.is_empty()).then(|| Credentials {
        access_key: user.to_owned(),
        secret_key: secret.to_owned(),
        security_token: None,
    });
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let client = RemotingClient::new(ClientConfig {
            credentials: credentials.map(Arc::new),
            ..ClientConfig::default()
        });
        let admin = AdminClient::new(client.clone(), "");
        let response = ask(&admin, &servers.broker.to_string()).await;
        client.shutdown().await;
        response
    })
}

/// Asks the kernel to drop the files of a directory from the page cache, so that they are read from
/// disk again.
fn drop_page_cache(directory: &Path) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let file = File::open(entry?.path())?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

/// Whether the program is installed.
pub(super) fn installed(program: &str) -> bool {
    Command::new(program)
        .arg("--version")
        .output()
        .is_ok_and(|output| output.status.success())
}

//! Measures the console with a large cluster: the load times of its pages, its memory use, and the
//! load that it puts on the brokers.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Result;
use bench::process;
use serde_json::{Value, json};

use super::compare::{BenchContext, BenchResultRow, median};
use super::scenarios::{ASYNC, MIB};
use super::servers::{BenchDeploymentMode, BrokerImplementation};

const BROKERS: usize = 50;
const TOPICS: usize = 5_000;
/// The number of brokers that host each topic.
const COPIES: usize = 2;
/// How many times each page is loaded. The median time is reported.
const PAGE_LOADS: usize = 5;
/// How long simulated browsers keep pages open while the requests to the brokers are counted.
const WATCHED: Duration = Duration::from_secs(60);

/// Runs the benchmark for the row `console` of the results.
pub(super) fn measure(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let dir = bench.dir.join("ours");
    for broker in 0..BROKERS {
        let directory = dir.join(format!("b{broker}/store/config"));
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("topics.json"), topics(broker).to_string())?;
    }
    let servers = bench.start(
        BrokerImplementation::Ours,
        BenchDeploymentMode::Masters(BROKERS),
        ASYNC,
    )?;
    let console = servers.console()?;
    let timed = |path: &str| -> Result<(f64, usize)> {
        let began = Instant::now();
        let page = console.get(path)?;
        Ok((began.elapsed().as_secs_f64() * 1e3, page.len()))
    };

    let (first, size) = timed("/")?;
    let assets = ["console.css", "console.js", "icon.svg"]
        .into_iter()
        .map(|name| Ok(timed(&format!("/assets/{name}"))?.1))
        .sum::<Result<usize>>()?;
    let mut lines = vec![
        BenchResultRow::at_most("first page", first, "ms", 100.0),
        BenchResultRow::at_most(
            "first page with its style, script and icon",
            (size + assets) as f64 / 1024.0,
            "KiB",
            150.0,
        ),
    ];
    let cluster = format!("{BROKERS} brokers, {TOPICS} topics:");
    for (page, path) in [
        ("brokers", "/"),
        ("topics", "/topics"),
        ("last page of topics", "/topics?page=100"),
        ("one topic", "/topics/orders-0001"),
        ("consumer groups", "/groups"),
        ("messages that wait", "/waiting"),
        ("dead letters", "/letters"),
        ("producers", "/clients"),
    ] {
        let (fresh, _) = timed(path)?;
        let again = (0..PAGE_LOADS).map(|_| Ok(timed(path)?.0));
        let again = median(again.collect::<Result<Vec<_>>>()?.into_iter());
        let opened = format!("{cluster} {page}, opened first");
        lines.push(BenchResultRow::at_most(opened, fresh, "ms", 300.0));
        lines.push(BenchResultRow::at_most(
            format!("{cluster} {page}, opened again, median of {PAGE_LOADS}"),
            again,
            "ms",
            300.0,
        ));
    }

    let cpu = || -> Result<f64> {
        let pids = servers.broker_pids();
        pids.into_iter().map(process::cpu_seconds).sum()
    };
    let idle = cpu()?;
    std::thread::sleep(WATCHED);
    let idle = (cpu()? - idle) / WATCHED.as_secs_f64();
    for (page, path, refresh) in [("topics", "/topics", 12), ("brokers", "/", 4)] {
        let asked = servers.requests()?;
        let busy = cpu()?;
        let began = Instant::now();
        while began.elapsed() < WATCHED {
            console.get(path)?;
            std::thread::sleep(Duration::from_secs(refresh));
        }
        let seconds = began.elapsed().as_secs_f64();
        let busy = (cpu()? - busy) / seconds - idle;
        let open = format!("{cluster} a browser shows the {page},");

        lines.extend([
            BenchResultRow::at_most(
                format!("{open} requests to all brokers"),
                (servers.requests()? - asked) as f64 / seconds * 60.0,
                "/min",
                350.0,
            ),
            BenchResultRow::at_most(
                format!("{open} CPU time of a broker"),
                (busy / BROKERS as f64 * 100.0).max(0.0),
                "% of a core",
                0.1,
            ),
        ]);
    }
    let (memory, _) = process::memory(console.pid())?;
    lines.push(BenchResultRow::at_most(
        format!("{cluster} RSS of the console"),
        memory as f64 / MIB,
        "MiB",
        60.0,
    ));
    Ok(lines)
}

/// Returns the topic table of one broker, in the format in which the broker stores it.
fn topics(broker: usize) -> Value {
    let names = (0..TOPICS)
        .filter(|topic| (0..COPIES).any(|copy| (topic + copy) % BROKERS == broker))
        .map(|topic| format!("orders-{topic:04}"));
    let table = names.map(|name| {
        let config = json!({
            "topicName": name,
            "readQueueNums": 4,
            "writeQueueNums": 4,
            "perm": 6,
            "topicFilterType": "SINGLE_TAG",
            "topicSysFlag": 0,
            "order": false,
        });
        (name, config)
    });
    json!({
        "dataVersion": {"counter": 1, "timestamp": 1, "stateVersion": 0},
        "topicConfigTable": table.collect::<serde_json::Map<_, _>>(),
    })
}

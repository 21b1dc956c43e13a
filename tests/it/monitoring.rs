//! Checks that the chart's alerts and dashboards query only metrics that exist, and that
//! docs/monitoring.md lists all metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use config::broker::BrokerRole;
use harness::{TestCluster, broker_config, free_port, start_broker};
use serde_json::Value;

use super::docs::assert_section;

fn file(path: &str) -> String {
    let path = PathBuf::from("..").join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

const MONITORING: &str = "charts/rocketcluster-operator/files/monitoring";

/// What `/metrics` says about each metric: its type and its description.
type MetricDescriptions = BTreeMap<String, (String, String)>;

fn parse_descriptions(metrics: &str) -> MetricDescriptions {
    let mut all = MetricDescriptions::new();
    for line in metrics.lines() {
        let mut words = line.splitn(4, ' ');
        if let (Some("#"), Some(kind), Some(name), Some(text)) =
            (words.next(), words.next(), words.next(), words.next())
        {
            let entry = all.entry(name.to_owned()).or_default();
            match kind {
                "TYPE" => entry.0 = text.to_owned(),
                "HELP" => entry.1 = text.trim_end_matches('.').to_owned(),
                _ => {}
            }
        }
    }
    all
}

/// Returns the alert rules of both rule files.
fn alerts() -> Value {
    let read = |name: &str| -> Value {
        serde_saphyr::from_str(&file(&format!("{MONITORING}/{name}"))).unwrap()
    };
    Value::Array(["alerts.yaml", "operator-alerts.yaml"].map(read).into())
}

/// Collects the metrics of every kind of server: a master, a slave, a dledger member, a broker in
/// controller mode, a name server, the operator and the backup sidecar.
async fn all_metrics() -> Vec<(&'static str, MetricDescriptions)> {
    let rig = TestCluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let of = async |change: &dyn Fn(&mut broker::BrokerConfig)| {
        let mut config = broker_config(&rig.name_server, directory.path());
        change(&mut config);
        let broker = start_broker(config).await;
        let metrics = broker.metrics();
        broker.shutdown().await;
        parse_descriptions(&metrics)
    };
    let mut brokers = parse_descriptions(&rig.broker.metrics());
    brokers.extend(
        of(&|config| {
            config.broker_role = BrokerRole::Slave;
            config.broker_id = 1;
        })
        .await,
    );
    brokers.extend(
        of(&|config| {
            config.broker_name = "broker-b".to_owned();
            config.store_path_root_dir = directory.path().join("member").display().to_string();
            config.enable_dleger_commit_log = true;
            config.d_leger_peers = format!("n0-127.0.0.1:{}", free_port());
            config.d_leger_self_id = "n0".to_owned();
        })
        .await,
    );
    let with_controller = namesrv::NameServer::start(namesrv::NamesrvConfig {
        enable_controller_in_namesrv: true,
        controller_d_leger_peers: "n0-127.0.0.1:0".to_owned(),
        controller_d_leger_self_id: "n0".to_owned(),
        ..harness::name_server_config(directory.path())
    });
    let with_controller = with_controller.await.unwrap();
    brokers.extend(
        of(&|config| {
            config.broker_name = "broker-c".to_owned();
            config.store_path_root_dir = directory.path().join("elected").display().to_string();
            config.enable_controller_mode = true;
            config.controller_addr = with_controller.controller_address().unwrap().to_string();
        })
        .await,
    );
    let mut name_server = parse_descriptions(&rig.name_server.metrics());
    name_server.extend(parse_descriptions(&with_controller.metrics()));
    with_controller.shutdown().await;
    rig.stop().await;

    let operator = operator::metrics::OperatorMetrics::default();
    operator.set_conditions("shop", "demo", &[]);
    operator.record_failure("Kubernetes");
    vec![
        ("broker", brokers),
        ("name server", name_server),
        ("operator", parse_descriptions(&operator.text())),
        (
            "sidecar for backups",
            parse_descriptions(&rocketctl::backup_metrics()),
        ),
    ]
}

/// Returns the names of the series that a query can use for a metric of this kind.
fn series(name: &str, kind: &str) -> Vec<String> {
    let endings: &[&str] = match kind {
        "counter" => &["_total"],
        "histogram" => &["_bucket", "_sum", "_count"],
        "info" => &["_info"],
        _ => &[""],
    };
    endings.iter().map(|end| format!("{name}{end}")).collect()
}

/// Collects all strings that are stored under this key, at any depth.
fn texts<'a>(key: &str, value: &'a Value, found: &mut Vec<&'a str>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value.as_str() {
                    Some(text) if name == key => found.push(text),
                    _ => texts(key, value, found),
                }
            }
        }
        Value::Array(items) => items.iter().for_each(|item| texts(key, item, found)),
        _ => {}
    }
}

/// Names of metrics in a query.
fn names(query: &str) -> impl Iterator<Item = &str> {
    query
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| {
            let ours = ["rocketmq_", "rocketcluster_operator_", "process_"];
            ours.iter().any(|prefix| word.starts_with(prefix))
        })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_and_dashboards_use_metrics_that_exist() {
    let metrics = all_metrics().await;
    let known: BTreeSet<String> = metrics
        .iter()
        .flat_map(|(_, described)| described)
        .flat_map(|(name, (kind, _))| series(name, kind))
        .collect();

    let mut sources = vec![("the alerts".to_owned(), "expr", alerts())];
    for dashboard in [
        "rocketmq-cluster",
        "rocketmq-consumers",
        "rocketcluster-operator",
    ] {
        let text = file(&format!("{MONITORING}/dashboards/{dashboard}.json"));
        let dashboard_json: Value = serde_json::from_str(&text).unwrap();
        let title = dashboard.to_owned();
        sources.push((title.clone(), "definition", dashboard_json.clone()));
        sources.push((title, "expr", dashboard_json));
    }
    for (source, key, value) in &sources {
        let mut queries = Vec::new();
        texts(key, value, &mut queries);
        for query in queries {
            for name in names(query) {
                assert!(known.contains(name), "{source}: no metric {name}: {query}");
            }
        }
    }

    let mut table = String::from("| Metric | Type | |\n|---|---|---|\n");
    for (who, described) in &metrics {
        let _ = writeln!(table, "| **{who}** | | |");
        for (name, (kind, help)) in described {
            let name = match series(name, kind).as_slice() {
                [only] => only.clone(),
                _ => name.clone(),
            };
            let _ = writeln!(table, "| `{name}` | {kind} | {help} |");
        }
    }
    assert_section("docs/monitoring.md", "metrics", &table);
}

#[test]
fn the_page_about_health_lists_every_finding() {
    let mut table =
        String::from("| Reason | Severity | Message | Remedy | Alert |\n|---|---|---|---|---|\n");
    for reason in health::Reason::ALL {
        let texts = reason.description();
        let severity = texts.severity;
        let message = texts.template.replace("{}", "…");
        let link = |alert: &str| format!("[{alert}](monitoring.md#{})", alert.to_lowercase());
        let remedy = texts.remedy;
        let alert = texts.alert.map(link).unwrap_or_default();
        let _ = writeln!(
            table,
            "| `{reason:?}` | {severity:?} | {message} | {remedy} | {alert} |"
        );
    }
    assert_section("docs/health.md", "findings", &table);
}

#[test]
fn each_alert_has_a_section_that_says_what_to_do_and_a_test() {
    let alerts = alerts();
    let page = file("docs/monitoring.md");
    let tests = file("tests/alerts/alerts.yaml");
    let mut alert_names = Vec::new();
    let mut runbooks = Vec::new();
    texts("alert", &alerts, &mut alert_names);
    texts("runbook", &alerts, &mut runbooks);
    assert_eq!(alert_names.len(), runbooks.len());
    for alert in health::Reason::ALL
        .iter()
        .filter_map(|r| r.description().alert)
    {
        assert!(alert_names.contains(&alert), "{alert}");
    }

    for (alert, runbook) in alert_names.iter().zip(runbooks) {
        assert!(page.contains(&format!("\n### {alert}\n")), "{alert}");
        let section = alert.to_lowercase();
        assert_eq!(runbook, format!("docs/monitoring.md#{section}"));
        let expected = format!("alertname: {alert}\n    exp_alerts:");
        assert!(tests.contains(&expected), "{alert} has no test");
    }
}

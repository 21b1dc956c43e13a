//! Tests of a new user's first steps, such as following the README from top to bottom.

use std::process::Child;

use super::*;

const README: &str = include_str!("../../../README.md");
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn example(name: &str) -> String {
    format!("{REPOSITORY}/examples/{name}.yaml")
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns the output with its whitespace collapsed to single spaces.
fn cells(output: &str) -> String {
    Vec::from_iter(output.split_whitespace()).join(" ")
}

#[track_caller]
fn assert_has(output: &str, part: &str) {
    assert!(cells(output).contains(part), "{part}: {output}");
}

fn code_blocks<'a>(text: &'a str, language: &str) -> impl Iterator<Item = &'a str> {
    let blocks = text.split("```").skip(1).step_by(2);
    blocks.filter_map(move |block| block.strip_prefix(language))
}

/// Returns a command that runs `line`, a shell line from the docs. Its working directory is the
/// root of the repository.
fn shell(f: &LocalClusterFixture, line: &str) -> Command {
    let program = Path::new(env!("CARGO_BIN_EXE_rocketctl"));
    let path = format!("{}:/usr/bin:/bin", program.parent().unwrap().display());
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec {line}")]);
    command.current_dir(REPOSITORY).stdin(Stdio::null());
    command.env_clear().env("PATH", path);
    command.env("ROCKETCTL_DATA_DIR", f.data());
    command
}

/// A command that runs until it is stopped.
struct Foreground(Child);

impl Foreground {
    fn start(mut command: Command, awaited: &str) -> Self {
        let mut process = Self(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(process.0.stdout.as_mut().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains(awaited)));
        process
    }
}

impl Drop for Foreground {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::INT);
        let _ = self.0.wait();
    }
}

#[test]
fn the_commands_of_the_readme_work_in_their_order() {
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    let shell = |line: &str| shell(&f, line);
    let (_, section) = README.split_once("\n## On this computer\n").unwrap();
    let (section, _) = section.split_once("\n## ").unwrap();
    let mut terminals = Vec::new();
    let mut output = String::new();
    for line in code_blocks(section, "sh\n").flat_map(str::lines) {
        if let Some(args) = line.strip_prefix("cargo run --profile quick -p rocketctl -- ") {
            let up = shell(&format!("rocketctl {args}"));
            terminals.push(Foreground::start(up, "Ctrl-C stops it"));
        } else if line.starts_with("rocketctl console") {
            assert_has(
                line,
                &format!("http://127.0.0.1:{}/", ::console::DEFAULT_PORT),
            );
            Foreground::start(shell("rocketctl console --listen 127.0.0.1:0"), "http://");
        } else if line != r#"export PATH="$PWD/target/quick:$PATH""# {
            let done = shell(line).output().unwrap();
            assert!(done.status.success(), "{line}: {}", text(&done.stderr));
            output += &text(&done.stdout);
        }
    }
    assert_eq!(output.matches("first message").count(), 3, "{output}");
    assert_has(&output, "is the leader of broker-0 in term");
    assert_has(&f.ok(&["status"]), "no local cluster");

    // The first manifest in the README can be applied to a cluster that was created from an
    // example.
    f.ok(&["up", "-d", "-f", &example("single-master")]);
    f.ok(&["down"]);
    let top = f.directory.path().join("top.yaml");
    std::fs::write(&top, code_blocks(README, "yaml\n").next().unwrap()).unwrap();
    assert_has(&f.up(&top, &[]), "console: http://");
}

#[test]
fn the_first_message_page_shows_what_its_commands_print() {
    let page = include_str!("../../../docs/first-message.md");
    // Ignore addresses, ids, and times with their units, which differ between runs.
    let shape = |line: &str| {
        let words = line
            .split_whitespace()
            .filter(|word| !["ms", "s"].contains(word));
        let words = words.map(|word| {
            if word.contains(char::is_numeric) {
                "#"
            } else {
                word
            }
        });
        Vec::from_iter(words).join(" ")
    };

    let f = LocalClusterFixture::new();
    let pairs = Vec::from_iter(code_blocks(page, "sh\n").zip(code_blocks(page, "text\n")));
    assert_eq!(pairs.len(), 4);
    for (line, shown) in pairs {
        let done = shell(&f, line).output().unwrap();
        assert!(done.status.success(), "{line}: {}", text(&done.stderr));
        let printed = Vec::from_iter(text(&done.stdout).lines().map(shape));
        for expected in shown.lines().map(shape).filter(|line| line != "…") {
            assert!(printed.contains(&expected), "{expected}: {printed:#?}");
        }
    }

    for line in ["health --sampel 1s", "health --local other"] {
        f.fails(3, &words(line));
    }
}

#[test]
fn manifests_without_a_cluster_are_applied_to_the_running_cluster() {
    let f = LocalClusterFixture::new();
    let topics = example("topics");
    let refusal = f.fails(1, &["up", "-f", &topics]);
    assert_has(&refusal, "no local cluster demo is running");
    let cluster = f.file("{mode: single-master, security: {authentication: {}}}");
    f.up(&cluster, &["-f", &topics]);
    assert_has(&f.ok(&words("topic list")), "orders 8 rw broker-0");

    let more = f.directory.path().join("more.yaml");
    let object = |kind: &str, name: &str, fields: &str| {
        format!(
            "---\n{{apiVersion: rocketcluster.io/v1beta1, kind: {kind}, metadata: {{name: {name}}}, spec: {{clusterRef: {{name: demo}}, {fields}}}}}\n"
        )
    };
    let objects = object("RocketTopic", "orders", "queues: 12") + &object("RocketUser", "shop", "");
    std::fs::write(&more, objects).unwrap();
    let applied = f.ok(&["up", "-f", more.to_str().unwrap()]);
    assert!(
        cells(&applied).ends_with("demo is ready saved the topic orders saved the user shop"),
        "{applied}"
    );
    eventually_blocking("more queues", || {
        cells(&f.ok(&words("topic list"))).contains("orders 12 rw")
    });
    // Applying a manifest that contains only the cluster does not delete the existing user.
    f.ok(&["down"]);
    f.up(&cluster, &[]);
    assert_has(&f.ok(&words("user list")), "shop Normal");

    f.ok(&words("send -t orders -m x -c 3 -k k"));
    let found = || f.ok(&words("message query -t orders -k k"));
    eventually_blocking("the broker group", || found().contains(" broker-0 "));
    let consumed = f.ok(&words("consume -t orders -g billing --from-first -c 1"));
    assert_has(&consumed, " broker-0 queue ");
    let described = f.ok(&words("topic describe orders"));
    assert_has(&described, "Messages: 3");
    assert_has(&described, "GROUP LAG billing 2");

    let refusal = f.fails(1, &["up", "-f", &example("dledger")]);
    assert_has(&refusal, "`rocketctl down --delete-data demo`");
}

#[test]
fn commands_name_brokers_consistently_and_do_not_warn_about_an_election() {
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    f.up(&f.file(&dledger("nameServer: {replicas: 1}", 3)), &[]);
    for (line, pod) in [
        ("promote broker-0 --to demo-broker-0-2", "demo-broker-0-2"),
        ("promote broker-0-1", "demo-broker-0-1"),
    ] {
        let shown = promote::succeeds(|| f.run(&words(line)));
        assert_has(&shown, &format!("{pod} is the leader of broker-0"));
    }
    // Simulate another computer by using another data directory. There, `rocketctl` can learn the
    // brokers' names only by asking the brokers.
    let elsewhere = LocalClusterFixture::new();
    for line in [
        "cluster list",
        "cluster failover",
        "topic create t -b demo-broker-0-1",
        "quota set topic t --bytes-out 10Mi -b broker-0-1",
        "quota list",
        "broker status -b demo-broker-0-1",
        "broker config -k flush -b broker-0",
        "status",
    ] {
        for fixture in [&f, &elsewhere] {
            let mut command = fixture.command(&words(line));
            command.env("NAMESRV_ADDR", f.name_servers());
            let shown = promote::succeeds(|| command.output().unwrap());
            assert_has(&shown, "demo-broker-0-1");
            assert!(!shown.contains('#'), "{line}: {shown}");
        }
    }
    assert_has(&f.ok(&words("quota list")), "=10485760");

    let follows = "demo-broker-0-0 follows demo-broker-0-1 in term";
    eventually_blocking(follows, || f.ok(&["logs"]).contains(follows));
    let logs = f.ok(&words("logs --tail 10000"));
    let faults = ["WARN", "ERROR", "Some(", "None", " { "];
    let wrong = logs
        .lines()
        .filter(|l| faults.iter().any(|f| l.contains(f)));
    assert_eq!(Vec::from_iter(wrong), [""; 0]);
}

#[test]
fn errors_name_the_unavailable_broker() {
    let f = LocalClusterFixture::new();
    f.up(&f.file("{mode: single-master}"), &[]);
    let broker = f.pod("demo-broker-0-0");
    kill_process(pid(&broker), Signal::STOP).unwrap();
    let health = text(&f.run(&["health"]).stdout);
    assert_has(&health, "The broker demo-broker-0-0 of broker-0");

    let timeout = f.fails(1, &words("broker status -b demo-broker-0-0"));
    assert_has(&timeout, "demo-broker-0-0 did not answer");
    let admin = ::admin::AdminClient::new(
        remoting::RemotingClient::new(remoting::ClientConfig::default()),
        f.name_servers(),
    );
    let gone = admin.unregister_broker("demo", "broker-0", broker["address"].as_str().unwrap(), 0);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.unwrap().block_on(gone).unwrap();

    for line in [
        "send -t t -m x",
        "consume -t t --from-first",
        "topic describe t",
        "topic create t",
        "consumer describe g",
        "dead-letter list g",
        "message query -t t -k k",
    ] {
        assert_has(&f.fails(1, &words(line)), "no broker is registered");
    }

    let mut consume = f.command(&words("consume -t t"));
    let mut waiting = Foreground(consume.stderr(Stdio::piped()).spawn().unwrap());
    let mut notes = BufReader::new(waiting.0.stderr.take().unwrap()).lines();
    let note = notes.next().unwrap().unwrap();
    assert_has(&note, "waiting: no broker is registered");

    eventually_blocking("the failed probes", || {
        f.pod("demo-broker-0-0")["phase"] == "NotReady"
    });
    kill_process(pid(&broker), Signal::CONT).unwrap();
}

#[test]
fn every_program_has_its_own_help() {
    let f = LocalClusterFixture::new();
    for (program, part) in [
        ("mqnamesrv", "which brokers serve"),
        ("mqcontroller", "elects the masters"),
        ("mqbroker", "--printConfigItem"),
        ("mqshutdown", "Usage: mqshutdown"),
        ("quota set", "--bytes-out"),
    ] {
        let help = f.ok(&words(&format!("{program} --help")));
        assert_has(&help, part);
        assert!(help.lines().all(|line| line.len() <= 120), "{help}");
    }
}

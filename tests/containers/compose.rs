//! Tests of the Compose example, and of a Compose file that was written for Apache's image.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::eventually_blocking;

use crate::docker::{
    assert_contains, attempt, docker, image, own_layer, repository, rocketctl, run, unique_name,
};

/// A Compose project, which is removed with its volumes when it is dropped.
struct Project {
    name: String,
    file: PathBuf,
    /// The base directory of the relative paths in the Compose file.
    directory: &'static Path,
    advertised_ip: &'static str,
}

impl Project {
    fn compose(&self, line: &str) -> Command {
        let mut command = Command::new("docker-compose");
        command.args(["--project-name", &self.name, "--progress", "quiet"]);
        command.arg("--file").arg(&self.file);
        command.arg("--project-directory").arg(self.directory);
        command.env("IMAGES", repository()).env("TAG", "dev");
        command.env("ADVERTISED_IP", self.advertised_ip);
        command.args(line.split_whitespace());
        command
    }

    fn containers(&self) -> Vec<String> {
        let ids = run(&mut self.compose("ps --all --quiet"));
        ids.lines().map(str::to_owned).collect()
    }

    /// Stops all services, which must shut down cleanly, and removes their containers.
    fn down(&self) {
        run(&mut self.compose("stop --timeout 120"));
        for container in self.containers() {
            let line = format!("inspect --format {{{{.State.ExitCode}}}} {container}");
            assert_eq!(run(&mut docker(&line)), "0");
        }
        run(&mut self.compose("down"));
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let (Ok(log) | Err(log)) = attempt(&mut self.compose("logs --tail 40"));
            eprintln!("{log}");
        }
        let _ = attempt(&mut self.compose("down --volumes --timeout 0"));
    }
}

/// Returns a command that runs `rocketctl` in a new container on the container network `network`.
fn client(network: &str, name_servers: &str, line: &str) -> Command {
    let name = unique_name();
    let image = image("rocketctl");
    docker(&format!(
        "run --rm --name {name} --network {network} {image} {line} -n {name_servers}"
    ))
}

#[test]
fn the_example_runs_as_its_comment_says() {
    const NAME_SERVERS: &str = "namesrv-0:9876;namesrv-1:9876";
    /// The host's address in the example's network.
    const HOST: &str = "172.29.76.1";
    assert!(
        attempt(&mut docker("network inspect rocketmq")).is_err(),
        "the example needs the network rocketmq, which is in use"
    );
    let directory = Path::new("../examples/compose/2m-2s-sync");
    let mut project = Project {
        name: unique_name(),
        file: directory.join("docker-compose.yml"),
        directory,
        advertised_ip: "",
    };
    let text = fs::read_to_string(&project.file).unwrap();
    let commands: Vec<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix("#   docker compose ")?.split('#').next())
        .collect();
    let [up, list, send, consume, down] = commands[..] else {
        panic!("{commands:?}");
    };

    run(&mut project.compose(up));
    let brokers = run(&mut project.compose(list));
    for port in [":10911", ":10921", ":10931", ":10941"] {
        assert_contains(&brokers, port);
    }
    run(&mut project.compose(send));
    let consumed = run(&mut project.compose(consume));
    assert_eq!(consumed.matches("world").count(), 3, "{consumed}");
    let topics = run(&mut client("rocketmq", NAME_SERVERS, "topic list"));
    assert_contains(&topics, "hello");
    assert_contains(&crate::standalone::get("127.0.0.1:8080", "/"), "broker-a");
    run(&mut project.compose(down));

    project.advertised_ip = HOST;
    run(&mut project.compose(up));
    let on_host = |line| {
        run(&mut rocketctl(&format!(
            "{line} -n {HOST}:9876;{HOST}:9886"
        )))
    };
    assert_contains(&on_host("cluster list"), &format!("{HOST}:10931"));
    on_host("send --topic hello --body again");
    let consumed = on_host("consume --topic hello --from-first");
    assert_eq!(consumed.matches("world").count(), 3, "{consumed}");
    assert_contains(&consumed, "again");
    project.down();
}

/// Replaces each `image:` in a Compose file with one of our images. The start script that a service
/// runs determines which image it gets.
fn with_our_images(file: &str) -> String {
    let mut parts = file.split("apache/rocketmq:5.3.1");
    let head = parts.next().unwrap().to_owned();
    parts.fold(head, |file, service| {
        let is_broker = service.contains("mqbroker");
        file + &image(if is_broker { "mqbroker" } else { "mqnamesrv" }) + service
    })
}

#[test]
fn a_file_for_apaches_image_keeps_its_messages_with_only_the_images_changed() {
    const COUNT: usize = 32;
    let directory = Path::new("containers/apache");
    let original = fs::read_to_string(directory.join("docker-compose.yml")).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, with_our_images(&original)).unwrap();
    let project = Project {
        name: unique_name(),
        file: file.path().to_owned(),
        directory,
        advertised_ip: "",
    };
    let network = format!("{}_default", project.name);
    let rocketctl = |line: &str| client(&network, "namesrv1:9876", line);
    let up = || {
        run(&mut project.compose("up --detach --wait"));
        // A broker counts as healthy once it has registered with one name server, so also wait
        // until both name servers list all brokers.
        eventually_blocking("two masters and two slaves", || {
            let brokers = attempt(&mut rocketctl("cluster list"))?;
            let is_complete = brokers.matches(":10911").count() == 4;
            is_complete.then_some(()).ok_or(brokers)
        });
    };

    up();
    run(&mut rocketctl("topic create orders"));
    let sent = run(&mut rocketctl(&format!(
        "send --topic orders --body kept --count {COUNT}"
    )));
    assert_contains(&sent, "broker-a");
    assert_contains(&sent, "broker-b");
    // Check that no store is in a container's own writable layer. Such a store would be lost with
    // its container. Checking the messages would not reveal that loss, because a broker that has
    // lost its store gets the messages back from its peer.
    for container in project.containers() {
        let changes = own_layer(&container);
        assert!(!changes.contains("commitlog"), "{changes}");
    }
    let log = run(&mut project.compose("logs"));
    assert!(!log.contains("own layer"), "{log}");
    project.down();

    up();
    let consumed = run(&mut rocketctl("consume --topic orders --from-first"));
    assert_eq!(consumed.matches("kept").count(), COUNT, "{consumed}");
}

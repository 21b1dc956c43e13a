//! The images `mqnamesrv` and `mqbroker`.

use harness::eventually_blocking;

use crate::docker::{
    Container, assert_contains, attempt, docker, image, own_layer, run, unique_name,
};

const STARTED: &str = "boot success";

/// Runs `rocketctl` in the network of a container.
fn rocketctl_beside(container: &Container, arguments: &str) -> Container {
    let network = format!("--network container:{}", container.name);
    Container::start(&network, "rocketctl", arguments)
}

#[test]
fn the_servers_start_without_arguments_and_keep_their_data_in_the_home_directory() {
    let name_server = Container::start("", "mqnamesrv", "");
    name_server.await_healthy();
    let alone = Container::start("", "mqbroker", "");
    let log = alone.await_log(STARTED);
    assert_contains(&log, "the store is in /home/rocketmq/store");
    assert_contains(&log, "/home/rocketmq/store is in the container's own layer");
    let check = attempt(&mut alone.exec("mqbroker --health-check"));
    assert_contains(&check.unwrap_err(), "namesrvAddr is empty");

    // `--link` adds the name server to the broker's /etc/hosts. This tests a different way of
    // resolving names than the compose files do, which use the container engine's DNS server.
    let link = format!("--link {}:names", name_server.name);
    let broker = Container::start(&link, "mqbroker", "-n names:9876");
    broker.await_healthy();
    let create = rocketctl_beside(&name_server, "topic create t --order -n localhost:9876");
    assert_eq!(create.await_exit(), 0);
    assert_contains(
        &own_layer(&name_server.name),
        "/home/rocketmq/namesrv/kvConfig.json",
    );
    for server in [alone, broker, name_server] {
        assert_eq!(server.stop(), 0);
    }
}

#[test]
fn a_volume_works_where_the_settings_name_it_and_is_reported_where_they_do_not() {
    for (volume, variable) in [
        ("/data", "ROCKETMQ_STORE_PATH_ROOT_DIR=/data/store"),
        ("/data/store", "ROCKETMQ_STORE_PATH_ROOT_DIR=/data/store"),
        ("/data", "JAVA_OPT_EXT=-Duser.home=/data"),
        ("/home/rocketmq", "TZ=UTC"),
    ] {
        let options = format!("--read-only -v {}:{volume} -e {variable}", unique_name());
        let log = Container::start(&options, "mqbroker", "").await_log(STARTED);
        assert!(!log.contains("own layer"), "{log}");
    }
    for volume in ["/data", "/data/store", "/root/store"] {
        let log = Container::start(&format!("-v {volume}"), "mqbroker", "").await_log(STARTED);
        assert_contains(&log, &format!("The volume at {volume} is not used"));
    }
    let options = "-v /home/rocketmq/store -e ROCKETMQ_STORE_PATH_COMMIT_LOG=/data/log";
    let log = Container::start(options, "mqbroker", "").await_log(STARTED);
    assert_contains(&log, "/data/log is in the container's own layer");
}

#[test]
fn a_store_that_cannot_be_written_is_named_with_the_user_and_the_remedy() {
    let directory = tempfile::tempdir().unwrap();
    let bind = |target| format!("-v {}:{target}", directory.path().display());
    let chown = "chown -R";
    for (options, program, arguments, error, remedy) in [
        (
            bind("/home/rocketmq/store"),
            "mqbroker",
            "",
            "user 3000 cannot write to /home/rocketmq/store",
            chown,
        ),
        (
            "--read-only".to_owned(),
            "mqbroker",
            "",
            "user 3000 cannot write to /home/rocketmq/store",
            "Mount a writable volume",
        ),
        (
            bind("/data"),
            "rocketctl",
            "standalone",
            "user 65532 cannot write to /data/store",
            chown,
        ),
        (
            "--user 1000 -w /etc".to_owned(),
            "rocketctl",
            "standalone --dir own",
            "user 1000 cannot write to /etc/own/store",
            chown,
        ),
    ] {
        let container = Container::start(&options, program, arguments);
        assert_eq!(container.await_exit(), 1);
        assert_contains(&container.log(), error);
        assert_contains(&container.log(), remedy);
    }

    let log = Container::start("--read-only", "mqnamesrv", "").await_log(STARTED);
    assert_contains(&log, "user 3000 cannot write to /home/rocketmq/namesrv");
}

#[test]
fn health_checks_need_no_port_and_tell_the_containers_of_one_network_apart() {
    let common = "--read-only -v /home/rocketmq -e ROCKETMQ_HTTP_PORT=0 \
        -e JAVA_OPT=-Dtls.server.mode=enforcing -e JAVA_OPT_EXT=-Dtls.enable=true";
    let options = format!("{common} -e ROCKETMQ_LISTEN_PORT=7000");
    let name_server = Container::start(&options, "mqnamesrv", "");
    let options = format!(
        "{common} -e ROCKETMQ_LISTEN_PORT=7010 --init --network container:{}",
        name_server.name
    );
    let broker = Container::start(&options, "mqbroker", "-n localhost:7000");
    name_server.await_healthy();
    broker.await_healthy();

    name_server.signal("STOP");
    let check = attempt(&mut name_server.exec("mqnamesrv --health-check"));
    assert_contains(&check.unwrap_err(), "the server does not answer");
    name_server.signal("CONT");
    assert_eq!(broker.stop(), 0);
    eventually_blocking("the name server's check", || {
        attempt(&mut name_server.exec("mqnamesrv --health-check"))
    });
}

#[test]
fn a_command_that_cannot_run_says_what_to_change() {
    for (program, command, remedy) in [
        ("mqbroker", &["sh", "mqproxy"][..], "--enable-proxy"),
        ("mqnamesrv", &["sh", "mqproxy"], "--enable-proxy"),
        ("mqbroker", &["sh", "mqnamesrv"], "use the image mqnamesrv"),
        ("mqnamesrv", &["./mqbroker"], "use the image mqbroker"),
        ("mqbroker", &["sh", "mqadmin"], "use the image rocketctl"),
        (
            "mqbroker",
            &["bash", "-c", "echo a=b >> b.conf && sh mqbroker"],
            "cannot run `echo a=b >> b.conf`",
        ),
    ] {
        let name = unique_name();
        let mut create = docker(&format!("run --detach --name {name} {}", image(program)));
        run(create.args(command));
        let container = Container { name };
        assert_eq!(container.await_exit(), 1);
        assert_contains(&container.log(), remedy);
    }

    // Run a command in the same way in which the container engine runs a `healthcheck` of the kind
    // CMD-SHELL.
    let name_server = Container::start("", "mqnamesrv", "");
    let check = attempt(name_server.exec("/bin/sh -c").arg("nc -z localhost 9876"));
    assert_contains(&check.unwrap_err(), "`healthcheck`, remove it");
}

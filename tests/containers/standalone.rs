//! The image `rocketctl`, and its command `standalone`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use harness::{RecordingClient, TIMEOUT, eventually, free_ports, send_request};
use protocol::response_code;

use crate::docker::{Container, assert_contains, own_layer, rocketctl, run, unique_name};

const READY: &str = "RocketCluster is ready";

/// Sends an HTTP GET request, and returns the response with its headers.
pub(crate) fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn send_and_consume_on_host(name_server: &str) {
    let on_host = |line| run(&mut rocketctl(&format!("{line} -n {name_server}")));
    on_host("send --topic orders --body hello");
    assert_contains(&on_host("consume --topic orders --from-first"), "hello");
}

#[test]
fn with_random_ports_it_serves_the_host_and_commands_in_the_container() {
    let container = Container::start("-P", "rocketctl", "standalone --topic orders");
    container.await_healthy();
    assert_contains(&container.log(), "own layer");
    let broker = container.published(10911);
    assert_contains(&get(&broker, "/readyz"), "200 OK");
    let name_server = container.published(9876);
    let brokers = run(&mut rocketctl(&format!("cluster list -n {name_server}")));
    assert_contains(&brokers, &broker);
    send_and_consume_on_host(&name_server);
    assert_contains(&get(&container.published(8090), "/"), "200 OK");
    for line in ["rocketctl topic list", "sh mqadmin topicList"] {
        assert_contains(&run(&mut container.exec(line)), "orders");
    }
    assert_eq!(container.stop(), 0);
}

#[test]
fn with_fixed_ports_and_a_volume_it_keeps_messages_for_the_next_container() {
    let ports = free_ports(2);
    let volume = unique_name();
    let options = format!(
        "-p {}:9876 -p {}:10911 -v {volume}:/data",
        ports[0], ports[1]
    );
    let arguments = format!("standalone --advertise 127.0.0.1:{} -t orders", ports[1]);
    let first = Container::start(&options, "rocketctl", &arguments);
    first.await_log(READY);
    send_and_consume_on_host(&first.published(9876));
    assert_eq!(first.stop(), 0);

    let second = Container::start(&format!("-v {volume}:/data"), "rocketctl", "standalone");
    second.await_log(READY);
    let consumed = run(&mut second.exec("rocketctl consume --topic orders --from-first"));
    assert_contains(&consumed, "hello");
}

#[test]
fn it_runs_with_the_usual_options_of_docker() {
    for options in [
        "--read-only --tmpfs /data:uid=65532",
        "--user 1000 --tmpfs /data:uid=1000",
        "--user root -v /data",
        "-w /tmp -v /data/store",
    ] {
        let container = Container::start(options, "rocketctl", "standalone");
        container.await_log(READY);
        let changes = own_layer(&container.name);
        assert!(!changes.contains("commitlog"), "{options}: {changes}");
    }
}

#[test]
fn commands_that_wait_are_healthy_and_end_at_sigterm() {
    let server = Container::start("", "rocketctl", "standalone --topic orders");
    server.await_log(READY);
    run(&mut server.exec("rocketctl send --topic orders --body hello"));
    let options = format!(
        "--network container:{} -e NAMESRV_ADDR=localhost:9876",
        server.name
    );
    let start = |arguments| Container::start(&options, "rocketctl", arguments);
    let consumer = start("consume --topic orders --from-first --follow");
    let producer = start("send --topic orders --body more --count 1000000000");
    producer.await_log("SEND_OK");
    assert_eq!(producer.stop(), 143);
    consumer.await_log("hello");
    consumer.await_healthy();
    assert_eq!(consumer.stop(), 0);
}

#[tokio::test]
async fn it_stores_three_times_its_memory_limit() {
    let options = "-P -v /data --memory 128m --memory-swap 128m";
    let container = Container::start(options, "rocketctl", "standalone --topic orders");
    container.await_log(READY);
    let client = RecordingClient::new(container.published(10911).parse().unwrap());
    let body = vec![b'x'; 1_000_000];
    for _ in 0..400 {
        // Flow control rejects sends while flushing lags, so retry.
        let response = eventually("room for a message", async || {
            let response = client.send(send_request("orders", 0, 1, "", &body)).await;
            Some(response).filter(|response| response.code != response_code::SYSTEM_BUSY)
        });
        let response = response.await;
        assert!(response.is_success(), "{response:?}");
    }
    assert_eq!(container.stop(), 0);
}

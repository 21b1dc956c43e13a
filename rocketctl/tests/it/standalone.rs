//! Tests the servers that developers start for their application tests, either with
//! `rocketctl standalone` or with commands that were written for upstream's image. TCP forwarders
//! stand in for a container's published ports.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::process::Child;
use std::sync::mpsc::{Receiver, channel};

use harness::free_port;
use harness::proxy::FaultProxy;
use tokio::runtime::Runtime;

use super::*;

struct ServerProcess {
    child: Child,
    lines: Receiver<String>,
}

impl ServerProcess {
    /// Starts a server. If the server includes a broker, that broker listens on loopback, on `port`
    /// and `grpc_port`.
    fn start(mut command: Command, port: u16, grpc_port: u16) -> Self {
        // `standalone` binds to loopback by default, so only the other commands need the variable.
        if command.get_args().all(|word| word != "standalone") {
            command.env("ROCKETMQ_BIND_ADDRESS", "127.0.0.1");
        }
        let mut child = command
            .env("ROCKETMQ_LISTEN_PORT", port.to_string())
            .env("ROCKETMQ_GRPC_SERVER_PORT", grpc_port.to_string())
            .env("ROCKETMQ_HTTP_PORT", "0")
            .env("ROCKETMQ_MAPPED_FILE_SIZE_COMMIT_LOG", "1048576")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            output
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        Self { child, lines }
    }

    fn await_line(&self, part: &str) {
        while !self.lines.recv_timeout(TIMEOUT).unwrap().contains(part) {}
    }

    /// Sends SIGTERM, and returns the exit code.
    fn stop(mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        eventually_blocking("the end", || self.child.try_wait().unwrap()).code()
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn publish(runtime: &Runtime, port: u16) -> FaultProxy {
    let host = Ipv4Addr::LOCALHOST;
    let started = FaultProxy::start(host.into(), (host, port).into());
    runtime.block_on(started).unwrap()
}

/// Sends an HTTP GET request. Returns the whole response, or an empty string if there is none.
fn get(port: u16, path: &str) -> String {
    let mut response = String::new();
    let _ = TcpStream::connect(("127.0.0.1", port)).and_then(|mut stream| {
        stream.set_read_timeout(Some(TIMEOUT))?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: localhost:{port}\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut response)
    });
    response
}

/// Runs a command line with this name server, and returns its output.
fn run(f: &LocalClusterFixture, name_server: &str, line: &str) -> String {
    f.ok(&Vec::from_iter(line.split(' ').chain(["-n", name_server])))
}

fn standalone(f: &LocalClusterFixture, ports: [u16; 4], options: &str) -> ServerProcess {
    let [name_server, broker, grpc, console] = ports;
    let line =
        format!("standalone --namesrv-port {name_server} --console-port {console} {options}");
    let mut command = f.command(&Vec::from_iter(line.split(' ')));
    command.current_dir(&f.directory);
    ServerProcess::start(command, broker, grpc)
}

/// Reads a settings file that `standalone` has written.
fn saved(f: &LocalClusterFixture, file: &str) -> Value {
    let path = f.directory.path().join("data/store/config").join(file);
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

#[test]
fn standalone_serves_through_mapped_ports_and_keeps_its_messages() {
    let f = LocalClusterFixture::new();
    let runtime = Runtime::new().unwrap();
    let ports = [(); 4].map(|()| free_port());
    let options = "-t orders,payments:FIFO,chats:LITE -q 2 -g billing:FIFO -g agents:LITE=chats";
    let server = standalone(&f, ports, options);
    let [name_server, broker, _, console] = ports.map(|port| publish(&runtime, port));
    let names = name_server.address().to_string();
    let published = broker.address().port();
    eventually_blocking("readiness", || get(published, "/readyz").contains("200 OK"));

    let route = run(&f, &names, "topic route payments -o json");
    assert!(
        route.contains(&format!("\"localhost:{published}\"")),
        "{route}"
    );
    let route: Value = serde_json::from_str(&route).unwrap();
    assert_eq!(route["queueDatas"][0]["writeQueueNums"], 2);
    let before = broker.connections();
    run(&f, &names, "send -t orders -m first");
    assert!(broker.connections() > before);
    // With `useEndpointPortFromRequest`, the routes that a gRPC client gets contain the address to
    // which that client has connected.
    let config = run(&f, &names, "broker config -k useEndpointPortFromRequest");
    assert!(config.contains("true"), "{config}");

    // The console must not use the published port, which is unreachable from inside a container.
    drop(broker);
    eventually_blocking("the console to read from the broker", || {
        get(console.address().port(), "/topics/payments").contains("FIFO")
    });
    assert_eq!(server.stop(), Some(0));
    assert!(!f.directory.path().join("data/store/abort").exists());
    let groups = &saved(&f, "subscriptionGroup.json")["subscriptionGroupTable"];
    assert_eq!(groups["agents"]["attributes"]["lite.bind.topic"], "chats");
    assert_eq!(groups["billing"]["consumeMessageOrderly"], true);

    let server = standalone(&f, ports, options);
    server.await_line("RocketCluster is ready");
    assert!(run(&f, &names, "consume -t orders --from-first --count 1").contains("first"));
    assert_eq!(server.stop(), Some(0));
}

#[test]
fn restarted_standalone_keeps_unspecified_settings() {
    let f = LocalClusterFixture::new();
    let ports = [(); 4].map(|()| free_port());
    let names = format!("127.0.0.1:{}", ports[0]);
    let broker = ports[1];
    let server = standalone(&f, ports, "-t orders:FIFO,other -q 16");
    server.await_line("RocketCluster is ready");
    run(&f, &names, "topic create orders --perm r");
    let group = format!("mqadmin updateSubGroup -b 127.0.0.1:{broker} -g billing -r 3");
    run(&f, &names, &group);
    assert_eq!(server.stop(), Some(0));
    for options in ["-t orders -g billing:FIFO", "-t other -q 2 -g billing"] {
        let server = standalone(&f, ports, options);
        server.await_line("RocketCluster is ready");
        assert_eq!(server.stop(), Some(0));
    }

    let topics = &saved(&f, "topics.json")["topicConfigTable"];
    let shape =
        |name: &str| ["readQueueNums", "writeQueueNums", "perm"].map(|k| topics[name][k].clone());
    assert_eq!([shape("orders"), shape("other")], [[16, 16, 4], [16, 2, 6]]);
    assert_eq!(topics["orders"]["attributes"]["message.type"], "FIFO");
    assert_eq!(topics["other"]["attributes"]["message.type"], "NORMAL");

    let group = &saved(&f, "subscriptionGroup.json")["subscriptionGroupTable"]["billing"];
    assert_eq!(group["retryMaxTimes"], 3);
    assert_eq!(group["consumeMessageOrderly"], true);
}

#[test]
fn standalone_exits_if_it_cannot_create_a_topic() {
    let f = LocalClusterFixture::new();
    let mut server = standalone(&f, [(); 4].map(|()| free_port()), "-t orders:UNKNOWN");
    let status = eventually_blocking("the end", || server.child.try_wait().unwrap());
    assert_eq!(status.code(), Some(1));
    assert_eq!(server.lines.iter().next(), None);
}

/// Runs the commands of upstream's quick start for 5.x, and then the commands that a typical
/// Testcontainers class runs. `mqshutdown` is left out, because it would stop the brokers of other
/// tests.
#[test]
fn the_commands_for_upstreams_image_run() {
    let f = LocalClusterFixture::new();
    let runtime = Runtime::new().unwrap();
    let [port, broker_port, grpc_port] = [(); 3].map(|()| free_port());
    let start = |program: &str, args: &[&str], port: u16| {
        let link = f.directory.path().join(program);
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_rocketctl"), &link).unwrap();
        let mut command = Command::new(link);
        command.args(args).env("HOME", f.directory.path());
        command.env("JAVA_OPT_EXT", "-Xms512m -Xmx512m");
        ServerProcess::start(command, port, grpc_port)
    };
    let inside = format!("localhost:{port}");
    let name_server = start("mqnamesrv", &[], port);
    name_server.await_line("The Name Server boot success");
    let broker = start("mqbroker", &["-n", &inside, "--enable-proxy"], broker_port);
    broker.await_line("boot success");
    broker.await_line("rocketmq-proxy startup successfully");
    TcpStream::connect(("127.0.0.1", grpc_port)).unwrap();
    run(
        &f,
        &inside,
        "mqadmin updatetopic -t TestTopic -c DefaultCluster",
    );

    let [names, published] = [port, broker_port].map(|port| publish(&runtime, port));
    let names = names.address().to_string();
    let number = published.address().port();
    for (key, value) in [
        ("brokerIP1", "localhost"),
        ("listenPort", &number.to_string()),
        ("brokerPermission", "6"),
    ] {
        let line =
            format!("mqadmin updateBrokerConfig -b localhost:{broker_port} -k {key} -v {value}");
        run(&f, &inside, &line);
    }
    eventually_blocking("the published address", || {
        run(&f, &names, "mqadmin clusterList").contains(&format!("localhost:{number}"))
    });
    let before = published.connections();
    run(&f, &names, "send -t TestTopic -m hello");
    assert!(published.connections() > before);
    assert!(run(&f, &names, "consume -t TestTopic --from-first --count 1").contains("hello"));
    assert_eq!([broker.stop(), name_server.stop()], [Some(0); 2]);
}

#[test]
fn standalone_listens_only_on_loopback_outside_the_image() {
    let f = LocalClusterFixture::new();
    let ports = [(); 4].map(|()| free_port());
    let server = standalone(&f, ports, "-t orders");
    server.await_line("RocketCluster is ready");
    // On Linux all of 127.0.0.0/8 is loopback, so a port that is bound to every address would
    // respond here.
    for port in ports.into_iter().filter(|_| cfg!(target_os = "linux")) {
        assert!(TcpStream::connect(("127.0.0.2", port)).is_err(), "{port}");
    }
    let mut console = TcpStream::connect(("127.0.0.1", ports[3])).unwrap();
    let mut page = String::new();
    console
        .write_all(b"GET / HTTP/1.0\r\nHost: example.org\r\n\r\n")
        .unwrap();
    console.read_to_string(&mut page).unwrap();
    assert!(page.contains("421 Misdirected"), "{page}");
    assert_eq!(server.stop(), Some(0));
}

#[test]
fn standalone_separates_namespaces_in_its_name_server_too() {
    let f = LocalClusterFixture::new();
    let runtime = Runtime::new().unwrap();
    let ports = [(); 4].map(|()| free_port());
    let file = f.directory.path().join("broker.conf");
    std::fs::write(file, "enableNamespaceV2=true\n").unwrap();
    let server = standalone(&f, ports, "-c broker.conf -t prod%orders");
    eventually_blocking("readiness", || get(ports[1], "/readyz").contains("200 OK"));
    let has_route = |namespace| {
        runtime.block_on(async {
            let client = harness::RecordingClient::new((Ipv4Addr::LOCALHOST, ports[0]).into());
            let code = protocol::request_code::GET_ROUTEINFO_BY_TOPIC;
            let fields = [("topic", "orders"), ("ns", namespace)];
            client.call(code, &fields).await.is_success()
        })
    };
    assert_eq!(["prod", "test"].map(has_route), [true, false]);
    assert_eq!(server.stop(), Some(0));
}

//! Servers for the tests: brokers in processes of their own, and a name server in this process.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use namesrv::{NameServer, NamesrvConfig};
use remoting::resolver::HOSTS_FILE_ENV;

/// Lines of a broker's log that a failed test prints.
const LOG_LINES: usize = 60;

/// The process of a broker. It is killed when the test ends. If the test fails, the end of the
/// broker's log is printed.
pub(crate) struct BrokerProcess(pub(crate) Child, Arc<Mutex<VecDeque<String>>>);

impl BrokerProcess {
    /// Starts `mqbroker` and waits for its line after the start. `hosts` is a hosts file for the
    /// names of other brokers.
    pub(crate) fn start(conf: &Path, hosts: Option<&Path>) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_mqbroker"));
        if let Some(hosts) = hosts {
            command.env(HOSTS_FILE_ENV, hosts);
        }
        let mut child = command
            .arg("-c")
            .arg(conf)
            .env_remove("NAMESRV_ADDR")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let said = BufReader::new(child.stderr.take().unwrap()).lines();
        let log = Arc::new(Mutex::new(VecDeque::new()));
        let kept = Arc::clone(&log);
        let said = std::thread::spawn(move || {
            for line in said.map_while(Result::ok) {
                let mut kept = kept.lock().unwrap();
                kept.push_back(line);
                if kept.len() > LOG_LINES {
                    kept.pop_front();
                }
            }
        });
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let process = Self(child, log);
        let up = lines
            .by_ref()
            .map(Result::unwrap)
            .any(|l| l.contains("boot success"));
        if !up {
            let log = Arc::clone(&process.1);
            drop(process);
            said.join().unwrap();
            let last = log.lock().unwrap().pop_back().unwrap_or_default();
            panic!("the broker of {} ended: {last}", conf.display());
        }
        // Reads the rest of the output, so that the pipe does not fill up.
        std::thread::spawn(move || lines.for_each(drop));
        process
    }

    /// Kills it with SIGKILL.
    pub(crate) fn kill(self) {
        drop(self);
    }
}

impl Drop for BrokerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        if std::thread::panicking() {
            println!("the end of the log of broker process {}:", self.0.id());
            for line in self.1.lock().unwrap().iter() {
                println!("  {line}");
            }
        }
    }
}

/// Below the ports that the system gives to outgoing connections, so that a restarted broker finds
/// its ports free.
const PORTS: std::ops::Range<u32> = 20_000..32_000;
/// A broker needs its main port, the VIP channel port two below it, and the port above it.
const PORTS_A_BROKER: u32 = 5;

/// Free ports whose neighbours are free, too. Each port is returned only once in this process.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let free = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
    // Other test processes begin at other ports.
    let first = std::process::id().wrapping_mul(7_919);
    let next = || {
        let turn = NEXT
            .fetch_add(1, Ordering::Relaxed)
            .wrapping_mul(PORTS_A_BROKER);
        let within = PORTS.end - PORTS.start - PORTS_A_BROKER;
        (PORTS.start + first.wrapping_add(turn) % within) as u16 + 2
    };
    std::iter::repeat_with(next)
        .filter(|port| (port - 2..=port + 1).all(free))
        .take(count)
        .collect()
}

/// Starts a name server on a free port.
pub(crate) async fn name_server(dir: &Path) -> NameServer {
    NameServer::start(NamesrvConfig {
        listen_port: 0,
        bind_address: "127.0.0.1".to_owned(),
        http_port: 0,
        kv_config_path: dir.join("kvConfig.json"),
        ..NamesrvConfig::default()
    })
    .await
    .unwrap()
}

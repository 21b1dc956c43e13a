//! A member of a group that elects its master.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use broker::{Broker, BrokerConfig, BrokerSettings};
use harness::simulation::SimulatedServer;
use harness::{eventually_blocking, is_simulated};
use rustix::process::{Pid, Signal, kill_process};
use store::{Disk, SystemClock};

use crate::common::process::BrokerProcess;

enum MemberProcess {
    Real(BrokerProcess),
    Simulated(SimulatedServer),
}

pub(crate) struct TestMember {
    pub(crate) name: String,
    pub(crate) conf: PathBuf,
    pub(crate) store: PathBuf,
    pub(crate) address: String,
    /// For a simulated member: pairs of another member's address and the address of the proxy
    /// through which this member connects to it.
    pub(crate) proxies: Vec<(SocketAddr, SocketAddr)>,
    process: Option<MemberProcess>,
    /// The member's broker, if the broker runs inside the test's process. The test can make the
    /// disk of such a broker fail.
    pub(crate) here: Option<Arc<Broker>>,
    is_frozen: AtomicBool,
}

impl TestMember {
    /// A member that does not run yet, with its files in `dir`.
    pub(crate) fn new(dir: &Path, name: String, port: u16) -> Self {
        Self {
            conf: dir.join(format!("{name}.conf")),
            store: dir.join(&name),
            name,
            address: format!("127.0.0.1:{port}"),
            proxies: Vec::new(),
            process: None,
            here: None,
            is_frozen: AtomicBool::new(false),
        }
    }

    /// Starts the member's process. In a simulated test, the process is simulated too.
    pub(crate) fn start(&mut self) {
        *self.is_frozen.get_mut() = false;
        self.kill();
        self.process = Some(if is_simulated() {
            let settings = self.prepare_start();
            MemberProcess::Simulated(SimulatedServer::start(&self.proxies, async move {
                let broker = Broker::start(settings).await.unwrap();
                move || async move { broker.shutdown().await }
            }))
        } else {
            MemberProcess::Real(BrokerProcess::start(&self.conf))
        });
    }

    pub(crate) async fn start_here(&mut self, disk: Arc<dyn Disk>) {
        let broker = Broker::start_on_disk(self.prepare_start(), Arc::new(SystemClock), disk);
        self.here = Some(broker.await.unwrap());
    }

    pub(crate) fn prepare_start(&self) -> BrokerSettings {
        // Remove the lock file, because a simulated process that was killed still holds its lock on
        // that file.
        let _ = fs::remove_file(self.store.join("lock"));
        let mut config = BrokerConfig::default();
        let text = fs::read(&self.conf).unwrap();
        config.apply_file(&self.conf, &text).unwrap();
        BrokerSettings::new(config).unwrap()
    }

    pub(crate) fn runs(&self) -> bool {
        self.process.is_some() || self.here.is_some()
    }

    /// Whether the member's process was stopped with SIGSTOP, and so answers no request.
    pub(crate) fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Relaxed)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if [Signal::STOP, Signal::CONT].contains(&signal) {
            self.is_frozen
                .store(signal == Signal::STOP, Ordering::Relaxed);
        }
        match self.process.as_ref().unwrap() {
            MemberProcess::Real(real) => kill_process(Pid::from_child(&real.0), signal).unwrap(),
            MemberProcess::Simulated(server) => server.signal(signal),
        }
    }

    /// Whether the process has ended by itself.
    pub(crate) fn has_ended(&mut self) -> bool {
        self.process.as_mut().is_none_or(|process| match process {
            MemberProcess::Real(real) => real.0.try_wait().unwrap().is_some(),
            MemberProcess::Simulated(server) => server.has_ended(),
        })
    }

    /// Waits until the process ends by itself.
    pub(crate) fn wait(&mut self) {
        eventually_blocking("the member ends", || self.has_ended());
        self.process = None;
    }

    pub(crate) fn kill(&mut self) {
        if let Some(MemberProcess::Real(real)) = self.process.take() {
            real.kill();
        }
    }
}

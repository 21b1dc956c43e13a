//! A member of a group that elects its master.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use broker::{Broker, BrokerConfig, BrokerSettings};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use store::{Disk, SystemClock};

use crate::common::process::BrokerProcess;

pub(crate) struct TestMember {
    pub(crate) name: String,
    pub(crate) conf: PathBuf,
    pub(crate) store: PathBuf,
    pub(crate) address: String,
    /// The hosts file with the addresses of the other members.
    pub(crate) hosts: Option<PathBuf>,
    pub(crate) process: Option<BrokerProcess>,
    /// Set if the member runs in this process, where the test can make its disk fail.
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
            hosts: None,
            process: None,
            here: None,
            is_frozen: AtomicBool::new(false),
        }
    }

    pub(crate) fn start(&mut self) {
        *self.is_frozen.get_mut() = false;
        self.process = Some(BrokerProcess::start(&self.conf, self.hosts.as_deref()));
    }

    pub(crate) async fn start_here(&mut self, disk: Arc<dyn Disk>) {
        let mut config = BrokerConfig::default();
        let text = fs::read(&self.conf).unwrap();
        config.apply_file(&self.conf, &text).unwrap();
        let settings = BrokerSettings::new(config).unwrap();
        let broker = Broker::start_on_disk(settings, Arc::new(SystemClock), disk).await;
        self.here = Some(broker.unwrap());
    }

    pub(crate) fn runs(&self) -> bool {
        self.process.is_some() || self.here.is_some()
    }

    /// Whether it was sent SIGSTOP, and would answer no request.
    pub(crate) fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Relaxed)
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.process.as_ref().unwrap().0)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if [Signal::STOP, Signal::CONT].contains(&signal) {
            self.is_frozen
                .store(signal == Signal::STOP, Ordering::Relaxed);
        }
        kill_process(self.pid(), signal).unwrap();
    }

    /// Whether SIGSTOP has reached every thread since the last call. Before that, some threads may
    /// still handle requests.
    pub(crate) fn has_stopped(&self) -> bool {
        waitpid(
            Some(self.pid()),
            WaitOptions::UNTRACED | WaitOptions::NOHANG,
        )
        .unwrap()
        .is_some_and(|(_, status)| status.stopped())
    }

    /// Whether the process has ended by itself.
    pub(crate) fn has_ended(&mut self) -> bool {
        let process = self.process.as_mut();
        process.is_none_or(|p| p.0.try_wait().unwrap().is_some())
    }

    /// Waits until the process ends by itself.
    pub(crate) fn wait(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.0.wait();
        }
    }

    pub(crate) fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }
}

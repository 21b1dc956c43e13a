//! Brokers in processes of their own.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

/// The number of lines of the broker's log that are printed when a test fails.
const LOG_LINES: usize = 60;

/// The process of a broker. It is killed when the test ends. If the test fails, the end of the
/// broker's log is printed.
pub(crate) struct BrokerProcess(pub(crate) Child, Arc<Mutex<VecDeque<String>>>);

impl BrokerProcess {
    /// Starts `mqbroker` and waits for the line that it prints when it has started.
    pub(crate) fn start(conf: &Path) -> Self {
        Self::start_with(Command::new(env!("CARGO_BIN_EXE_mqbroker")), conf)
    }

    /// Like [`Self::start`], but runs a wrapper `command`. The wrapper must execute `mqbroker` with
    /// the arguments that the wrapper receives.
    pub(crate) fn start_with(mut command: Command, conf: &Path) -> Self {
        let mut child = command
            .arg("-c")
            .arg(conf)
            .env_remove("NAMESRV_ADDR")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap()).lines();
        let log = Arc::new(Mutex::new(VecDeque::new()));
        let kept = Arc::clone(&log);

        let reader = std::thread::spawn(move || {
            for line in stderr.map_while(Result::ok) {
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
            reader.join().unwrap();
            let last = log.lock().unwrap().pop_back().unwrap_or_default();
            panic!("the broker of {} ended: {last}", conf.display());
        }

        // Reads the rest of the output, so that the pipe does not fill up.
        std::thread::spawn(move || lines.for_each(drop));
        process
    }

    /// Kills the process with SIGKILL.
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

//! Paths that were written for Apache's image.
//!
//! That image has RocketMQ in `/home/rocketmq/rocketmq-VERSION`, and starts in its directory `bin`.
//! In our images, this directory exists only if files are mounted into it.

use std::path::{Path, PathBuf};

use crate::storage::Mounts;

const HOME: &str = "/home/rocketmq";
const ROOT_HOME: &str = "/root";
const DIRECTORY_PREFIX: &str = "rocketmq-";

/// An environment variable. In our images, `ROCKETMQ_HOME` defaults to Apache's installation, and
/// `HOME` of root is `/root` if a volume is mounted for the store that Apache's broker has there.
pub fn variable(name: &str) -> Option<String> {
    let given = std::env::var(name).ok();
    match name {
        "ROCKETMQ_HOME" => given.or_else(|| Some(directory()?.to_str()?.to_owned())),
        "HOME" if given.as_deref() == Some(HOME) && has_store_of_root() => {
            Some(ROOT_HOME.to_owned())
        }
        _ => given,
    }
}

fn has_store_of_root() -> bool {
    rustix::process::getuid().is_root()
        && Mounts::of_container()
            .is_some_and(|mounts| mounts.covers(&Path::new(ROOT_HOME).join("store")))
}

/// The installation, if there is exactly one.
fn directory() -> Option<PathBuf> {
    let entries = crate::is_in_image()
        .then(|| std::fs::read_dir(HOME))?
        .ok()?;
    let mut found = entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| is_installation(path) && path.is_dir());
    found.next().filter(|_| found.next().is_none())
}

fn is_installation(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(DIRECTORY_PREFIX))
}

/// The file that a path on the command line means: a relative one that does not exist is looked up
/// from the installation's `bin`.
pub fn resolve(path: PathBuf) -> PathBuf {
    let from_bin = |installation: PathBuf| match path.strip_prefix("..") {
        // `bin` need not exist.
        Ok(rest) => installation.join(rest),
        Err(_) => installation.join("bin").join(&path),
    };
    let mounted = directory().map(from_bin);
    mounted
        .filter(|mounted| mounted.exists() && !path.exists())
        .unwrap_or(path)
}

/// The keys and values of a broker's sample file that is part of Apache's image, if `path` names
/// one in our image and nothing is mounted there.
pub fn sample_broker_config(path: &Path) -> Option<[(&'static str, &'static str); 4]> {
    (crate::is_in_image() && !path.exists()).then(|| sample(path.to_str()?))?
}

fn sample(path: &str) -> Option<[(&'static str, &'static str); 4]> {
    let (installation, file) = path.rsplit_once("/conf/")?;
    let aliases = ["..", "$ROCKETMQ_HOME", "${ROCKETMQ_HOME}"];
    let path = Path::new(installation);
    if !(aliases.contains(&installation) || path.starts_with(HOME) && is_installation(path)) {
        return None;
    }
    let (mode, file) = match file {
        "broker.conf" => ("2m-noslave", "broker-a.properties"),
        _ => file.split_once('/')?,
    };
    let (name, suffix) = ["broker-a", "broker-b"]
        .into_iter()
        .find_map(|name| Some((name, file.strip_prefix(name)?)))?;
    let (id, role) = match (mode, suffix) {
        ("2m-noslave" | "2m-2s-async", ".properties") => ("0", "ASYNC_MASTER"),
        ("2m-2s-sync", ".properties") => ("0", "SYNC_MASTER"),
        ("2m-2s-async" | "2m-2s-sync", "-s.properties") => ("1", "SLAVE"),
        _ => return None,
    };
    Some([
        ("brokerName", name),
        ("brokerId", id),
        ("brokerRole", role),
        ("fileReservedTime", "48"),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_apaches_image_are_samples() {
        for (path, expected) in [
            ("../conf/broker.conf", Some("broker-a 0 ASYNC_MASTER 48")),
            (
                "/home/rocketmq/rocketmq-5.3.1/conf/2m-2s-sync/broker-b.properties",
                Some("broker-b 0 SYNC_MASTER 48"),
            ),
            (
                "$ROCKETMQ_HOME/conf/2m-2s-async/broker-a-s.properties",
                Some("broker-a 1 SLAVE 48"),
            ),
            ("../conf/2m-noslave/broker-a-s.properties", None),
            ("../conf/dledger/broker-n0.conf", None),
            ("/home/rocketmq/conf/broker.conf", None),
            ("/opt/rocketmq-4.9.7/conf/broker.conf", None),
        ] {
            let values = sample(path).map(|keys| keys.map(|(_, value)| value).join(" "));
            assert_eq!(values.as_deref(), expected, "{path}");
        }
    }
}

//! Support for paths in commands and configurations that were written for Apache's container image.
//!
//! Apache's image has RocketMQ in `/home/rocketmq/rocketmq-VERSION`, and its working directory is
//! the subdirectory `bin`. In our images, the installation directory exists only if files are
//! mounted into it.

use std::path::{Path, PathBuf};

use crate::storage::Mounts;

const HOME: &str = "/home/rocketmq";
const ROOT_HOME: &str = "/root";
const DIRECTORY_PREFIX: &str = "rocketmq-";

/// Reads an environment variable, with two adjustments in our images:
///
/// - `ROCKETMQ_HOME` defaults to Apache's installation directory.
/// - If the process runs as root and a volume is mounted at `/root/store`, `HOME` is `/root`.
///   Apache's broker keeps its store in that directory when it runs as root.
pub fn variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok();
    match name {
        "ROCKETMQ_HOME" => value.or_else(|| Some(directory()?.to_str()?.to_owned())),
        "HOME" if value.as_deref() == Some(HOME) && has_store_of_root() => {
            Some(ROOT_HOME.to_owned())
        }
        _ => value,
    }
}

fn has_store_of_root() -> bool {
    rustix::process::getuid().is_root()
        && Mounts::of_container()
            .is_some_and(|mounts| mounts.covers(&Path::new(ROOT_HOME).join("store")))
}

/// Returns the `rocketmq-VERSION` directory, if we run in our image and there is exactly one.
fn directory() -> Option<PathBuf> {
    if !crate::is_in_image() {
        return None;
    }

    let entries = std::fs::read_dir(HOME).ok()?;
    let mut installations = entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| is_installation(path) && path.is_dir());
    let first = installations.next()?;
    installations.next().is_none().then_some(first)
}

fn is_installation(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(DIRECTORY_PREFIX))
}

/// Resolves a path from the command line. If a relative path does not exist in the working
/// directory, it is tried relative to the installation's `bin` directory.
pub fn resolve(path: PathBuf) -> PathBuf {
    let from_bin = |installation: PathBuf| match path.strip_prefix("..") {
        // Resolve `..` ourselves. The file system can resolve `bin/..` only if `bin` exists, and
        // `bin` may be missing.
        Ok(rest) => installation.join(rest),
        Err(_) => installation.join("bin").join(&path),
    };
    let mounted = directory().map(from_bin);
    mounted
        .filter(|mounted| mounted.exists() && !path.exists())
        .unwrap_or(path)
}

/// Returns the keys and values of a sample broker configuration that ships with Apache's image.
///
/// Returns `None` unless we run in our image, `path` names such a sample, and no file is mounted
/// there.
pub fn sample_broker_config(path: &Path) -> Option<[(&'static str, &'static str); 4]> {
    if !crate::is_in_image() || path.exists() {
        return None;
    }
    sample(path.to_str()?)
}

/// Apache's image ships sample broker configuration files. Returns the settings of the sample file
/// at `path`, or `None` if the image has no such file.
///
/// The sample files are in the `conf` directory of the RocketMQ installation. They are named like
/// `2m-2s-sync/broker-a.properties` for a master, and `2m-2s-sync/broker-a-s.properties` for its
/// slave.
fn sample(path: &str) -> Option<[(&'static str, &'static str); 4]> {
    let (installation, path_in_conf) = path.rsplit_once("/conf/")?;

    // The path may name the installation directory literally, or by one of these aliases.
    let aliases = ["..", "$ROCKETMQ_HOME", "${ROCKETMQ_HOME}"];
    let directory = Path::new(installation);
    let is_apache_directory = directory.starts_with(HOME) && is_installation(directory);
    if !aliases.contains(&installation) && !is_apache_directory {
        return None;
    }

    // The default `broker.conf` has the same settings as `broker-a` in the layout without slaves.
    let (layout, file_name) = match path_in_conf {
        "broker.conf" => ("2m-noslave", "broker-a.properties"),
        _ => path_in_conf.split_once('/')?,
    };
    let (broker_name, suffix) = ["broker-a", "broker-b"]
        .into_iter()
        .find_map(|broker_name| Some((broker_name, file_name.strip_prefix(broker_name)?)))?;
    let (broker_id, role) = match (layout, suffix) {
        ("2m-noslave" | "2m-2s-async", ".properties") => ("0", "ASYNC_MASTER"),
        ("2m-2s-sync", ".properties") => ("0", "SYNC_MASTER"),
        ("2m-2s-async" | "2m-2s-sync", "-s.properties") => ("1", "SLAVE"),
        _ => return None,
    };

    Some([
        ("brokerName", broker_name),
        ("brokerId", broker_id),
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

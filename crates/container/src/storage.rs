//! Checks whether a directory can be written, and whether it outlives the container.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::Access;
use rustix::io::Errno;

/// A path that this process may not write. Displays as a one-line message with a remedy.
#[derive(Debug, thiserror::Error)]
#[error("user {user} cannot write to {path}: {remedy}")]
pub struct UnwritablePath {
    user: u32,
    path: PathBuf,
    remedy: String,
}

/// Checks that this process may write to `path`, or may create it. The check does not change the
/// file system.
///
/// # Errors
///
/// If the permission is missing or the file system is read-only. Other problems only surface when
/// the path is used.
pub fn check_writable(path: &Path) -> Result<(), UnwritablePath> {
    let path = absolute(path);

    // Find the nearest path that exists: `path` itself, or else the ancestor directory in which it
    // would be created.
    let Some((existing_path, metadata)) = path
        .ancestors()
        .find_map(|path| Some((path, path.metadata().ok()?)))
    else {
        return Ok(());
    };

    let user = rustix::process::getuid().as_raw();
    let ownership = format!(
        "{} has the owner {} and the mode {:o}",
        existing_path.display(),
        metadata.uid(),
        metadata.mode() & 0o7777
    );

    let access = rustix::fs::access(existing_path, Access::WRITE_OK);
    // The advice depends on whether the process runs in one of this project's container images.
    let is_in_image = crate::is_in_image();
    let remedy = match (access, is_in_image) {
        (Err(Errno::ROFS), true) => "it is read-only. Mount a writable volume there".to_owned(),
        (Err(Errno::ROFS), false) => "it is read-only. Choose another directory".to_owned(),
        (Err(Errno::ACCESS), true) => format!(
            "{ownership}. Mount a directory of the host there after `chown -R {user} DIRECTORY`, or a tmpfs with `uid={user}`. A new named volume works with the image's own user"
        ),
        (Err(Errno::ACCESS), false) => {
            format!("{ownership}. Change the owner or the mode, or choose another directory")
        }
        _ => return Ok(()),
    };
    Err(UnwritablePath { user, path, remedy })
}

/// Returns the absolute form of `path`, for use in messages.
pub fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// The mount points of a container.
#[derive(Debug)]
pub struct Mounts(Vec<PathBuf>);

impl Mounts {
    /// Returns the mount points of this process, or `None` outside of our images.
    pub fn of_container() -> Option<Self> {
        if !crate::is_in_image() {
            return None;
        }
        let table = std::fs::read("/proc/self/mounts").ok()?;
        Some(Self::parse(&String::from_utf8_lossy(&table)))
    }

    /// Parses a mount table in the format of `fstab(5)`, and omits the root mount.
    fn parse(table: &str) -> Self {
        let mount_points = table
            .lines()
            .filter_map(|line| line.split(' ').nth(1))
            .filter(|point| *point != "/")
            .map(|point| PathBuf::from(point.replace("\\040", " ")));
        Self(mount_points.collect())
    }

    /// Whether `directory` is in a volume, a bind mount or a tmpfs.
    pub fn covers(&self, directory: &Path) -> bool {
        let directory = directory
            .canonicalize()
            .unwrap_or_else(|_| absolute(directory));
        self.0.iter().any(|point| directory.starts_with(point))
    }

    /// Finds a volume that the user probably meant for the store, but that the store does not use.
    /// That is a mount point whose name is "store" or "data", and that is not within the path
    /// `store`.
    pub fn unused_store_volume(&self, store: &Path) -> Option<&Path> {
        let is_for_store = |point: &&Path| {
            (point.ends_with("store") || point.ends_with("data")) && !point.starts_with(store)
        };
        self.0.iter().map(PathBuf::as_path).find(is_for_store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_covered_by_a_mount_at_it_or_above_it() {
        let mounts = Mounts::parse(
            "overlay / overlay rw 0 0\n\
             /dev/vda /etc/hosts ext4 rw 0 0\n\
             /dev/vda /srv/a/logs ext4 rw 0 0\n\
             /dev/vda /srv/my\\040disk/store ext4 rw 0 0\n",
        );
        for (directory, is_covered) in [
            ("/srv/my disk/store", true),
            ("/srv/my disk/store/commitlog", true),
            ("/srv/my disk/store2", false),
            ("/srv/a", false),
        ] {
            assert_eq!(mounts.covers(Path::new(directory)), is_covered);
        }
        let unused = |store| mounts.unused_store_volume(Path::new(store));
        assert_eq!(unused("/srv/a"), Some(Path::new("/srv/my disk/store")));
        assert_eq!(unused("/srv/my disk"), None);
    }
}

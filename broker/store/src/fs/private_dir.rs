//! Directories for files with passwords.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

const OWNER_ONLY: u32 = 0o700;
const OTHERS: u32 = 0o007;

/// Creates a directory that only its owner can enter. If the directory already exists and is open
/// to all users, this function restricts it to its owner. The restriction also protects the files
/// that are already in the directory.
///
/// If only the owner and the group have access, the permissions stay as they are, because an
/// administrator or Kubernetes (`fsGroup`) has granted that access.
///
/// # Errors
///
/// If the directory cannot be created. A failure to restrict it, for example on a mount point of
/// another user, is only logged.
pub fn ensure_private_dir(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut builder = DirBuilder::new();
    builder.recursive(true).mode(OWNER_ONLY).create(path)?;
    if fs::metadata(path)?.permissions().mode() & OTHERS != 0
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(OWNER_ONLY))
    {
        tracing::warn!(path = %path.display(), %error, "other users of this machine can read the passwords in this directory");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_closed_to_others_and_stays_open_to_its_group() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        let mode = || {
            ensure_private_dir(&path).unwrap();
            fs::metadata(&path).unwrap().permissions().mode() & 0o777
        };
        assert_eq!(mode(), 0o700);
        for (before, after) in [(0o755, 0o700), (0o770, 0o770)] {
            fs::set_permissions(&path, Permissions::from_mode(before)).unwrap();
            assert_eq!(mode(), after);
        }
    }
}

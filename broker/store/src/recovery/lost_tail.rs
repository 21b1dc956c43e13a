//! The lost-tail marker. It records that the log may have lost its tail, and that consumers may
//! already have read some of the lost records.
//!
//! The marker must survive restarts until a master has handled the loss, so the marker is an empty
//! file in the store's directory. An administrator may also set the marker by creating that file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use runtime::sync::Mutex;

use crate::error::StoreError;
use crate::fs::disk::{Disk, create_empty};

const FILE: &str = "tail-lost";

pub(crate) struct LostTailMarker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The end position of the log at the time when the marker was set or found.
    log_end: Mutex<Option<u64>>,
}

impl LostTailMarker {
    pub(crate) fn open(disk: Arc<dyn Disk>, root: &Path) -> Result<Self, StoreError> {
        let path = root.join(FILE);
        let exists = disk
            .exists(&path)
            .map_err(|e| StoreError::io("look at", &path, e))?;
        Ok(Self {
            disk,
            path,
            log_end: Mutex::new(exists.then_some(0)),
        })
    }

    pub(crate) fn get(&self) -> Option<u64> {
        *self.log_end.lock()
    }

    /// Sets the marker. If its file cannot be created, the marker lasts only until the process
    /// ends.
    pub(crate) fn set(&self, log_end: u64) {
        let was_set = self.log_end.lock().replace(log_end).is_some();
        if !was_set && let Err(error) = create_empty(&*self.disk, &self.path) {
            let path = self.path.display();
            tracing::warn!(%path, %error, "a restart will not know that the log may have lost its tail");
        }
    }

    pub(crate) fn clear(&self) {
        *self.log_end.lock() = None;
        match self.disk.remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %self.path.display(), %error, "cannot remove the file");
            }
            _ => {}
        }
    }
}

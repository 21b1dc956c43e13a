use admin::AdminError;

/// Why a request to a broker or name server failed. The text appears in conditions.
#[derive(Debug, thiserror::Error)]
pub enum AdminRequestError {
    /// The server rejected the request with this remark.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Failed(AdminError),
}

impl From<AdminError> for AdminRequestError {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::Refused { remark, .. } if !remark.is_empty() => Self::Refused(remark),
            other => Self::Failed(other),
        }
    }
}

//! The errors that stop a reconcile. The next reconcile runs after a delay, which grows each time
//! the same object fails.

/// Why a reconcile stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API server refused a request or did not answer.
    #[error("cannot {action}: {reason}")]
    Api {
        action: String,
        /// The response of the API server, or why there was none.
        reason: String,
        #[source]
        source: Box<kube::Error>,
    },
    /// An object with this name exists and belongs to somebody else.
    #[error(
        "{kind} {name} exists already and does not belong to this RocketCluster: remove it, or give the RocketCluster another name"
    )]
    Foreign { kind: String, name: String },
    /// A Secret does not contain what the cluster needs.
    #[error("the Secret {name} cannot be used: {problem}")]
    Secret { name: String, problem: String },
}

impl Error {
    /// Returns a short name for the error. It is used as the `reason` of a status condition and as
    /// the label of a metric.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Api { source, .. } if is_invalid(source) => operator_core::status::OBJECT_INVALID,
            Self::Api { .. } => "ApiCallFailed",
            Self::Foreign { .. } => "ObjectNotOurs",
            Self::Secret { .. } => operator_core::plan::RefusalReason::SecretNotUsable.as_str(),
        }
    }

    /// Whether only a person can resolve the error. This is stricter than [`Self::is_permanent`],
    /// which also covers refusals that can end by themselves, for example when a quota has room
    /// again.
    pub(crate) fn needs_user(&self) -> bool {
        match self {
            Self::Foreign { .. } | Self::Secret { .. } => true,
            Self::Api { source, .. } => {
                is_invalid(source)
                    || matches!(&**source, kube::Error::Api(status) if is_forbidden_secret(status))
            }
        }
    }

    /// Whether an immediate retry would fail as well, because the request was refused and not just
    /// lost.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            Self::Foreign { .. } | Self::Secret { .. } => true,
            Self::Api { source, .. } => {
                matches!(&**source, kube::Error::Api(status) if [400, 403, 422].contains(&status.code))
            }
        }
    }
}

/// Adds context to an error: a description of what the operator was doing.
pub(crate) trait KubeResultExt<T> {
    fn during(self, action: impl FnOnce() -> String) -> Result<T, Error>;
}

impl<T> KubeResultExt<T> for Result<T, kube::Error> {
    fn during(self, action: impl FnOnce() -> String) -> Result<T, Error> {
        self.map_err(|source| Error::Api {
            action: action(),
            reason: match &source {
                kube::Error::Api(status) if is_forbidden_secret(status) => format!(
                    "{}: spec.security and RocketUser need this permission, which you can grant with clusters.security=true in the operator's chart, or with deploy/secrets-rbac.yaml if you do not use Helm",
                    status.message
                ),
                kube::Error::Api(status) => status.message.clone(),
                other => other.to_string(),
            },
            source: Box::new(source),
        })
    }
}

/// Whether the API server has rejected a request because the operator was installed without access
/// to Secrets.
fn is_forbidden_secret(status: &kube::core::Status) -> bool {
    status.code == 403 && status.message.contains("resource \"secrets\"")
}

/// Whether the object does not exist.
pub(crate) fn is_not_found(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

/// Whether the object has changed since it was read.
pub(crate) fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 409)
}

/// Whether the API server refused the object as invalid.
pub(crate) fn is_invalid(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 422)
}

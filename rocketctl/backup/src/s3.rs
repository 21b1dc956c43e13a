//! The S3 client, configured by environment variables and by the files of a mounted Secret.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential, AwsCredentialProvider};
use object_store::{Certificate, ClientOptions, CredentialProvider, RetryConfig};

use crate::BackupError;
use crate::manifest::checksum;

/// The timeout for transferring one object of [`crate::plan::MAX_PART`] bytes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a failed request is retried. Requests for credentials are retried too, so missing
/// credentials are reported only after this time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The environment variable that names the directory with the settings files. Unlike variables,
/// files can change while a container runs.
const DIRECTORY_VARIABLE: &str = "ROCKETCTL_S3_DIR";
/// The file with private CA certificates, as cert-manager names it.
const AUTHORITIES: &str = "ca.crt";
const PREFIX: &str = "AWS_";

/// The values of the `AWS_…` settings and of [`AUTHORITIES`]. The type does not implement `Debug`,
/// so that credentials cannot be logged.
pub(crate) struct S3Settings {
    values: BTreeMap<String, String>,
    /// Whether a settings directory is configured, but is missing or empty. This happens when the
    /// Secret that should be mounted there does not exist. The client must then not fall back to
    /// the machine's IAM role. The missing Secret may also define the endpoint, so the client could
    /// send its requests to the wrong server.
    lacks_secret: bool,
}

impl S3Settings {
    /// Reads the settings from the `AWS_…` environment variables and from the files in the settings
    /// directory. A file overrides the variable of the same name.
    pub(crate) fn read() -> Result<Self, BackupError> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let mut values: BTreeMap<_, _> = variables.filter(|(n, _)| n.starts_with(PREFIX)).collect();

        let mut lacks_secret = false;
        if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
            let files = read_files(Path::new(&directory));
            lacks_secret = is_secret_missing(Path::new(&directory));
            let files = files.map_err(BackupError::io("read", directory))?;

            // A session token belongs to one access key. If the access key comes from a file, drop
            // the session token that came from the environment.
            if files.contains_key("AWS_ACCESS_KEY_ID") {
                values.remove("AWS_SESSION_TOKEN");
            }
            values.extend(files);
        }

        Ok(Self {
            values,
            lacks_secret,
        })
    }

    pub(crate) fn checksum(&self) -> String {
        checksum(format!("{:?} {}", self.values, self.lacks_secret).as_bytes())
    }

    /// Builds a client for the bucket in `url`. It uses the access key in the settings, or else the
    /// IAM role of the machine or pod.
    pub(crate) fn client(&self, url: &str) -> object_store::Result<AmazonS3> {
        // Install the crypto provider. An error only means that another part of the program has
        // installed one already.
        #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
        let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();

        let roots = self.additional_root_certificates()?;
        let options = roots.into_iter().fold(
            ClientOptions::new().with_timeout(REQUEST_TIMEOUT),
            ClientOptions::with_root_certificate,
        );
        let retry = RetryConfig {
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let mut builder = AmazonS3Builder::new()
            .with_client_options(options)
            .with_retry(retry);

        // `object_store` knows each `AWS_…` setting under its lowercase name. Unknown names are
        // ignored.
        for (name, value) in &self.values {
            if name.starts_with("AWS_ENDPOINT") && value.starts_with("http://") {
                builder = builder.with_allow_http(true);
            }
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }

        // With an access key, the client needs nothing else.
        let builder = builder.with_url(url);
        let client = builder.clone().build()?;
        if self.values.contains_key("AWS_ACCESS_KEY_ID") {
            return Ok(client);
        }

        // Without an access key, the client asks for the credentials of an IAM role. Build the
        // client again with a wrapper around its credential provider, so that a failure is reported
        // as missing credentials.
        let role_provider = if self.lacks_secret {
            // The Secret with the settings is missing, and the IAM role must not be used instead.
            // Without a provider, the wrapper always fails.
            None
        } else {
            Some(Arc::clone(client.credentials()))
        };
        let wrapper = RoleCredentialProvider(role_provider);
        builder.with_credentials(Arc::new(wrapper)).build()
    }

    /// Returns the CA certificates to trust in addition to the system's certificates: the private
    /// CAs of the settings and, if the system has no certificates, the built-in public roots.
    fn additional_root_certificates(&self) -> object_store::Result<Vec<Certificate>> {
        let mut roots = match self.values.get(AUTHORITIES) {
            Some(text) => Certificate::from_pem_bundle(text.as_bytes())?,
            None => Vec::new(),
        };
        if rustls_native_certs::load_native_certs().certs.is_empty() {
            // The system has no certificates, as in our container image. Use the built-in public
            // roots.
            let public = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter();
            roots.extend(public.filter_map(|root| Certificate::from_der(root).ok()));
        }

        Ok(roots)
    }
}

/// No access key is set, and the machine or pod could not get credentials for its IAM role.
#[derive(Debug, thiserror::Error)]
#[error("there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")]
pub(crate) struct MissingS3Credentials(#[source] pub(crate) object_store::Error);

/// A wrapper around the credential provider of `object_store`. It converts that provider's errors
/// to [`MissingS3Credentials`], so that they can be told apart from S3 errors. The inner provider
/// is `None` if the Secret is missing. Every request for credentials then fails.
#[derive(Debug)]
struct RoleCredentialProvider(Option<AwsCredentialProvider>);

#[async_trait::async_trait]
impl CredentialProvider for RoleCredentialProvider {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let credential = match &self.0 {
            Some(provider) => provider.get_credential().await,
            None => Err(object_store::Error::Generic {
                store: "S3",
                source: "the Secret does not exist, or is empty".into(),
            }),
        };
        credential.map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: Box::new(MissingS3Credentials(error)),
        })
    }
}

/// Reads the settings files in a directory. A directory that does not exist counts as empty, like
/// the volume of an optional Secret.
fn read_files(directory: &Path) -> io::Result<BTreeMap<String, String>> {
    let mut files = BTreeMap::new();
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(PREFIX) || name == AUTHORITIES {
            let text = fs::read_to_string(entry.path())?;
            files.insert(name, text.trim().to_owned());
        }
    }
    Ok(files)
}

/// Whether the Secret that is mounted at `directory` is missing or empty.
fn is_secret_missing(directory: &Path) -> bool {
    // The kubelet keeps entries of its own in the directory. Their names begin with two dots.
    let is_kubelet_entry =
        |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with("..");
    match fs::read_dir(directory) {
        Ok(entries) => entries.filter_map(Result::ok).all(is_kubelet_entry),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::BackupRepository;

    #[tokio::test]
    async fn a_role_without_credentials_gets_a_hint_and_does_not_replace_a_secret() {
        for lacks_secret in [false, true] {
            let values = [
                ("AWS_ROLE_ARN", "role"),
                ("AWS_WEB_IDENTITY_TOKEN_FILE", "/missing/token"),
            ];
            let values = values
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into();
            let client = S3Settings {
                values,
                lacks_secret,
            }
            .client("s3://bucket")
            .unwrap();
            let repository = BackupRepository::from_store(Arc::new(client), "", "s3://bucket");
            let error = repository.subdirectories().await.unwrap_err();
            assert!(
                error.to_string().contains("set AWS_ACCESS_KEY_ID"),
                "{error}"
            );
            assert_eq!(
                format!("{error:?}").contains("the Secret does not exist"),
                lacks_secret,
                "{error:?}"
            );
        }
    }
}

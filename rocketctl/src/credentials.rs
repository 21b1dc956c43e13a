//! Finds the credentials with which this program signs its requests.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use remoting::Credentials;

/// Reads the credentials from `file`, which has the format of upstream's `conf/tools.yml`. If
/// `file` is `None`, the credentials come from `ROCKETMQ_ACCESS_KEY` and `ROCKETMQ_SECRET_KEY`, or
/// else from `$ROCKETMQ_HOME/conf/tools.yml`.
///
/// There is no command-line option for the secret key, because other users could read the key in
/// the process list.
pub(crate) fn read(file: Option<&Path>) -> Result<Option<Arc<Credentials>>> {
    if let Some(file) = file {
        return Ok(Some(Arc::new(from_file(file)?)));
    }

    let variable = |name: &str| std::env::var(name).ok();
    if let Some(credentials) = from_env(variable(ACCESS_KEY), variable(SECRET_KEY))? {
        return Ok(Some(Arc::new(credentials)));
    }

    let home = variable("ROCKETMQ_HOME").filter(|home| !home.is_empty());
    let default_file = home.map(|home| PathBuf::from(home).join("conf/tools.yml"));
    match default_file.filter(|file| file.exists()) {
        Some(file) => Ok(Some(Arc::new(from_file(&file)?))),
        None => Ok(None),
    }
}

const ACCESS_KEY: &str = "ROCKETMQ_ACCESS_KEY";
const SECRET_KEY: &str = "ROCKETMQ_SECRET_KEY";

/// Builds credentials from the values of `ROCKETMQ_ACCESS_KEY` and `ROCKETMQ_SECRET_KEY`. Returns
/// `None` if neither is set.
///
/// Setting only one of the two variables is an error. If a lone variable were ignored, this program
/// could fall back to other credentials, such as those of a local cluster's super user.
fn from_env(access_key: Option<String>, secret_key: Option<String>) -> Result<Option<Credentials>> {
    for (name, value) in [(ACCESS_KEY, &access_key), (SECRET_KEY, &secret_key)] {
        if value.as_ref().is_some_and(String::is_empty) {
            bail!("the variable {name} is empty: give it a value or unset it");
        }
    }
    match (access_key, secret_key) {
        (Some(access_key), Some(secret_key)) => Ok(Some(Credentials {
            access_key,
            secret_key,
            security_token: None,
        })),
        (None, None) => Ok(None),
        (Some(_), None) => bail!("{ACCESS_KEY} is set, but the variable {SECRET_KEY} is missing"),
        (None, Some(_)) => bail!("{SECRET_KEY} is set, but the variable {ACCESS_KEY} is missing"),
    }
}

fn from_file(path: &Path) -> Result<Credentials> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    // A parse error must not quote the offending line of the file, because that line may contain
    // the secret key.
    let options = serde_saphyr::options! { with_snippet: false };
    let credentials: Credentials = serde_saphyr::from_str_with_options(&text, options)
        .with_context(|| format!("{}: expected accessKey and secretKey", path.display()))?;
    ensure!(
        !credentials.access_key.is_empty() && !credentials.secret_key.is_empty(),
        "{}: accessKey and secretKey must not be empty",
        path.display()
    );
    Ok(credentials)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_credentials_report_the_missing_variable() {
        let read = |name: Option<&str>, secret: Option<&str>| {
            let found = from_env(name.map(str::to_owned), secret.map(str::to_owned));
            found.map(|found| found.map(|user| user.access_key))
        };
        assert_eq!(read(None, None).unwrap(), None);
        assert_eq!(read(Some("a"), Some("b")).unwrap().as_deref(), Some("a"));
        for (name, secret, wrong) in [
            (Some("a"), None, "variable ROCKETMQ_SECRET_KEY is missing"),
            (None, Some("b"), "variable ROCKETMQ_ACCESS_KEY is missing"),
            (Some("a"), Some(""), "variable ROCKETMQ_SECRET_KEY is empty"),
            (Some(""), Some("b"), "variable ROCKETMQ_ACCESS_KEY is empty"),
        ] {
            let error = read(name, secret).unwrap_err().to_string();
            assert!(error.contains(wrong), "{error}");
        }
    }

    #[test]
    fn tools_yml_is_read_and_errors_hide_the_secret() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tools.yml");
        std::fs::write(&path, "accessKey: rocketmq2\nsecretKey: 12345678\n").unwrap();
        let found = from_file(&path).unwrap();
        assert_eq!(
            (&*found.access_key, &*found.secret_key),
            ("rocketmq2", "12345678")
        );
        std::fs::write(&path, "secretKey: 12345678\naccesKey: x\n").unwrap();
        let error = format!("{:#}", from_file(&path).unwrap_err());
        assert!(
            error.contains("accessKey") && !error.contains("12345678"),
            "{error}"
        );
    }
}

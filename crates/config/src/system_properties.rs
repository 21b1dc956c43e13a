//! Reads the Java system properties (`-Dname=value`) that would be passed to upstream's JVM.
//!
//! Some properties enable security, or specify a directory or the name servers. Such a property is
//! never ignored: if it cannot take effect, the startup fails. All other JVM options are ignored
//! with a warning.

use std::collections::BTreeMap;

/// The environment variables that hold JVM options. If several set the same property, the one that
/// comes later in this list wins. Upstream's start scripts pass on `JAVA_OPT` and `JAVA_OPT_EXT`,
/// and the JVM reads the other variables itself.
pub const VARIABLES: [&str; 5] = [
    "JAVA_TOOL_OPTIONS",
    "JDK_JAVA_OPTIONS",
    "JAVA_OPT",
    "JAVA_OPT_EXT",
    "_JAVA_OPTIONS",
];

/// The property that names the config file of upstream's proxy, like the option `-pc`.
pub const PROXY_CONFIG: &str = "com.rocketmq.proxy.configPath";
/// The host of an HTTP server that lists the name servers.
pub const NAMESRV_DOMAIN: &str = "rocketmq.namesrv.domain";
/// The properties that set the paths of the ACL files, each with its default path. The paths are
/// relative to `ROCKETMQ_HOME`.
pub const ACL_PATHS: [(&str, &str); 2] = [
    ("rocketmq.acl.plain.file", "conf/plain_acl.yml"),
    ("rocketmq.acl.dir", "conf/acl"),
];
/// The properties for disk usage ratios, each with the key of `broker.conf` that it overrides.
pub const DISK_RATIOS: [(&str, &str); 2] = [
    (
        "rocketmq.broker.diskSpaceWarningLevelRatio",
        "diskSpaceWarningLevelRatio",
    ),
    (
        "rocketmq.broker.diskSpaceCleanForciblyRatio",
        "diskSpaceCleanForciblyRatio",
    ),
];
/// Properties that override an environment variable.
const OVERRIDES: [(&str, &str); 3] = [
    ("user.home", "HOME"),
    ("rocketmq.home.dir", "ROCKETMQ_HOME"),
    ("rocketmq.namesrv.addr", "NAMESRV_ADDR"),
];
const TLS_PREFIX: &str = "tls.";

/// Why JVM options cannot be read. Unreadable options are not just skipped, because they might
/// include a property that must take effect.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JvmOptionsError {
    /// The named variable has an unclosed quote.
    #[error("{0} has a quote that is not closed")]
    Quote(&'static str),
    /// An option refers to a file with further options. The first field says where the option was
    /// set, and the second field is the option itself.
    #[error(
        "{0}: {1}: files with JVM options are not read; put their -D options into JAVA_OPT_EXT"
    )]
    OptionsFile(&'static str, String),
}

/// The JVM system properties that this project's programs understand.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct JvmSystemProperties(BTreeMap<String, String>);

impl JvmSystemProperties {
    /// Reads the properties from the environment [`VARIABLES`]. The function `variable` returns the
    /// value of an environment variable, given its name. The result also has a warning for each
    /// variable that contains ignored options.
    ///
    /// # Errors
    ///
    /// See [`JvmOptionsError`].
    pub fn from_environment(
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<(Self, Vec<String>), JvmOptionsError> {
        let mut properties = Self::default();
        let mut warnings = Vec::new();
        for name in VARIABLES {
            let text = variable(name).unwrap_or_default();
            let options = split(&text).ok_or(JvmOptionsError::Quote(name))?;

            let mut ignored = Vec::new();
            for option in options {
                if !properties.add(name, &option)? {
                    // Omit the value, which may be a password.
                    ignored.extend(option.split('=').next().map(str::to_owned));
                }
            }

            if !ignored.is_empty() {
                warnings.push(format!(
                    "{name}: these options are for a JVM and have no effect here: {}",
                    ignored.join(" ")
                ));
            }
        }
        Ok((properties, warnings))
    }

    /// Fills in the home directories from the environment, unless a property has already set them.
    pub(crate) fn fill_in_home_directories(&mut self, variable: impl Fn(&str) -> Option<String>) {
        for (property, name) in OVERRIDES {
            if name.ends_with("HOME")
                && let Some(directory) = variable(name)
            {
                self.0.entry(property.to_owned()).or_insert(directory);
            }
        }
    }

    /// Records a JVM option if it has the form `-Dname=value` and this program knows the property
    /// `name`. Returns whether the option was recorded.
    ///
    /// An option that refers to a file of further options is an error. `source` says where the
    /// option was set, for that error's message.
    pub(crate) fn add(
        &mut self,
        source: &'static str,
        option: &str,
    ) -> Result<bool, JvmOptionsError> {
        if option.starts_with('@') || option.starts_with("-XX:VMOptionsFile=") {
            return Err(JvmOptionsError::OptionsFile(source, option.to_owned()));
        }
        let Some(property) = option.strip_prefix("-D") else {
            return Ok(false);
        };

        // `-Dname` without a value sets the property to the empty string.
        let (name, value) = property.split_once('=').unwrap_or((property, ""));

        // Treat the JDK's TLS properties as aliases for the corresponding RocketMQ properties.
        let name = match name {
            "jdk.tls.server.protocols" => "tls.protocols",
            "jdk.tls.server.cipherSuites" => "tls.ciphers",
            other => other,
        };

        let is_known = name.starts_with(TLS_PREFIX)
            || [PROXY_CONFIG, NAMESRV_DOMAIN].contains(&name)
            || OVERRIDES
                .iter()
                .chain(&ACL_PATHS)
                .chain(&DISK_RATIOS)
                .any(|(known_name, _)| *known_name == name);
        if is_known {
            self.0.insert(name.to_owned(), value.to_owned());
        }
        Ok(is_known)
    }

    /// The value of a property, unless it is empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns the value of the environment variable `name`. If a system property overrides that
    /// variable, returns the property's value instead.
    pub fn variable(&self, name: &str) -> Option<String> {
        OVERRIDES
            .iter()
            .find(|(_, variable)| *variable == name)
            .and_then(|(property, _)| self.get(property).map(str::to_owned))
            .or_else(|| std::env::var(name).ok())
    }

    /// The names and values of all `tls.*` properties.
    pub fn tls(&self) -> Vec<(String, String)> {
        self.0
            .clone()
            .into_iter()
            .filter(|(name, _)| name.starts_with(TLS_PREFIX))
            .collect()
    }
}

/// Splits text into options like a shell, except that `#` does not start a comment. Returns `None`
/// if a quote is not closed.
fn split(text: &str) -> Option<Vec<String>> {
    // Replace `#` with NUL while splitting, so that `shlex` does not see a comment. No environment
    // variable can contain NUL.
    let words = shlex::split(&text.replace('#', "\0"))?;
    Some(
        words
            .iter()
            .flat_map(|word| split_options(word))
            .map(|option| option.replace('\0', "#"))
            .collect(),
    )
}

/// Splits a word that contains several options, as upstream's scripts do: each `-` after whitespace
/// starts a new option. Such a word can come from a YAML list, or from a quoted string whose quotes
/// were not removed by a shell.
pub(crate) fn split_options(word: &str) -> Vec<&str> {
    let mut options = Vec::new();
    let mut rest = word.trim();
    while let Some((index, _)) = rest
        .match_indices('-')
        .find(|(index, _)| rest[..*index].ends_with(char::is_whitespace))
    {
        options.push(rest[..index].trim_end());
        rest = &rest[index..];
    }
    options.push(rest);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(
        variables: &[(&str, &str)],
    ) -> Result<(JvmSystemProperties, Vec<String>), JvmOptionsError> {
        let variables = BTreeMap::from_iter(variables.iter().copied());
        JvmSystemProperties::from_environment(|name| {
            variables.get(name).map(|text| (*text).to_owned())
        })
    }

    #[test]
    fn a_property_is_found_in_every_variable_however_it_is_quoted() {
        for name in VARIABLES {
            for text in [
                "-Xmx1g\n  -Dtls.server.mode=enforcing ",
                "-Dtls.server.mode='enforcing'",
                "-Xmx1g # folded -Dtls.server.mode=enforcing",
                r#""-Xmx1g" "-Dtls.server.mode=enforcing""#,
                r#"" -Xmx1g -Dtls.server.mode=enforcing -server""#,
            ] {
                let (properties, _) = read(&[(name, text)]).unwrap();
                assert_eq!(
                    properties.get("tls.server.mode"),
                    Some("enforcing"),
                    "{name}={text}"
                );
            }
        }
    }

    #[test]
    fn the_later_variable_wins_and_other_options_are_named_without_values() {
        let (properties, warnings) = read(&[
            ("JAVA_OPT_EXT", "-Duser.home='/my data'"),
            ("JAVA_OPT", "-Duser.home=/other -Xmx1g -Dpassword=secret"),
        ])
        .unwrap();
        assert_eq!(properties.variable("HOME").as_deref(), Some("/my data"));
        assert_eq!(
            warnings,
            ["JAVA_OPT: these options are for a JVM and have no effect here: -Xmx1g -Dpassword"]
        );
    }

    #[test]
    fn options_that_cannot_be_read_are_an_error() {
        for text in ["-Da='b", "@jvm.options", "-XX:VMOptionsFile=jvm.options"] {
            assert!(read(&[("JAVA_OPT", text)]).is_err(), "{text}");
        }
    }
}

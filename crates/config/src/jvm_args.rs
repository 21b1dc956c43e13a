//! Reads command lines that were written for the start scripts of Apache's servers, for example in
//! scripts, compose files and manifests.
//!
//! Apache's `mqnamesrv` and `mqbroker` are shell scripts that start a JVM, and both ignore
//! arguments that are not options. Our servers accept the same command lines, and warn about each
//! argument that has no effect. An unknown option is still an error, because it may be a misspelled
//! `-c`.

use std::ffi::OsString;
use std::path::PathBuf;

use crate::start_command::{self, StartCommandError};
use crate::system_properties::{self, JvmOptionsError, JvmSystemProperties};

/// Why a command line cannot start a server.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandLineError {
    /// The command needs a shell, or starts a different program.
    #[error(transparent)]
    StartCommand(#[from] StartCommandError),
    /// The JVM options cannot be parsed.
    #[error(transparent)]
    JvmOptions(#[from] JvmOptionsError),
}

/// A parsed command line: the arguments that the program parses itself, the settings meant for the
/// JVM or the proxy, and warnings for the user.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LauncherArgs {
    /// The program's name and its options.
    pub args: Vec<OsString>,
    /// One warning for each argument that has no effect.
    pub warnings: Vec<String>,
    /// The `-D` options from the environment and the command line. The command line takes
    /// precedence.
    pub properties: JvmSystemProperties,
    /// Whether Apache RocketMQ would run its proxy if it were started with this command line.
    pub is_proxy_enabled: bool,
    /// The proxy's config file, if an option names one.
    pub proxy_config: Option<PathBuf>,
    /// The Apache start script, such as `mqbroker`, if the command line contains one.
    pub script: Option<&'static str>,
    /// The mode of the proxy, if an option names one.
    pub proxy_mode: Option<String>,
}

impl LauncherArgs {
    /// Checks that the command line names either no start script, or one of `allowed_scripts`.
    ///
    /// # Errors
    ///
    /// Returns [`StartCommandError::OtherProgram`] if the command line names any other script.
    pub fn expect_script(self, allowed_scripts: &[&str]) -> Result<Self, CommandLineError> {
        match self
            .script
            .filter(|script| !allowed_scripts.contains(script))
        {
            Some(script) => Err(StartCommandError::OtherProgram { script }.into()),
            None => Ok(self),
        }
    }

    /// Handles the command-line argument `word`. An argument for the program's own parser is added
    /// to `self.args`. Proxy options and system properties are recorded in their own fields. An
    /// argument without effect is dropped with a warning.
    ///
    /// An option that has a value takes that value from `remaining`. `read_env` reads an
    /// environment variable.
    fn add_argument(
        &mut self,
        word: OsString,
        remaining: &mut impl Iterator<Item = OsString>,
        read_env: &impl Fn(&str) -> Option<String>,
    ) -> Result<(), JvmOptionsError> {
        // Option names are ASCII, so a lossy copy is enough to recognize them. The original `word`
        // is passed on, so that the bytes of values stay unchanged.
        let text = word.to_string_lossy().into_owned();
        let is_one_of = |options: &[&str]| options.contains(&text.as_str());

        if is_one_of(FILE_OPTIONS) || is_one_of(BROKER_CONFIG_OPTIONS) {
            self.args.push("-c".into());
            self.args
                .extend(remaining.next().map(|file| path(file, read_env)));
        } else if is_one_of(ADDRESS_OPTIONS) {
            self.args.push(word);
            self.args.extend(remaining.next().map(unquoted));
        } else if text == "--enable-proxy" {
            self.is_proxy_enabled = true;
        } else if is_one_of(PROXY_OPTIONS) {
            let value = remaining.next().unwrap_or_default();
            self.is_proxy_enabled = true;
            if is_one_of(&["-pc", "--proxyConfigPath"]) {
                self.proxy_config = Some(path(value, read_env).into());
            } else {
                self.proxy_mode = Some(unquoted(value).to_string_lossy().into_owned());
            }
        } else {
            self.add_other_argument(word, &text, remaining)?;
        }
        Ok(())
    }

    /// Handles an argument that is not an option of Apache's programs. `text` is `word` as a
    /// string. `remaining` holds the arguments that follow `word`.
    fn add_other_argument(
        &mut self,
        word: OsString,
        text: &str,
        remaining: &mut impl Iterator<Item = OsString>,
    ) -> Result<(), JvmOptionsError> {
        // Record the argument if it sets a known system property (`-Dname=value`).
        let is_recorded_property = self.properties.add("command line", text)?;
        if is_recorded_property {
            return Ok(());
        }

        if is_jvm_option(text) {
            if JVM_OPTIONS_WITH_VALUE.contains(&text) {
                remaining.next(); // Skip the option's value.
            }
            self.warnings.push(format!(
                "{text} is an option for a JVM and has no effect here"
            ));
        } else if text.starts_with('-') && text.len() > 1 {
            // Pass any other option on to the program's own parser, which rejects unknown ones.
            self.args.push(word);
        } else if let Some((key, _)) = text.split_once('=').filter(|(key, _)| is_key(key)) {
            self.warnings.push(format!(
                "{text} is not an option and has no effect: write it into the file given with -c, or set {}",
                crate::properties::environment_name(key)
            ));
        } else if !text.trim().is_empty() {
            self.warnings
                .push(format!("{text} is not an option and has no effect"));
        }
        Ok(())
    }
}

/// The aliases for start scripts that the entry point of Apache's image accepts since 5.0.
const SCRIPT_ALIASES: [(&str, &str); 3] = [
    ("nameserver", "mqnamesrv"),
    ("controller", "mqcontroller"),
    ("broker", "mqbroker"),
];
/// The options that name the config file.
const FILE_OPTIONS: &[&str] = &["-c", "--configFile"];
/// The options that list the name servers.
const ADDRESS_OPTIONS: &[&str] = &["-n", "--namesrvAddr"];
/// Long options, which Apache's servers also accept with a single dash.
const LONG_OPTIONS: &[&str] = &[
    "configFile",
    "namesrvAddr",
    "printConfigItem",
    "printImportantConfig",
    "help",
];
/// The options of Apache's proxy that specify the config file of its embedded broker.
const BROKER_CONFIG_OPTIONS: &[&str] = &["-bc", "--brokerConfigPath"];
/// The options that apply only to the proxy: its config file and its mode.
const PROXY_OPTIONS: &[&str] = &["-pc", "--proxyConfigPath", "-pm", "--proxyMode"];
const JVM_OPTION_PREFIXES: &[&str] = &["-X", "-D", "-javaagent", "-agent", "-ea", "-verbose"];
const JVM_FLAGS: &[&str] = &["-server", "-client"];
const JVM_OPTIONS_WITH_VALUE: &[&str] = &["-cp", "-classpath"];

/// Parses a command line that may have been written for Apache's Java programs. Its first word is
/// the program's name. `read_env` reads an environment variable.
///
/// The result has the arguments for this program's own option parser. Wrapping shell commands, JVM
/// options and proxy options are removed from those arguments.
///
/// # Errors
///
/// See [`CommandLineError`].
pub fn read(
    words: impl IntoIterator<Item = OsString>,
    read_env: impl Fn(&str) -> Option<String>,
) -> Result<LauncherArgs, CommandLineError> {
    let (mut properties, warnings) = JvmSystemProperties::from_environment(&read_env)?;
    properties.fill_in_home_directories(&read_env);
    let mut parsed = LauncherArgs {
        properties,
        warnings,
        ..LauncherArgs::default()
    };

    // The first argument may name one of Apache's start scripts, such as `mqbroker`. Replace an
    // alias with the script's real name. If a shell command wraps the script, remove the wrapper.
    let mut words = Vec::from_iter(words);
    if let Some(first_argument) = words.get_mut(1)
        && let Some((_, script)) = SCRIPT_ALIASES
            .iter()
            .find(|(alias, _)| first_argument == alias)
    {
        *first_argument = script.into();
    }
    let mut command = start_command::unwrap(words, &read_env)?.into_iter();

    // The command now begins with the name of the start script if there is one, and otherwise with
    // the name of the program.
    parsed.args.extend(command.next());
    parsed.script = parsed
        .args
        .first()
        .and_then(|name| start_command::script(name));
    parsed.is_proxy_enabled = parsed.script == Some("mqproxy");

    // Normalize the arguments, so that each option and each value is a word of its own.
    let mut arguments = command
        .flat_map(split_options)
        .map(with_two_dashes)
        .flat_map(split_option_value);
    while let Some(word) = arguments.next() {
        parsed.add_argument(word, &mut arguments, &read_env)?;
    }
    Ok(parsed)
}

fn is_jvm_option(text: &str) -> bool {
    JVM_OPTION_PREFIXES
        .iter()
        .any(|prefix| text.starts_with(prefix))
        || JVM_FLAGS.contains(&text)
        || JVM_OPTIONS_WITH_VALUE.contains(&text)
}

fn is_key(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric())
}

/// If `word` begins with `-`, splits it into the options that it contains. One command-line
/// argument may contain several options.
fn split_options(word: OsString) -> Vec<OsString> {
    match word
        .to_str()
        .filter(|text| text.trim_start().starts_with('-'))
    {
        Some(text) => system_properties::split_options(text)
            .into_iter()
            .map(OsString::from)
            .collect(),
        None => vec![word],
    }
}

/// Changes `-configFile` to `--configFile`; otherwise it would be read as `-c onfigFile`.
fn with_two_dashes(word: OsString) -> OsString {
    let is_long = word.to_str().is_some_and(|text| {
        let name = text.strip_prefix('-').unwrap_or_default();
        let end = name.find(|c: char| !c.is_ascii_alphabetic());
        LONG_OPTIONS.contains(&&name[..end.unwrap_or(name.len())])
    });
    if !is_long {
        return word;
    }
    let mut long = OsString::from("-");
    long.push(word);
    long
}

/// Splits an argument that contains both an option and its value, such as `-n "a:9876"`. YAML lists
/// often have such arguments, and Apache's scripts split them too.
fn split_option_value(word: OsString) -> Vec<OsString> {
    // Proxy options may also be written as `option=value`.
    let parts = word.to_str().and_then(|text| {
        text.split_once('=')
            .filter(|(option, _)| PROXY_OPTIONS.contains(option))
            .or_else(|| text.trim().split_once(char::is_whitespace))
    });

    let options_with_value = [
        FILE_OPTIONS,
        ADDRESS_OPTIONS,
        BROKER_CONFIG_OPTIONS,
        PROXY_OPTIONS,
    ];
    if let Some((option, value)) = parts
        && options_with_value.concat().contains(&option)
    {
        return vec![option.into(), value.trim().into()];
    }
    vec![word]
}

/// Removes the quotes around `word`. They are still there if no shell has processed the command
/// line.
fn unquoted(word: OsString) -> OsString {
    let Some(text) = word.to_str().map(str::trim) else {
        return word;
    };
    ['"', '\'']
        .iter()
        .find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote))
        .unwrap_or(text)
        .trim()
        .into()
}

/// Resolves a file argument as a shell would have: removes quotes and `file://`, and expands `~`
/// and environment variables.
fn path(word: OsString, variable: &impl Fn(&str) -> Option<String>) -> OsString {
    let word = unquoted(word);
    let Some(text) = word.to_str() else {
        return word;
    };
    let text = text.strip_prefix("file://").unwrap_or(text);
    let is_below_home = text == "~" || text.starts_with("~/");
    let expanded = match variable("HOME") {
        Some(home) if is_below_home => home + &start_command::expand(&text[1..], variable),
        _ => start_command::expand(text, variable),
    };
    expanded.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_words(words: &[&str]) -> (Vec<String>, Vec<String>, Option<String>) {
        let line = read(
            ["mqbroker"].iter().chain(words).map(OsString::from),
            |name| match name {
                "HOME" => Some("/home/rocketmq".to_owned()),
                "ROCKETMQ_HOME" => Some("/opt/rocketmq".to_owned()),
                _ => None,
            },
        )
        .unwrap();
        let args = line.args[1..]
            .iter()
            .map(|a| a.to_str().unwrap().to_owned())
            .collect();
        (
            args,
            line.warnings,
            line.properties.variable("NAMESRV_ADDR"),
        )
    }

    #[test]
    fn arguments_without_effect_are_dropped_from_upstream_command_lines() {
        const FILE: &[&str] = &["-c", "b.conf"];
        const BOTH: &[&str] = &["-n", "a:9876;b:9876", "-c", "b.conf"];
        for (line, kept, warned) in [
            (
                &["-c", "b.conf", "autoCreateTopicEnable=true"][..],
                FILE,
                &["ROCKETMQ_AUTO_CREATE_TOPIC_ENABLE"][..],
            ),
            (&["-c", "b.conf", "&"], FILE, &["& is not an option"]),
            (
                &["-c", "b.conf", ">", "/tmp/log", "2>&1", "&"],
                FILE,
                &[">", "/tmp/log", "2>&1", "&"],
            ),
            (
                &["sh", "mqbroker", "-n", "a:9876;b:9876", "-c", "b.conf"],
                BOTH,
                &[],
            ),
            (&["-n \"a:9876;b:9876\"", "-c b.conf"], BOTH, &[]),
            (&["-configFile", "b.conf"], FILE, &[]),
            (&["-configFile b.conf"], FILE, &[]),
            (
                &["-namesrvAddr=a:9876", "-printConfigItem"],
                &["--namesrvAddr=a:9876", "--printConfigItem"],
                &[],
            ),
            (&["-n", "'a:9876;b:9876'", "-c", "\"b.conf\""], BOTH, &[]),
            (&["--enable-proxy", "-c", "b.conf"], FILE, &[]),
            (
                &["-pc", "rmq-proxy.json", "-pm", "local", "-bc", "b.conf"],
                FILE,
                &[],
            ),
            (
                &[
                    "-server",
                    "-Xms512m",
                    "-XX:+UseG1GC",
                    "-cp",
                    "lib/*",
                    "-c",
                    "b.conf",
                ],
                FILE,
                &["-server", "-Xms512m", "-XX:+UseG1GC", "-cp"],
            ),
            (&["-c", "b.conf", ""], FILE, &[]),
        ] {
            let (args, warnings, _) = read_words(line);
            assert_eq!(args, kept, "{line:?}");
            assert_eq!(warnings.len(), warned.len(), "{line:?}: {warnings:?}");
            for (warning, part) in warnings.iter().zip(warned) {
                assert!(warning.contains(part), "{line:?}: {warning}");
            }
        }

        let (_, _, namesrv) = read_words(&["-Drocketmq.namesrv.addr=a:9876"]);
        assert_eq!(namesrv.as_deref(), Some("a:9876"));
        let words = ["mqbroker", "-Dother=1 -Dtls.server.mode=enforcing"].map(OsString::from);
        let line = read(words, |_| None).unwrap();
        let mode = ("tls.server.mode".to_owned(), "enforcing".to_owned());
        assert_eq!(
            (line.properties.tls(), line.warnings.len()),
            (vec![mode], 1)
        );
    }

    #[test]
    fn known_and_unknown_options_are_passed_on() {
        let words = [
            "-p",
            "-m",
            "--strict",
            "--confgFile",
            "-cb.conf",
            "--configFile=b.conf",
        ];
        let (args, warnings, _) = read_words(&words);
        assert_eq!(args, words);
        assert!(warnings.is_empty());
    }

    #[test]
    fn paths_are_expanded_without_a_shell() {
        for (written, read) in [
            ("file:///etc/broker.conf", "/etc/broker.conf"),
            ("~/broker.conf", "/home/rocketmq/broker.conf"),
            (
                "$ROCKETMQ_HOME/conf/broker.conf",
                "/opt/rocketmq/conf/broker.conf",
            ),
            (
                "${ROCKETMQ_HOME}/conf/b$.conf",
                "/opt/rocketmq/conf/b$.conf",
            ),
            ("$UNSET/broker.conf", "$UNSET/broker.conf"),
            ("${UNSET}/${open", "${UNSET}/${open"),
            ("a~/b.conf", "a~/b.conf"),
        ] {
            assert_eq!(read_words(&["-c", written]).0, ["-c", read]);
        }
    }
}

//! Finds the start script in a container command that was written for Apache's image, such as
//! `sh mqbroker -c FILE` or `bash -c 'sleep 5 && ./mqbroker'`. Our images have no shell, so a
//! command that needs one is an error.

use std::ffi::{OsStr, OsString};
use std::path::Path;

/// The start scripts of Apache RocketMQ.
const SCRIPTS: &[&str] = &[
    "mqnamesrv",
    "mqcontroller",
    "mqbroker",
    "mqproxy",
    "mqbrokercontainer",
    "mqadmin",
    "mqshutdown",
];
const SHELLS: &[&str] = &["sh", "bash"];
/// Commands that run their arguments as another command.
const WRAPPERS: &[&str] = &["nohup", "exec"];
/// Shell commands that can be skipped, because our servers do not need them. Our servers wait for
/// the name servers on their own, create their own directories, and stay in the foreground.
const SKIPPABLE_COMMANDS: &[&str] = &["sleep", "cd", "mkdir", "set", "echo", "tail", "wait"];

/// Why a command cannot start one of our programs. Each message includes the remedy.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartCommandError {
    /// The command, or this part of it, needs a real shell.
    #[error(
        "cannot run `{0}`, because the image has no shell. Start only the program: set keys in a file (-c) or in variables such as ROCKETMQ_BROKER_IP1, and wait with `depends_on`. If this is a `healthcheck`, remove it: the image has its own"
    )]
    NeedsShell(String),
    /// The shell command runs more than one start script.
    #[error(
        "the command starts several programs: give each a container of its own, or use `standalone` of the image rocketctl"
    )]
    SeveralPrograms,
    /// The start script belongs to a different program.
    #[error("{script} is not part of this program: {}", remedy(.script))]
    OtherProgram {
        /// The name of the script.
        script: &'static str,
    },
}

fn remedy(script: &str) -> &'static str {
    match script {
        "mqnamesrv" | "mqcontroller" => "use the image mqnamesrv",
        "mqbroker" => "use the image mqbroker",
        "mqproxy" => {
            "brokers serve gRPC themselves. Remove this service, start each broker with --enable-proxy, and publish its port 8081"
        }
        "mqbrokercontainer" => "run each broker in a container of the image mqbroker",
        "mqshutdown" => "stop the container, or send SIGTERM",
        _ => {
            "use the image rocketctl. If this is a `healthcheck`, remove it: the image has its own"
        }
    }
}

/// Returns the entry of `names` that equals the file name of `word`.
fn match_file_name(word: &OsStr, names: &[&'static str]) -> Option<&'static str> {
    let name = Path::new(word).file_name()?;
    names.iter().copied().find(|candidate| name == *candidate)
}

/// The start script that this word names, with or without a directory.
pub fn script(word: &OsStr) -> Option<&'static str> {
    match_file_name(word, SCRIPTS)
}

/// Strips shells and wrappers from a command line, and returns the rest, beginning with the start
/// script. `variable` reads an environment variable.
///
/// The command line is changed in only two cases: if this program was invoked under the name of a
/// shell, or if the first argument is a shell, a wrapper or a start script.
///
/// # Errors
///
/// Fails if a shell command does anything other than run a single start script.
pub fn unwrap(
    args: Vec<OsString>,
    variable: &impl Fn(&str) -> Option<String>,
) -> Result<Vec<OsString>, StartCommandError> {
    let is_named = |index: usize, names| {
        args.get(index)
            .and_then(|word| match_file_name(word, names))
            .is_some()
    };
    if is_named(0, SHELLS) {
        skip_to_script(&args, variable)
    } else if is_named(1, SHELLS) || is_named(1, WRAPPERS) || is_named(1, SCRIPTS) {
        skip_to_script(&args[1..], variable)
    } else {
        Ok(args)
    }
}

/// Skips the shells and wrapper programs at the start of the command line `words`. Returns the
/// start script that follows them, with its arguments. Fails if the command runs anything else.
///
/// `lookup_variable` returns the value of an environment variable.
fn skip_to_script(
    words: &[OsString],
    lookup_variable: &impl Fn(&str) -> Option<String>,
) -> Result<Vec<OsString>, StartCommandError> {
    let needs_shell = || {
        let command = words.join(OsStr::new(" "));
        StartCommandError::NeedsShell(command.to_string_lossy().into_owned())
    };

    let (program, arguments) = words.split_first().ok_or_else(needs_shell)?;
    if script(program).is_some() {
        return Ok(words.to_vec());
    }
    let is_shell_or_wrapper = match_file_name(program, SHELLS)
        .or(match_file_name(program, WRAPPERS))
        .is_some();
    if !is_shell_or_wrapper {
        return Err(needs_shell());
    }

    // Skip the program's flags. If they include `-c`, the next word is a text of shell commands.
    // Otherwise the remaining words are the command that the program runs.
    let flags = arguments
        .iter()
        .map_while(|word| word.to_str()?.strip_prefix('-'));
    let has_c_flag = flags.clone().any(|letters| letters.contains('c'));
    match &arguments[flags.count()..] {
        [] => Err(needs_shell()),
        [text, ..] if has_c_flag => from_shell_text(&text.to_string_lossy(), lookup_variable),
        command => skip_to_script(command, lookup_variable),
    }
}

/// Finds the call of a RocketMQ start script in `text`, the argument of `sh -c`. Returns the script
/// followed by its arguments. `lookup_variable` returns the value of an environment variable.
///
/// `text` must call exactly one start script. Commands in [`SKIPPABLE_COMMANDS`], such as `sleep`,
/// are skipped. Any other command is an error, because it needs a real shell.
fn from_shell_text(
    text: &str,
    lookup_variable: &impl Fn(&str) -> Option<String>,
) -> Result<Vec<OsString>, StartCommandError> {
    let needs_shell = |part: &str| StartCommandError::NeedsShell(part.trim().to_owned());
    let mut start_command = None;
    let mut first_skipped_command = None;

    for command in split_commands(text) {
        let has_substitution = command.contains("$(") || command.contains('`');
        if has_substitution {
            return Err(needs_shell(command));
        }
        let words = shlex::split(command).ok_or_else(|| needs_shell(command))?;

        let Some(program) = words.first() else {
            continue;
        };
        // A command that redirects its output may write a file, so it cannot be skipped.
        let has_redirection = command.contains('>');
        if SKIPPABLE_COMMANDS.contains(&program.as_str()) && !has_redirection {
            first_skipped_command = first_skipped_command.or(Some(command));
            continue;
        }

        // Any other command must call the start script. Expand its variables, and drop the empty
        // words that a backslash at the end of a line produces.
        let expanded_words: Vec<OsString> = words
            .iter()
            .filter(|word| !word.is_empty())
            .map(|word| expand(word, lookup_variable).into())
            .collect();
        let script_words = skip_to_script(&expanded_words, lookup_variable)?;
        if start_command.is_some() {
            return Err(StartCommandError::SeveralPrograms);
        }
        start_command = Some(script_words);
    }

    let script_words = start_command.ok_or_else(|| needs_shell(text))?;

    // Unlike a server, mqadmin may depend on a skipped command, such as a `sleep` that waits for
    // the broker. So for mqadmin, a skipped command is an error.
    if let Some(command) = first_skipped_command
        && script(&script_words[0]) == Some("mqadmin")
    {
        return Err(needs_shell(command));
    }
    Ok(script_words)
}

/// Splits a shell script at the operators between its commands.
fn split_commands(text: &str) -> Vec<&str> {
    let mut commands = Vec::new();
    let mut start = 0;
    let mut open_quote = None;
    let mut previous = ' ';

    for (index, character) in text.char_indices() {
        match (open_quote, character) {
            // An escaped character has no special meaning.
            _ if previous == '\\' => {}
            (None, '\'' | '"') => open_quote = Some(character),
            (Some(open), _) if open == character => open_quote = None,
            // The `&` in a redirection such as `2>&1` does not end the command.
            (None, '&') if previous == '>' => {}
            (None, ';' | '&' | '|' | '\n') => {
                commands.push(&text[start..index]);
                start = index + 1;
            }
            _ => {}
        }
        previous = character;
    }
    commands.push(&text[start..]);
    commands
}

/// Replaces `$NAME` and `${NAME}`. An unknown variable is kept, so that the user sees it in the
/// error message.
pub(crate) fn expand(mut rest: &str, variable: &impl Fn(&str) -> Option<String>) -> String {
    let mut out = String::new();
    while let Some(dollar) = rest.find('$') {
        out.push_str(&rest[..dollar]);
        let after_dollar = &rest[dollar + 1..];
        let (name, after_name) = match after_dollar
            .strip_prefix('{')
            .and_then(|f| f.split_once('}'))
        {
            Some(braced) => braced,
            None => {
                let end = after_dollar.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                after_dollar.split_at(end.unwrap_or(after_dollar.len()))
            }
        };

        match variable(name) {
            Some(value) => out.push_str(&value),
            None => out.push_str(&rest[dollar..rest.len() - after_name.len()]),
        }
        rest = after_name;
    }
    out + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unwrapped(line: &str) -> Result<String, StartCommandError> {
        let words = shlex::split(line).unwrap().into_iter().map(OsString::from);
        let variable = |name: &str| (name == "NAMES").then(|| "a:1;b:1".to_owned());
        let words = unwrap(words.collect(), &variable)?;
        Ok(words.join(OsStr::new(" ")).into_string().unwrap())
    }

    #[test]
    fn the_start_script_is_found_however_it_is_called() {
        for (line, expected) in [
            ("program", "program"),
            ("program -c sh", "program -c sh"),
            ("program sh mqbroker -c b.conf", "mqbroker -c b.conf"),
            ("program ./mqnamesrv", "./mqnamesrv"),
            ("program nohup bash -x bin/mqbroker &", "bin/mqbroker &"),
            ("/bin/sh mqbroker -c b.conf", "mqbroker -c b.conf"),
            ("program sh -c 'sh mqbroker -c b'", "mqbroker -c b"),
            (
                "program /bin/bash -ec 'sleep 5 && cd bin; exec ./mqbroker -n $NAMES'",
                "./mqbroker -n a:1;b:1",
            ),
            (
                "sh -c 'echo \"a; b\"\nsh mqbroker \\\n -n \"a:1;b:1\" 2>&1 & tail -f log'",
                "mqbroker -n a:1;b:1 2>&1",
            ),
        ] {
            assert_eq!(unwrapped(line).unwrap(), expected, "{line}");
        }
    }

    #[test]
    fn the_part_that_needs_a_shell_is_named() {
        for (line, part) in [
            ("sh", "sh"),
            ("program sh start.sh", "start.sh"),
            ("sh -c 'nc -z localhost 9876'", "nc -z localhost 9876"),
            (
                "sh -c 'echo a=b >> b.conf && mqbroker'",
                "echo a=b >> b.conf",
            ),
            ("sh -c 'export A=b; mqbroker'", "export A=b"),
            ("sh -c 'mqbroker -n $(hostname)'", "mqbroker -n $(hostname)"),
            ("sh -c 'sleep 1'", "sleep 1"),
            ("sh -c 'sleep 9; sh mqadmin topicList'", "sleep 9"),
        ] {
            let expected = StartCommandError::NeedsShell(part.to_owned());
            assert_eq!(unwrapped(line), Err(expected), "{line}");
        }

        assert_eq!(
            unwrapped("sh -c 'sh mqnamesrv & sh mqbroker'"),
            Err(StartCommandError::SeveralPrograms)
        );
    }
}

//! A support bundle: everything that helps others to understand a problem, in one file.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use operator_core::build::LABEL_CLUSTER;
use serde_json::Value;

use super::Kubectl;

/// Lines of each log.
const LINES: &str = "--tail=5000";
const MASK: &str = "******";
/// Parts of the names of keys and options with secrets, in lower case.
const SECRET_WORDS: [&str; 6] = [
    "password",
    "secret",
    "credential",
    "token",
    "accesskey",
    "authenticationuser",
];

/// Collects the responses of kubectl in a directory and packs it. A response that kubectl refuses
/// is left out, and its error is in the file instead.
pub(super) fn collect(kubectl: &Kubectl, cluster: &str, operator: &str) -> Result<()> {
    let at = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S");
    let name = format!("rocket-{cluster}-{at}");
    let directory = Path::new(&name);
    fs::create_dir(directory).with_context(|| format!("cannot create the directory {name}"))?;
    let of = format!("{LABEL_CLUSTER}={cluster}");
    const KINDS: &str = "statefulsets,pods,services,configmaps,poddisruptionbudgets,networkpolicies,persistentvolumeclaims";
    let requests: [(&str, &[&str]); 3] = [
        ("versions.txt", &["version"]),
        ("nodes.txt", &["get", "nodes", "-o", "wide"]),
        ("events.txt", &["get", "events", "--sort-by=.lastTimestamp"]),
    ];
    for (file, arguments) in requests {
        save_output(kubectl, directory, file, arguments)?;
    }
    let objects: [(&str, &[&str]); 3] = [
        ("cluster.json", &["rocketcluster", cluster]),
        (
            "topics.json",
            &["rockettopics,rocketconsumergroups,rocketbackups,rocketusers"],
        ),
        ("objects.json", &[KINDS, "-l", &of]),
    ];
    for (file, which) in objects {
        let arguments = [&["get", "-o", "json"], which].concat();
        let text = kubectl.run(&arguments).and_then(|text| {
            let mut objects = serde_json::from_str(&text)?;
            mask(&mut objects);
            Ok(serde_json::to_string_pretty(&objects)?)
        });
        save(directory, file, &arguments, text)?;
    }
    let pods = kubectl.run(&["get", "pods", "-l", &of, "-o", "name"])?;
    for pod in pods.lines() {
        let short = pod.trim_start_matches("pod/");
        let logs = ["logs", "--all-containers", "--timestamps", LINES, pod];
        save_output(kubectl, directory, &format!("{short}.log"), &logs)?;
        let earlier = [&logs[..], &["--previous"]].concat();
        if let Ok(text) = kubectl.run(&earlier) {
            write(directory, &format!("{short}.previous.log"), &text)?;
        }
    }
    let of_operator = Kubectl {
        namespace: Some(operator.to_owned()),
        ..kubectl.clone()
    };
    let app = "app.kubernetes.io/name=rocketcluster-operator";
    let logs = ["logs", "--prefix", "--timestamps", LINES, "-l", app];
    save_output(&of_operator, directory, "operator.log", &logs)?;

    let packed = format!("{name}.tar.gz");
    let tar = Command::new("tar").args(["-czf", &packed, &name]).status();
    if tar.is_ok_and(|status| status.success()) {
        fs::remove_dir_all(directory).with_context(|| format!("cannot remove {name}"))?;
        say!(
            "{packed} has objects, events and logs, and no Secrets; passwords in objects are masked, but look through the logs before you publish it"
        );
    } else {
        say!(
            "the directory {name} has objects, events and logs, and no Secrets; `tar` could not pack it"
        );
    }
    Ok(())
}

fn save_output(kubectl: &Kubectl, directory: &Path, file: &str, arguments: &[&str]) -> Result<()> {
    save(directory, file, arguments, kubectl.run(arguments))
}

fn save(directory: &Path, file: &str, arguments: &[&str], output: Result<String>) -> Result<()> {
    let text =
        output.unwrap_or_else(|error| format!("kubectl {}: {error:#}\n", arguments.join(" ")));
    write(directory, file, &text)
}

/// Hides what users may have put into objects in place of a Secret: the values of all environment
/// variables and headers, and those of keys and options whose names suggest a secret.
fn mask(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, inner) in fields {
                match (name.as_str(), inner) {
                    ("env" | "httpHeaders", Value::Array(variables)) => {
                        let values = variables.iter_mut().filter_map(|v| v.get_mut("value"));
                        values.for_each(|value| *value = MASK.into());
                    }
                    ("config" | "annotations", Value::Object(keys)) => {
                        for (key, value) in keys {
                            if suggests_secret(key) {
                                *value = MASK.into();
                            } else {
                                mask(value);
                            }
                        }
                    }
                    ("args" | "command", Value::Array(words)) => mask_arguments(words),
                    (_, inner) => mask(inner),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(mask),
        Value::String(text) => {
            // Annotations have copies of specs as JSON.
            *text = match serde_json::from_str(text) {
                Ok(mut copy @ Value::Object(_)) => {
                    mask(&mut copy);
                    copy.to_string()
                }
                _ => Vec::from_iter(text.split('\n').map(mask_assignment)).join("\n"),
            };
        }
        _ => {}
    }
}

/// Masks both `--password=VALUE` and `--password VALUE`.
fn mask_arguments(words: &mut [Value]) {
    let mut follows_option = false;
    for word in words {
        let text = word.as_str().unwrap_or_default();
        let is_option = text.starts_with('-');
        let takes_secret = is_option && !text.contains('=') && suggests_secret(text);
        if follows_option && !is_option {
            *word = MASK.into();
        } else {
            mask(word);
        }
        follows_option = takes_secret;
    }
}

/// Masks a line such as `key=value` from the first value on whose name suggests a secret.
fn mask_assignment(line: &str) -> String {
    let mut names = line.match_indices('=').map(|(at, _)| &line[..at]);
    match names.find(|before| suggests_secret(before)) {
        Some(before) => format!("{before}={MASK}"),
        None => line.to_owned(),
    }
}

fn suggests_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

fn write(directory: &Path, file: &str, text: &str) -> Result<()> {
    let path = directory.join(file);
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn passwords_in_specs_and_in_their_copies_are_masked() {
        let env = json!([{"name": "DB", "value": "hunter2"}, {"name": "S3", "valueFrom": {"secretKeyRef": {"name": "s3-keys"}}}]);
        let proxy = json!({"env": env, "args": ["--cookie-secret=hunter2", "--password", "hunter2", "--port", "4180"]});
        let config =
            json!({"initAuthenticationUser": r#"{"password":"hunter2"}"#, "fileReservedTime": 48});
        let spec = json!({"broker": {"config": config, "pod": {"env": env, "sidecars": [proxy]}}});
        let probe =
            json!({"httpGet": {"httpHeaders": [{"name": "Authorization", "value": "hunter2"}]}});
        let copies = json!({
            "kubectl.kubernetes.io/last-applied-configuration": spec.to_string(),
            "example.org/any-copy": json!({"pod": proxy, "probe": probe}).to_string(),
        });
        let file = "brokerName=broker-0\ninnerClientAuthenticationCredentials={\"secretKey\":\"hunter2=\"}\ntraceOn=false\n";
        let mut list = json!({"items": [
            {"metadata": {"annotations": copies}, "spec": spec},
            {"data": {"demo-broker-0-0.conf": file}},
        ]});
        mask(&mut list);

        let text = list.to_string();
        assert!(!text.contains("hunter2"), "{text}");
        for kept in [
            "s3-keys",
            "4180",
            "\"fileReservedTime\":48",
            "brokerName=broker-0",
            "traceOn=false",
        ] {
            assert!(text.contains(kept), "{kept}: {text}");
        }
    }
}

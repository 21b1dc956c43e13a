//! Collects a support bundle: the objects, events and logs that help to diagnose a problem, in one
//! archive.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use operator_core::build::LABEL_CLUSTER;
use serde_json::Value;

use super::Kubectl;

/// The kubectl option that limits the length of each log.
const LINES: &str = "--tail=5000";
const MASK: &str = "******";
/// If the name of a key or option contains one of these lower-case substrings, its value is treated
/// as a secret.
const SECRET_WORDS: [&str; 6] = [
    "password",
    "secret",
    "credential",
    "token",
    "accesskey",
    "authenticationuser",
];

/// Saves the output of several kubectl commands in a directory, one file per command, and packs the
/// directory into an archive. If a command fails, its file contains the error instead.
pub(super) fn collect(kubectl: &Kubectl, cluster: &str, operator_namespace: &str) -> Result<()> {
    let timestamp = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S");
    let name = format!("rocket-{cluster}-{timestamp}");
    let directory = Path::new(&name);
    fs::create_dir(directory).with_context(|| format!("cannot create the directory {name}"))?;

    let requests: [(&str, &[&str]); 3] = [
        ("versions.txt", &["version"]),
        ("nodes.txt", &["get", "nodes", "-o", "wide"]),
        ("events.txt", &["get", "events", "--sort-by=.lastTimestamp"]),
    ];
    for (file, arguments) in requests {
        save_output(kubectl, directory, file, arguments)?;
    }

    let selector = format!("{LABEL_CLUSTER}={cluster}");
    save_objects(kubectl, directory, cluster, &selector)?;
    save_pod_logs(kubectl, directory, &selector)?;
    save_operator_log(kubectl, directory, operator_namespace)?;

    pack(&name)
}

/// Saves the cluster's Kubernetes objects as JSON, with secret values masked.
fn save_objects(kubectl: &Kubectl, directory: &Path, cluster: &str, selector: &str) -> Result<()> {
    const KINDS: &str = "statefulsets,pods,services,configmaps,poddisruptionbudgets,networkpolicies,persistentvolumeclaims";
    let queries: [(&str, &[&str]); 3] = [
        ("cluster.json", &["rocketcluster", cluster]),
        (
            "topics.json",
            &["rockettopics,rocketconsumergroups,rocketbackups,rocketusers"],
        ),
        ("objects.json", &[KINDS, "-l", selector]),
    ];

    for (file, query) in queries {
        let arguments = [&["get", "-o", "json"], query].concat();
        let text = kubectl.run(&arguments).and_then(|text| {
            let mut objects = serde_json::from_str(&text)?;
            mask(&mut objects);
            Ok(serde_json::to_string_pretty(&objects)?)
        });
        save(directory, file, &arguments, text)?;
    }
    Ok(())
}

/// Saves the log of each selected pod, and its previous log if it has restarted.
fn save_pod_logs(kubectl: &Kubectl, directory: &Path, selector: &str) -> Result<()> {
    let pods = kubectl.run(&["get", "pods", "-l", selector, "-o", "name"])?;
    for pod in pods.lines() {
        let name = pod.trim_start_matches("pod/");
        let arguments = ["logs", "--all-containers", "--timestamps", LINES, pod];
        save_output(kubectl, directory, &format!("{name}.log"), &arguments)?;

        // Requesting the previous log fails if the pod has never restarted. In that case, no file
        // is written.
        let previous_arguments = [&arguments[..], &["--previous"]].concat();
        if let Ok(text) = kubectl.run(&previous_arguments) {
            write(directory, &format!("{name}.previous.log"), &text)?;
        }
    }
    Ok(())
}

fn save_operator_log(kubectl: &Kubectl, directory: &Path, namespace: &str) -> Result<()> {
    let operator_kubectl = Kubectl {
        namespace: Some(namespace.to_owned()),
        ..kubectl.clone()
    };
    let selector = "app.kubernetes.io/name=rocketcluster-operator";
    let arguments = ["logs", "--prefix", "--timestamps", LINES, "-l", selector];
    save_output(&operator_kubectl, directory, "operator.log", &arguments)
}

/// Replaces the directory `name` with a `.tar.gz` archive. The directory is kept if `tar` fails.
fn pack(name: &str) -> Result<()> {
    let archive = format!("{name}.tar.gz");
    let tar = Command::new("tar").args(["-czf", &archive, name]).status();

    if tar.is_ok_and(|status| status.success()) {
        fs::remove_dir_all(name).with_context(|| format!("cannot remove {name}"))?;
        say!(
            "{archive} contains objects, events and logs, but no Secrets; passwords in objects are masked, but review the logs before you share it"
        );
    } else {
        say!(
            "the directory {name} contains objects, events and logs, but no Secrets; `tar` could not pack it"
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

/// Masks secrets that users may have written directly into objects instead of into a Secret. The
/// values of all environment variables and HTTP headers are masked. The value of a key or option is
/// masked if its name suggests a secret.
fn mask(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                mask_field(name, field);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(mask),
        Value::String(text) => {
            // A string may contain a copy of a spec as JSON, for example in an annotation. Parse
            // such a string, and mask it like any other object. Treat all other strings as text
            // that may have `name=value` lines.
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

/// Masks the secrets in one field of an object. The field's name decides how its value is masked.
fn mask_field(name: &str, field: &mut Value) {
    match (name, field) {
        ("env" | "httpHeaders", Value::Array(variables)) => {
            let values = variables.iter_mut().filter_map(|v| v.get_mut("value"));
            values.for_each(|value| *value = MASK.into());
        }
        ("config" | "annotations", Value::Object(entries)) => {
            for (key, value) in entries {
                if suggests_secret(key) {
                    *value = MASK.into();
                } else {
                    mask(value);
                }
            }
        }
        ("args" | "command", Value::Array(words)) => mask_arguments(words),
        (_, other) => mask(other),
    }
}

/// Masks both `--password=VALUE` and `--password VALUE`.
fn mask_arguments(words: &mut [Value]) {
    let mut follows_secret_option = false;
    for word in words {
        let text = word.as_str().unwrap_or_default();
        let is_option = text.starts_with('-');
        let takes_secret = is_option && !text.contains('=') && suggests_secret(text);
        if follows_secret_option && !is_option {
            *word = MASK.into();
        } else {
            mask(word);
        }
        follows_secret_option = takes_secret;
    }
}

/// Masks the rest of a line after the first `name=` whose name suggests a secret.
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

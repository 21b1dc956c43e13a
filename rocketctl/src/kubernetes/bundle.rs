//! A support bundle: everything that helps others to understand a problem, in one file.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use operator_core::build::LABEL_CLUSTER;

use super::Kubectl;

/// Lines of each log.
const LINES: &str = "--tail=5000";

/// Collects the responses of kubectl in a directory and packs it. A response that kubectl refuses
/// is left out, and its error is in the file instead.
pub(super) fn collect(kubectl: &Kubectl, cluster: &str, operator: &str) -> Result<()> {
    let at = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S");
    let name = format!("rocket-{cluster}-{at}");
    let directory = Path::new(&name);
    fs::create_dir(directory).with_context(|| format!("cannot create the directory {name}"))?;
    let of = format!("{LABEL_CLUSTER}={cluster}");
    const KINDS: &str = "statefulsets,pods,services,configmaps,poddisruptionbudgets,networkpolicies,persistentvolumeclaims";
    let requests: [(&str, Vec<&str>); 7] = [
        ("versions.txt", vec!["version"]),
        ("nodes.txt", vec!["get", "nodes", "-o", "wide"]),
        (
            "cluster.yaml",
            vec!["get", "rocketcluster", cluster, "-o", "yaml"],
        ),
        (
            "topics.yaml",
            vec![
                "get",
                "rockettopics,rocketconsumergroups,rocketbackups,rocketusers",
                "-o",
                "yaml",
            ],
        ),
        ("objects.yaml", vec!["get", KINDS, "-l", &of, "-o", "yaml"]),
        ("pods.txt", vec!["describe", "pods", "-l", &of]),
        (
            "events.txt",
            vec!["get", "events", "--sort-by=.lastTimestamp"],
        ),
    ];
    for (file, arguments) in requests {
        save_output(kubectl, directory, file, &arguments)?;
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
            "{packed} has objects, events and logs, and no Secrets; look through it before you publish it"
        );
    } else {
        say!(
            "the directory {name} has objects, events and logs, and no Secrets; `tar` could not pack it"
        );
    }
    Ok(())
}

fn save_output(kubectl: &Kubectl, directory: &Path, file: &str, arguments: &[&str]) -> Result<()> {
    let text = match kubectl.run(arguments) {
        Ok(text) => text,
        Err(error) => format!("kubectl {}: {error:#}\n", arguments.join(" ")),
    };
    write(directory, file, &text)
}

fn write(directory: &Path, file: &str, text: &str) -> Result<()> {
    let path = directory.join(file);
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

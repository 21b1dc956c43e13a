//! The operator's own settings. The Helm chart sets them as environment variables.

use std::net::SocketAddr;

use clap::{Args, ValueEnum};
use operator_core::api::PullPolicy;
use operator_core::validate::{OperatorDefaults, USER_ID};

/// `operator run`
#[derive(Args, Clone, Debug)]
pub struct OperatorRunArgs {
    /// Repository of the broker and name server images, as in `REPOSITORY/mqbroker:TAG`
    #[arg(
        long,
        env = "ROCKETCLUSTER_IMAGE_REPOSITORY",
        default_value = "rocketcluster"
    )]
    pub image_repository: String,
    /// Tag of the broker and name server images
    #[arg(long, env = "ROCKETCLUSTER_IMAGE_TAG", default_value = env!("CARGO_PKG_VERSION"))]
    pub image_tag: String,
    /// Pull policy of the broker and name server images
    #[arg(
        long,
        env = "ROCKETCLUSTER_IMAGE_PULL_POLICY",
        value_enum,
        default_value = "IfNotPresent"
    )]
    pub image_pull_policy: PullPolicyArg,
    /// Comma-separated image pull Secrets, used for clusters that specify none
    #[arg(
        long,
        env = "ROCKETCLUSTER_IMAGE_PULL_SECRETS",
        default_value = "",
        hide_default_value = true
    )]
    pub image_pull_secrets: String,
    /// User and group ID of the brokers and name servers; 0 lets the platform choose, as OpenShift
    /// does
    #[arg(long, env = "ROCKETCLUSTER_USER_ID", default_value_t = USER_ID, value_parser = clap::value_parser!(i64).range(0..))]
    pub user_id: i64,
    /// Comma-separated namespaces to watch; if empty, all namespaces are watched
    #[arg(
        long,
        env = "ROCKETCLUSTER_WATCH_NAMESPACES",
        default_value = "",
        hide_default_value = true
    )]
    pub watch_namespaces: String,
    /// Name of the Lease that is used for leader election
    #[arg(
        long,
        env = "ROCKETCLUSTER_LEASE_NAME",
        default_value = "rocketcluster-operator"
    )]
    pub lease_name: String,
    /// Name of this replica
    #[arg(long, env = "POD_NAME", default_value = "operator")]
    pub pod_name: String,
    /// Namespace of the Lease
    #[arg(long, env = "POD_NAMESPACE", default_value = "default")]
    pub pod_namespace: String,
    /// Format of the log
    #[arg(
        long,
        env = "ROCKETCLUSTER_LOG_FORMAT",
        value_enum,
        default_value = "text"
    )]
    pub log_format: LogFormat,
    /// Address on which /livez, /readyz, /startupz and /metrics are served
    #[arg(
        long,
        env = "ROCKETCLUSTER_HTTP_ADDRESS",
        default_value = "0.0.0.0:8080"
    )]
    pub http_address: SocketAddr,
    /// Maximum number of RocketClusters whose reconciles use the API server at the same time
    #[arg(long, env = "ROCKETCLUSTER_CONCURRENCY", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub concurrency: u16,
}

/// Format of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Json,
    Text,
}

/// An `imagePullPolicy`, spelled as in a pod spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PullPolicyArg {
    #[value(name = "Always")]
    Always,
    #[value(name = "IfNotPresent")]
    IfNotPresent,
    #[value(name = "Never")]
    Never,
}

impl OperatorRunArgs {
    /// The defaults for settings that a RocketCluster does not specify, such as its images.
    pub fn defaults(&self) -> OperatorDefaults {
        OperatorDefaults {
            repository: self.image_repository.clone(),
            tag: self.image_tag.clone(),
            pull_policy: match self.image_pull_policy {
                PullPolicyArg::Always => PullPolicy::Always,
                PullPolicyArg::IfNotPresent => PullPolicy::IfNotPresent,
                PullPolicyArg::Never => PullPolicy::Never,
            },
            image_pull_secrets: list(&self.image_pull_secrets),
            user_id: Some(self.user_id).filter(|id| *id > 0),
            operator_namespace: self.pod_namespace.clone(),
        }
    }

    /// The namespaces to watch. An empty list means all of them.
    pub fn namespaces(&self) -> Vec<String> {
        let mut names = list(&self.watch_namespaces);
        names.sort();
        names.dedup();
        names
    }
}

/// Splits a comma-separated list, ignoring whitespace and empty items.
fn list(text: &str) -> Vec<String> {
    text.split(',')
        .map(str::trim)
        .filter(|n| !n.is_empty())
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: OperatorRunArgs,
    }

    fn parse(arguments: &[&str]) -> OperatorRunArgs {
        let all = ["operator"].iter().chain(arguments);
        TestCli::try_parse_from(all).unwrap().args
    }

    #[test]
    fn flags() {
        let args = parse(&[]);
        assert!(args.namespaces().is_empty());
        assert_eq!(args.defaults().pull_policy, PullPolicy::IfNotPresent);
        let args = parse(&[
            "--watch-namespaces= b,a,,b ",
            "--image-repository=localhost/rocketcluster",
            "--image-tag=1",
            "--image-pull-policy=Never",
            "--log-format=json",
            "--image-pull-secrets=a",
            "--user-id=0",
        ]);
        assert_eq!(args.namespaces(), ["a", "b"]);
        assert_eq!(
            args.defaults(),
            OperatorDefaults {
                repository: "localhost/rocketcluster".to_owned(),
                tag: "1".to_owned(),
                pull_policy: PullPolicy::Never,
                image_pull_secrets: vec!["a".to_owned()],
                user_id: None,
                ..OperatorDefaults::default()
            }
        );

        // The chart writes this when no namespace is listed.
        assert!(parse(&["--watch-namespaces="]).namespaces().is_empty());
        assert!(TestCli::try_parse_from(["operator", "--concurrency=0"]).is_err());
    }
}

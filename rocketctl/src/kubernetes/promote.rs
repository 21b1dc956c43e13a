//! The command `kubectl rocket promote`. It talks to the servers through `kubectl port-forward`, so
//! it works without the operator. It authenticates with the brokers' own credentials. If the
//! cluster has authentication or TLS, the user must therefore be allowed to read the cluster's
//! Secrets.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Stdio};

use admin::AdminClient;
use anyhow::{Context as _, Result, bail};
use k8s_openapi::api::core::v1::{Pod, Secret};
use operator_core::build::{
    BROKER_PORT, LABEL_CLUSTER, LABEL_COMPONENT, NAME_SERVER_PORT, password_rotation_of, tls_of,
};
use operator_core::{names, security};
use remoting::tls::ClientTlsPemBundle;
use remoting::{ClientConfig, Credentials, RemotingClient, TlsContext};

use super::Kubectl;
use crate::admin::failover::{self, ElectionStatus};
use crate::client::block_on;

/// A port forward from a local address to a port of a pod. Dropping this value ends the forwarding.
pub(super) struct ForwardedPort {
    kubectl: Child,
    pub(super) address: String,
}

impl ForwardedPort {
    /// Starts `kubectl port-forward` from a free local port to `port` of the pod. Returns when
    /// kubectl listens on the local port.
    pub(super) fn open(kubectl: &Kubectl, pod: &str, port: i32) -> Result<Self> {
        let target = format!("pod/{pod}");
        let port_mapping = format!(":{port}");
        let mut command = kubectl.command(&[
            "port-forward",
            "--address=127.0.0.1",
            &target,
            &port_mapping,
        ]);
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut forwarded = Self {
            kubectl: child.context("cannot run kubectl; is it installed?")?,
            address: String::new(),
        };

        // The first line of kubectl's output announces the local address, as in
        // `Forwarding from 127.0.0.1:41234 -> 10911`. The pipe is borrowed rather than taken,
        // because it must stay open: kubectl prints another line for each connection.
        let mut output_text = String::new();
        if let Some(output) = &mut forwarded.kubectl.stdout {
            BufReader::new(output).read_line(&mut output_text)?;
        }
        let after_prefix = output_text.strip_prefix("Forwarding from ");
        if let Some(address) = after_prefix.and_then(|rest| rest.split(' ').next()) {
            forwarded.address = address.to_owned();
            return Ok(forwarded);
        }

        // kubectl did not announce an address, so report its error output.
        let _ = forwarded.kubectl.kill();
        if let Some(errors) = &mut forwarded.kubectl.stderr {
            errors.read_to_string(&mut output_text)?;
        }
        bail!("cannot reach {pod}: {}", output_text.trim())
    }
}

impl Drop for ForwardedPort {
    fn drop(&mut self) {
        let _ = self.kubectl.kill();
        let _ = self.kubectl.wait();
    }
}

/// Makes the broker in the pod named by `pod_suffix` the master of its group. The request goes to
/// whoever elects the master: the controller in the name servers, or the group's DLedger leader.
///
/// With `accept_loss`, the controller may elect a broker that lacks some messages.
pub(super) fn run(
    kubectl: &Kubectl,
    cluster: &str,
    pod_suffix: &str,
    accept_loss: bool,
) -> Result<()> {
    let pod = kubectl.broker_pod_name(cluster, pod_suffix)?;
    let config = client_config(kubectl, cluster, &pod)?;
    let broker = ForwardedPort::open(kubectl, &pod, BROKER_PORT)?;

    block_on(async {
        // Ask the broker how its group elects the master.
        let client = RemotingClient::new(config);
        let no_name_servers = "";
        let admin = AdminClient::new(client.clone(), no_name_servers);
        match ElectionStatus::of(&admin, &broker.address).await? {
            ElectionStatus::Fixed => Err(failover::fixed_roles_error(&pod)),
            ElectionStatus::Controller(status) => {
                // The controller is reached through a name server.
                let group = &status.report.broker_name;
                let id = status.report.id;
                let name_server = forward_name_server(kubectl, cluster)?;
                let admin = AdminClient::new(client, &name_server.address);
                failover::elect(&admin, group, Some(id), accept_loss)
                    .await
                    .map(drop)
            }
            ElectionStatus::DLedger(status) => {
                // Find the leader's pod. The leader is in the same group as `pod`, and the leader's
                // member ID contains the ordinal of its pod.
                let leader_group_and_ordinal =
                    names::group_of(&pod).zip(names::member_ordinal(&status.leader_id));
                let (group, ordinal) = leader_group_and_ordinal
                    .with_context(|| failover::no_dledger_leader(&status.group))?;
                let leader_pod = names::broker_pod(cluster, group, ordinal);
                let leader = ForwardedPort::open(kubectl, &leader_pod, BROKER_PORT)?;

                // Ask the leader to hand over to the broker in `pod`.
                let target_id = Some(status.self_id.as_str());
                let name_in_output = |_member_id: &str| pod.clone();
                failover::transfer_leadership(
                    &admin,
                    &leader.address,
                    target_id,
                    accept_loss,
                    name_in_output,
                )
                .await
                .map(drop)
            }
        }
    })
}

/// Builds client settings with the same credentials and TLS certificate that the broker in `pod`
/// uses.
pub(super) fn client_config(kubectl: &Kubectl, cluster: &str, pod: &str) -> Result<ClientConfig> {
    let pod: Pod = serde_json::from_value(kubectl.json(&["get", "pod", pod])?)?;
    let spec = pod.spec.context("the pod has no spec")?;
    let mut config = ClientConfig::default();

    // If authentication is on, sign requests as the broker does. Each generation of the internal
    // password has its own Secret, and `signs_with` is the generation that the broker uses.
    if let Some(rotation) = password_rotation_of(&spec) {
        let secret = names::internal_secret(cluster, rotation.signs_with);
        let [access_key, secret_key] =
            read_secret(kubectl, &secret, [security::USERNAME, security::PASSWORD])?;
        let user = Credentials {
            access_key,
            secret_key,
            security_token: None,
        };
        config.credentials = Some(user.into());
    }

    if let Some(tls) = tls_of(&spec) {
        let secret_entries = [security::CERTIFICATE, security::PRIVATE_KEY];
        let [certificate, key] = read_secret(kubectl, &tls.secret, secret_entries)?;
        config.tls = Some(TlsContext::from_pem(&ClientTlsPemBundle {
            certificate,
            key,
            // The client need not verify the server, because `kubectl port-forward` connects it to
            // exactly this pod.
            ca_certificate: None,
        })?);
    }
    Ok(config)
}

fn read_secret(kubectl: &Kubectl, name: &str, keys: [&str; 2]) -> Result<[String; 2]> {
    // Discard the parser's error, because it could quote the Secret's contents.
    let secret = serde_json::from_value::<Secret>(kubectl.json(&["get", "secret", name])?).ok();
    let secret = secret.with_context(|| format!("the Secret {name} cannot be read"))?;
    let data = secret.data.unwrap_or_default();
    let read = |key: &str| {
        let text = data
            .get(key)
            .and_then(|value| String::from_utf8(value.0.clone()).ok());
        text.with_context(|| format!("the Secret {name} has no {key}"))
    };
    Ok([read(keys[0])?, read(keys[1])?])
}

/// Forwards a port to the first ready name server that can be reached. Any name server will do,
/// because each one passes requests on to the controller leader.
fn forward_name_server(kubectl: &Kubectl, cluster: &str) -> Result<ForwardedPort> {
    let selector = format!("{LABEL_CLUSTER}={cluster},{LABEL_COMPONENT}=namesrv");
    let mut list = kubectl.json(&["get", "pods", "-l", &selector])?;
    let pods: Vec<Pod> = serde_json::from_value(list["items"].take())?;

    let is_ready = |pod: &&Pod| {
        let mut conditions = pod
            .status
            .iter()
            .flat_map(|s| s.conditions.iter().flatten());
        conditions.any(|c| c.type_ == "Ready" && c.status == "True")
    };

    let mut forwarded = Err(anyhow::anyhow!("no name server of {cluster} is ready"));
    for name in pods
        .iter()
        .filter(is_ready)
        .flat_map(|pod| &pod.metadata.name)
    {
        forwarded = ForwardedPort::open(kubectl, name, NAME_SERVER_PORT);
        if forwarded.is_ok() {
            break;
        }
    }
    forwarded
}

//! Renewal of the CA and of a password.

use std::sync::Arc;

use admin::AdminClient;
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{Pod, Secret};
use operator_core::api::{RocketTopic, RocketUser};
use operator_core::security::{
    CA_CERTIFICATE, CERTIFICATE, PASSWORD, PRIVATE_KEY, SecretData, USERNAME,
};
use remoting::tls::ClientTlsPemBundle;
use remoting::{ClientConfig, Credentials, RemotingClient, TlsContext};
use serde_json::{Value, json};

use crate::clients::JAVA;
use crate::kubernetes::{REQUEST_TIMEOUT, TestNamespace, pod_incarnations, wait_until};
use crate::scenarios::{RATE, cluster};
use crate::topics::{check_ready, list, object};

/// While a client sends over TLS, the CA and the client's password are renewed. No send fails and
/// no pod restarts. Afterwards only the new credentials work.
pub(crate) async fn credentials_are_renewed_under_load(space: TestNamespace) -> Result<()> {
    let mut demo = cluster("demo", "single-master", json!({}));
    demo["spec"]["security"] = json!({"authentication": {}, "tls": {}});
    let topic = object(
        "RocketTopic",
        "orders",
        json!({"clusterRef": {"name": "demo"}}),
    );
    space.apply(&list(&[demo, topic])).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    wait_until("the topic", async || {
        let topic = space.get::<RocketTopic>("orders").await?;
        check_ready(topic.metadata.generation, topic.status)
    })
    .await?;
    let old = apply_user(&space, json!({"generation": 1})).await?;
    let pods = pod_incarnations(&space.pods("demo", "broker").await?);
    let options = [
        "-Dtls.enable=true".to_owned(),
        format!("-Drocketcluster.accessKey={}", old[USERNAME]),
        format!("-Drocketcluster.secretKey={}", old[PASSWORD]),
    ];
    let traffic = clients
        .with(&options)
        .start_traffic(JAVA[1], &old["name-server-address"], "orders", RATE)
        .await?;

    let renewed = apply_user(&space, json!({"generation": 2})).await?;
    ensure!(renewed[PASSWORD] != old[PASSWORD], "the same password");
    for secret in [&old, &renewed] {
        ensure!(sign_in(&space, secret, secret).await?, "a user is refused");
    }
    let renewal = json!({"generation": 2, "overlap": "0s"});
    let patch = json!({"spec": {"security": {"caRenewal": renewal}}});
    space.patch("demo", &patch).await?;
    wait_until("the old CA to be dropped", async || {
        let trusted = &read(&space, "demo-rocketmq-tls").await?[CA_CERTIFICATE];
        let position = trusted.find(old[CA_CERTIFICATE].trim());
        ensure!(position.is_none(), "it is at {position:?} in ca.crt");
        Ok(())
    })
    .await?;
    let report = traffic.end().await?;
    ensure!(report.refused == 0, "{report:?}");

    let new = apply_user(&space, renewal).await?;
    ensure!(
        sign_in(&space, &new, &new).await?,
        "the new user is refused"
    );
    ensure!(!sign_in(&space, &old, &new).await?, "the old user is valid");
    let mut old_certificate = old;
    old_certificate.insert(CA_CERTIFICATE.to_owned(), new[CA_CERTIFICATE].clone());
    wait_until("the broker to refuse the old certificate", async || {
        let result = sign_in(&space, &new, &old_certificate).await;
        ensure!(result.is_err(), "it is accepted");
        Ok(())
    })
    .await?;
    let after = pod_incarnations(&space.pods("demo", "broker").await?);
    ensure!(after == pods, "a broker has restarted");
    Ok(())
}

/// Applies the RocketUser with this `passwordRenewal`, waits until the user is ready, and returns
/// the user's Secret.
async fn apply_user(space: &TestNamespace, renewal: Value) -> Result<SecretData> {
    let spec = json!({
        "clusterRef": {"name": "demo"}, "publish": ["orders"], "consume": ["orders"], "consumerGroups": ["c-*"],
        "clientCertificate": true, "passwordRenewal": renewal,
    });
    space.apply(&object("RocketUser", "shop", spec)).await?;
    let binding = wait_until("the user", async || {
        let user = space.get::<RocketUser>("shop").await?;
        check_ready(user.metadata.generation, user.status.clone())?;
        user.status.and_then(|s| s.binding).context("no binding")
    })
    .await?;
    read(space, &binding.name).await
}

async fn read(space: &TestNamespace, name: &str) -> Result<SecretData> {
    let data = space.get::<Secret>(name).await?.data.into_iter().flatten();
    data.map(|(key, value)| Ok((key, String::from_utf8(value.0)?)))
        .collect()
}

/// Opens a new connection with the certificates in `tls`, and returns whether the broker accepts
/// the credentials in `user`. Fails if the connection cannot be opened.
async fn sign_in(space: &TestNamespace, user: &SecretData, tls: &SecretData) -> Result<bool> {
    let pem = ClientTlsPemBundle {
        certificate: tls[CERTIFICATE].clone(),
        key: tls[PRIVATE_KEY].clone(),
        ca_certificate: Some(tls[CA_CERTIFICATE].clone()),
    };
    let client = RemotingClient::new(ClientConfig {
        tls: Some(TlsContext::from_pem(&pem)?),
        credentials: Some(Arc::new(Credentials {
            access_key: user[USERNAME].clone(),
            secret_key: user[PASSWORD].clone(),
            security_token: None,
        })),
        ..ClientConfig::default()
    });
    let pod = space.get::<Pod>("demo-broker-0-0").await?;
    let ip = pod.status.and_then(|s| s.pod_ip).context("no IP")?;
    let admin = AdminClient::new(client, "").with_timeout(REQUEST_TIMEOUT);
    Ok(admin.is_accepted(&format!("{ip}:10911")).await?)
}

//! The Secrets of a cluster with users or TLS, and the client that reaches its servers with them.
//!
//! A Secret that exists is used as it is, whoever made it. So nothing that happens to the status or
//! to the operator changes a password. Only certificates that the operator made itself are renewed.
//! Its Secrets stay as long as the brokers' volumes do, whose users are encrypted with them.

mod authority;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Resource, ResourceExt};
use operator_core::api::{RocketCluster, VolumeRetentionPolicy};
use operator_core::build::{LABEL_CLUSTER, LABEL_MANAGED_BY, MANAGED_BY, labels};
use operator_core::names;
use operator_core::plan::{ObservedClaim, ObservedCluster, effective_security};
use operator_core::security::{self, SecretData};
use operator_core::validate::{PasswordRotation, ValidatedClusterSpec};
use operator_executor::ClusterAdmin;
use remoting::signature::{self, Credentials};
use remoting::tls::{self, ClientTlsPemBundle};
use remoting::{ClientConfig, RemotingClient, TlsContext};
use serde_json::json;

pub(super) use self::authority::is_current;
use crate::controller::context::{FIELD_MANAGER, ReconcileContext};
use crate::error::{Error, KubeResultExt, is_conflict};

/// As whom the operator asks the servers of a cluster. It has no `Debug`, so that it gets into no
/// log.
#[derive(Clone, PartialEq, Eq)]
struct OperatorClientCredentials {
    /// Name and password of a user.
    user: Option<(String, String)>,
    tls: Option<ClientTlsPemBundle>,
}

/// Limit of remembered clients. When it is reached, all are forgotten and made once more.
const MAX_CACHE_ENTRIES: usize = 10_000;

/// The clients for clusters with users or TLS, by namespace and name.
#[derive(Default)]
pub(crate) struct AdminClientCache(
    Mutex<HashMap<(String, String), (OperatorClientCredentials, RemotingClient)>>,
);

impl AdminClientCache {
    fn get(
        &self,
        namespace: &str,
        name: &str,
    ) -> Option<(OperatorClientCredentials, RemotingClient)> {
        let clients = self.0.lock().ok()?;
        let key = (namespace.to_owned(), name.to_owned());
        clients.get(&key).cloned()
    }

    /// The client that was used last for a cluster.
    pub(super) fn client(&self, namespace: &str, name: &str) -> Option<RemotingClient> {
        self.get(namespace, name).map(|(_, client)| client)
    }

    /// The secret that the operator shares with the pods of a cluster with users.
    pub(super) fn secret(&self, namespace: &str, name: &str) -> Option<signature::SigningKey> {
        let (identity, _) = self.get(namespace, name)?;
        identity
            .user
            .map(|(_, own)| signature::SigningKey::new(&own))
    }

    /// The CAs that the operator trusted last for a cluster, in PEM format.
    pub(super) fn trust(&self, namespace: &str, name: &str) -> Option<String> {
        self.get(namespace, name)?.0.tls?.ca_certificate
    }

    fn insert(
        &self,
        namespace: &str,
        name: &str,
        client: Option<(OperatorClientCredentials, RemotingClient)>,
    ) {
        let Ok(mut clients) = self.0.lock() else {
            return;
        };
        if clients.len() >= MAX_CACHE_ENTRIES {
            clients.clear();
        }
        let key = (namespace.to_owned(), name.to_owned());
        match client {
            Some(client) => clients.insert(key, client),
            None => clients.remove(&key),
        };
    }
}

/// The passwords in the brokers' Secrets, by namespace and name of the cluster and their number.
#[derive(Default)]
pub(crate) struct BrokerPasswordCache(Mutex<HashMap<(String, String), HashMap<i32, String>>>);

impl BrokerPasswordCache {
    fn get(&self, namespace: &str, name: &str, number: i32) -> Option<String> {
        let key = (namespace.to_owned(), name.to_owned());
        self.0.lock().ok()?.get(&key)?.get(&number).cloned()
    }

    fn insert(&self, namespace: &str, name: &str, number: i32, password: Option<&String>) {
        if let (Ok(mut all), Some(password)) = (self.0.lock(), password) {
            if all.len() >= MAX_CACHE_ENTRIES {
                all.clear();
            }
            let own = all.entry((namespace.to_owned(), name.to_owned()));
            own.or_default().insert(number, password.clone());
        }
    }

    fn forget(&self, namespace: &str, name: &str) {
        if let Ok(mut all) = self.0.lock() {
            all.remove(&(namespace.to_owned(), name.to_owned()));
        }
    }
}

/// The way to the servers of a cluster. Makes the Secrets that are missing, and renews
/// certificates.
pub(super) async fn cluster_admin(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Result<Arc<dyn ClusterAdmin>, Error> {
    let namespace = &validated.namespace;
    let name = &validated.name;
    let secrets = SecretReconciler {
        context,
        cluster,
        validated,
        api: Api::namespaced(context.client.clone(), namespace),
        keeps_volumes: validated.broker.storage.when_deleted == VolumeRetentionPolicy::Retain
            || observed.claims.values().any(ObservedClaim::is_left_behind),
        has_changed_certificate: AtomicBool::new(false),
    };
    let Some(identity) = secrets.identity(observed).await? else {
        context.clients.insert(namespace, name, None);
        return Ok(Arc::clone(&context.admin));
    };
    // The identity is still good after one step, and the next reconcile reads it again.
    secrets.renew_authority(&identity, observed).await?;
    let last = context.clients.get(namespace, name);
    let client = match last.filter(|(before, _)| *before == identity) {
        Some((_, client)) => client,
        None => {
            let client = connect(&identity).map_err(|error| {
                let tls = effective_security(validated, observed).tls;
                unusable(&tls.map(|tls| tls.secret).unwrap_or_default(), &error)
            })?;
            let kept = Some((identity, client.clone()));
            context.clients.insert(namespace, name, kept);
            client
        }
    };
    Ok(context.admin.with_client(&client))
}

fn connect(identity: &OperatorClientCredentials) -> Result<RemotingClient, tls::TlsSetupError> {
    let credentials = identity.user.clone().map(|(access_key, secret_key)| {
        Arc::new(Credentials {
            access_key,
            secret_key,
            security_token: None,
        })
    });
    Ok(RemotingClient::new(ClientConfig {
        tls: identity
            .tls
            .as_ref()
            .map(TlsContext::from_pem)
            .transpose()?,
        credentials,
        ..operator_executor::client_config()
    }))
}

fn pem_bundle(mut data: SecretData) -> ClientTlsPemBundle {
    ClientTlsPemBundle {
        certificate: data.remove(security::CERTIFICATE).unwrap_or_default(),
        key: data.remove(security::PRIVATE_KEY).unwrap_or_default(),
        ca_certificate: data.remove(security::CA_CERTIFICATE),
    }
}

pub(super) fn unusable(name: &str, problem: &dyn std::fmt::Display) -> Error {
    Error::Secret {
        name: name.to_owned(),
        problem: problem.to_string(),
    }
}

struct SecretReconciler<'a> {
    context: &'a ReconcileContext,
    cluster: &'a RocketCluster,
    validated: &'a ValidatedClusterSpec,
    api: Api<Secret>,
    /// A volume of a broker will outlive the cluster.
    keeps_volumes: bool,
    /// This reconcile has changed the servers' TLS Secret.
    has_changed_certificate: AtomicBool,
}

impl SecretReconciler<'_> {
    /// `None`: the cluster has neither users nor TLS, or it is paused and has no Secrets yet.
    async fn identity(
        &self,
        observed: &ObservedCluster,
    ) -> Result<Option<OperatorClientCredentials>, Error> {
        let now = effective_security(self.validated, observed);
        if now.authentication.is_none() {
            let namespace = &self.validated.namespace;
            let cluster = &self.validated.name;
            self.context.broker_passwords.forget(namespace, cluster);
        }
        if now.is_disabled() {
            return Ok(None);
        }
        let user = match now.authentication {
            Some(_) => match self.users(now.signs).await? {
                Some(user) => Some(user),
                None => return Ok(None),
            },
            None => None,
        };
        let tls = match &now.tls {
            Some(tls) => {
                let Some(mut pem) = self.pem(&tls.secret, observed).await? else {
                    return Ok(None);
                };
                if let Some(secret) = &tls.extra_ca
                    && let Some(extra) = self.pem(secret, observed).await?
                {
                    pem.ca_certificate = pem
                        .ca_certificate
                        .zip(extra.ca_certificate)
                        .map(|(a, b)| format!("{a}\n{b}"));
                }
                Some(ClientTlsPemBundle {
                    ca_certificate: pem.ca_certificate.filter(|_| tls.checks),
                    ..pem
                })
            }
            None => None,
        };
        Ok(Some(OperatorClientCredentials { user, tls }))
    }

    /// The content of a TLS Secret. It is verified before the first server gets its certificate.
    async fn pem(
        &self,
        secret: &str,
        observed: &ObservedCluster,
    ) -> Result<Option<ClientTlsPemBundle>, Error> {
        let Some(pem) = self.certificate(secret).await?.map(pem_bundle) else {
            return Ok(None);
        };
        let is_in_use = observed
            .pods
            .iter()
            .filter_map(|pod| pod.tls.as_ref())
            .any(|tls| tls.secret == secret);
        if !is_in_use {
            tls::verify_mutual(&pem, observed.now.as_second())
                .map_err(|error| unusable(secret, &error))?;
        }
        Ok(Some(pem))
    }

    /// The user of brokers, console and operator. While it changes, the brokers know both.
    async fn users(&self, signs: PasswordRotation) -> Result<Option<(String, String)>, Error> {
        let of_admin = names::admin_secret(&self.validated.name);
        let make = || Ok(security::user(security::ADMIN, random()?));
        let Some(admin) = self.ensure(&of_admin, BASIC, make).await? else {
            return Ok(None);
        };
        check_user(&of_admin, &admin)?;
        if let Some(other) = signs.knows {
            self.ensure_broker_secret(other, &admin).await?;
        }
        let own = self.ensure_broker_secret(signs.with, &admin).await?;
        Ok(own.map(|own| {
            let text = |key: &str| own.get(key).cloned().unwrap_or_default();
            (text(security::USERNAME), text(security::PASSWORD))
        }))
    }

    /// The brokers' Secret with this number, which also has the first user.
    async fn ensure_broker_secret(
        &self,
        number: i32,
        admin: &SecretData,
    ) -> Result<Option<SecretData>, Error> {
        let cluster = &self.validated.name;
        let name = names::internal_secret(cluster, number);
        let user = names::internal_username(number);
        // Running brokers know only the password with which they started. If the Secret was
        // deleted, it gets the same one again.
        let known = &self.context.broker_passwords;
        let namespace = &self.validated.namespace;
        let make = || {
            let password = known.get(namespace, cluster, number);
            Ok(match password {
                Some(password) => SecretData::from([
                    (security::USERNAME.to_owned(), user.clone()),
                    (security::PASSWORD.to_owned(), password),
                ]),
                None => security::user(&user, random()?),
            })
        };
        let make = || make().map(|own| security::broker_secret_data(&own, admin));
        let Some(own) = self.ensure(&name, OPAQUE, make).await? else {
            return Ok(None);
        };
        check_user(&name, &own)?;
        known.insert(namespace, cluster, number, own.get(security::PASSWORD));
        let wanted = security::broker_secret_data(&own, admin);
        if wanted != own && !self.validated.paused {
            self.change(&name, &wanted).await?;
        }
        Ok(Some(own))
    }

    async fn certificate(&self, name: &str) -> Result<Option<SecretData>, Error> {
        if name != names::tls_secret(&self.validated.name) {
            let data = read(&self.api, name).await?.ok_or_else(|| {
                unusable(
                    name,
                    &"it does not exist, but spec.security.tls names it or servers still use it",
                )
            })?;
            let checked = security::check_certificate(&data);
            return checked
                .map(|()| Some(data))
                .map_err(|problem| unusable(name, &problem));
        }
        self.own_certificate(name).await
    }

    /// The content of a Secret, which is made if it does not exist. `None`: it does not exist, and
    /// the cluster is paused.
    async fn ensure(
        &self,
        name: &str,
        kind: &str,
        make: impl FnOnce() -> Result<SecretData, Error>,
    ) -> Result<Option<SecretData>, Error> {
        let found = self.api.get_opt(name).await;
        if let Some(found) = found.during(|| format!("read Secret {name}"))? {
            self.set_owners(&found).await?;
            return Ok(Some(contents(&found)));
        }
        if self.validated.paused {
            return Ok(None);
        }
        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(self.validated.namespace.clone()),
            labels: Some(labels(self.validated, None, None)),
            owner_references: Some(self.owners()),
            ..ObjectMeta::default()
        };
        create(&self.api, metadata, kind, make()?).await.map(Some)
    }

    /// Kubernetes deletes a Secret with its owner.
    fn owners(&self) -> Vec<OwnerReference> {
        let owner = self.cluster.controller_owner_ref(&());
        Vec::from_iter(owner.filter(|_| !self.keeps_volumes))
    }

    /// Lets a Secret that the operator made stay as long as the brokers' volumes.
    async fn set_owners(&self, secret: &Secret) -> Result<(), Error> {
        let label = |key: &str| secret.labels().get(key).map(String::as_str);
        let is_ours = label(LABEL_CLUSTER) == Some(self.validated.name.as_str())
            && label(LABEL_MANAGED_BY) == Some(MANAGED_BY);
        let kind = RocketCluster::kind(&());
        let others = secret.owner_references().iter().filter(|o| o.kind != kind);
        let owners: Vec<OwnerReference> = others.cloned().chain(self.owners()).collect();
        if !is_ours || self.validated.paused || owners == secret.owner_references() {
            return Ok(());
        }
        let metadata = ObjectMeta {
            owner_references: Some(owners),
            resource_version: secret.resource_version(),
            ..ObjectMeta::default()
        };
        let name = secret.name_any();
        let data = SecretData::new();
        patch(&self.api, &name, &metadata, &data, &[])
            .await
            .map(drop)
    }

    /// Whether the operator made this Secret.
    async fn is_ours(&self, name: &str) -> Result<bool, Error> {
        let found = self.api.get_metadata_opt(name).await;
        let found = found.during(|| format!("read Secret {name}"))?;
        Ok(found
            .is_some_and(|secret| secret.labels().get(LABEL_CLUSTER) == Some(&self.validated.name)))
    }

    /// Replaces the content of a Secret that the operator made.
    async fn change(&self, name: &str, data: &SecretData) -> Result<(), Error> {
        if !self.is_ours(name).await? {
            return Err(Error::Foreign {
                kind: "Secret".to_owned(),
                name: name.to_owned(),
            });
        }
        patch(&self.api, name, &ObjectMeta::default(), data, &[])
            .await
            .map(drop)
    }
}

/// Sets these keys and metadata in a Secret, and removes other keys. Returns the result.
pub(super) async fn patch(
    api: &Api<Secret>,
    name: &str,
    metadata: &ObjectMeta,
    data: &SecretData,
    removed: &[&String],
) -> Result<Secret, Error> {
    let mut values = json!(bytes(data));
    for key in removed {
        values[*key] = json!(null);
    }
    let patch = Patch::Merge(json!({"metadata": metadata, "data": values}));
    let params = PatchParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PatchParams::default()
    };
    let written = api
        .patch(name, &params, &patch)
        .await
        .during(|| format!("change Secret {name}"))?;
    tracing::info!(namespace = api.namespace(), name, "changed a Secret");
    Ok(written)
}

/// The content of a Secret, if it exists.
pub(super) async fn read(api: &Api<Secret>, name: &str) -> Result<Option<SecretData>, Error> {
    let found = api.get_opt(name).await;
    let found = found.during(|| format!("read Secret {name}"))?;
    Ok(found.as_ref().map(contents))
}

/// Makes a Secret, and returns its content. One that exists stays as it is.
pub(super) async fn create(
    api: &Api<Secret>,
    metadata: ObjectMeta,
    kind: &str,
    data: SecretData,
) -> Result<SecretData, Error> {
    let name = metadata.name.clone().unwrap_or_default();
    let secret = Secret {
        metadata,
        type_: Some(kind.to_owned()),
        data: Some(bytes(&data)),
        ..Secret::default()
    };
    let params = PostParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PostParams::default()
    };
    match api.create(&params, &secret).await {
        Ok(_) => {
            tracing::info!(namespace = api.namespace(), name, "made a Secret");
            Ok(data)
        }
        // Somebody else was faster.
        Err(error) if is_conflict(&error) => Ok(read(api, &name).await?.unwrap_or_default()),
        Err(error) => Err(error).during(|| format!("make Secret {name}")),
    }
}

/// Types of Secrets.
pub(super) const BASIC: &str = "kubernetes.io/basic-auth";
const TLS: &str = "kubernetes.io/tls";
const OPAQUE: &str = "Opaque";

/// New random bytes.
pub(super) fn random() -> Result<[u8; security::RANDOM_BYTES], Error> {
    let mut bytes = [0; security::RANDOM_BYTES];
    match getrandom::fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) => Err(unusable("with a new password", &error)),
    }
}

pub(super) fn check_user(secret: &str, data: &SecretData) -> Result<(), Error> {
    security::check_user(data).map_err(|problem| unusable(secret, &problem))
}

pub(super) fn contents(secret: &Secret) -> SecretData {
    secret
        .data
        .iter()
        .flatten()
        .map(|(key, value)| (key.clone(), String::from_utf8_lossy(&value.0).into_owned()))
        .collect()
}

fn bytes(data: &SecretData) -> BTreeMap<String, ByteString> {
    data.iter()
        .map(|(key, value)| (key.clone(), ByteString(value.clone().into_bytes())))
        .collect()
}

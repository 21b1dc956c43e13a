//! The Secrets of a cluster with users or TLS, and the client that reaches its servers with them.
//!
//! An existing Secret is used as it is, no matter who created it. So passwords stay the same even
//! if the cluster's status is lost or the operator restarts. The operator renews only the
//! certificates that it has issued itself.
//!
//! The operator's Secrets are kept for as long as the brokers' volumes exist. The user accounts on
//! those volumes are encrypted with credentials from these Secrets.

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
use operator_core::validate::{PasswordRotation, ValidatedClusterSpec, ValidatedTlsSpec};
use operator_executor::ClusterAdmin;
use remoting::signature::{self, Credentials};
use remoting::tls::{self, ClientTlsPemBundle};
use remoting::{ClientConfig, RemotingClient, TlsContext};
use serde_json::json;

pub(super) use self::authority::is_certificate_current;
use crate::controller::context::{FIELD_MANAGER, ReconcileContext};
use crate::error::{Error, KubeResultExt, is_conflict};

/// The credentials with which the operator connects to the servers of a cluster. This type does not
/// implement `Debug`, so that it cannot end up in a log.
#[derive(Clone, PartialEq, Eq)]
struct OperatorClientCredentials {
    /// Name and password of a user.
    user: Option<(String, String)>,
    tls: Option<ClientTlsPemBundle>,
}

/// Maximum number of entries in `AdminClientCache` and in `BrokerPasswordCache`. A cache that
/// reaches this size is cleared.
const MAX_CACHE_ENTRIES: usize = 10_000;

/// The admin clients for clusters with users or TLS, by the namespace and name of the cluster.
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

    /// The signing key that the operator shares with the pods of a cluster. Only a cluster with
    /// users has one.
    pub(super) fn secret(&self, namespace: &str, name: &str) -> Option<signature::SigningKey> {
        let (credentials, _) = self.get(namespace, name)?;
        credentials
            .user
            .map(|(_, password)| signature::SigningKey::new(&password))
    }

    /// The CA certificates that the operator most recently trusted for a cluster, in PEM format.
    pub(super) fn trust(&self, namespace: &str, name: &str) -> Option<String> {
        self.get(namespace, name)?.0.tls?.ca_certificate
    }

    /// Stores the client of a cluster, or removes it if `client` is `None`.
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

/// Remembers the passwords in the brokers' Secrets, so that a deleted Secret can be recreated. The
/// outer key is the namespace and name of the cluster. The inner key is the password generation,
/// because each password rotation creates a new Secret.
#[derive(Default)]
pub(crate) struct BrokerPasswordCache(Mutex<HashMap<(String, String), HashMap<i32, String>>>);

impl BrokerPasswordCache {
    fn get(&self, namespace: &str, name: &str, number: i32) -> Option<String> {
        let key = (namespace.to_owned(), name.to_owned());
        self.0.lock().ok()?.get(&key)?.get(&number).cloned()
    }

    fn insert(&self, namespace: &str, name: &str, number: i32, password: Option<&String>) {
        if let (Ok(mut clusters), Some(password)) = (self.0.lock(), password) {
            if clusters.len() >= MAX_CACHE_ENTRIES {
                clusters.clear();
            }
            let entry = clusters.entry((namespace.to_owned(), name.to_owned()));
            entry.or_default().insert(number, password.clone());
        }
    }

    fn forget(&self, namespace: &str, name: &str) {
        if let Ok(mut clusters) = self.0.lock() {
            clusters.remove(&(namespace.to_owned(), name.to_owned()));
        }
    }
}

/// Returns an admin client with the credentials that the cluster's servers require. Also creates
/// the cluster's missing Secrets, and renews its certificates.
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

        // The Secrets must outlive the cluster if any broker's volume does. A volume outlives the
        // cluster if the spec retains volumes, or if the volume was *left behind* when its broker
        // group was removed.
        keeps_volumes: validated.broker.storage.when_deleted == VolumeRetentionPolicy::Retain
            || observed.claims.values().any(ObservedClaim::is_left_behind),
        has_changed_certificate: AtomicBool::new(false),
    };

    // There are no credentials if the cluster has neither users nor TLS, or if it is paused and its
    // Secrets are missing. In that case, remove the cluster's cached client, by inserting `None`,
    // and use the plain client that all clusters share.
    let Some(credentials) = secrets.operator_credentials(observed).await? else {
        context.clients.insert(namespace, name, None);
        return Ok(Arc::clone(&context.admin));
    };

    // Replacing the cluster's certificate authority (CA) takes several steps, and `renew_authority`
    // performs at most one step. A single step does not invalidate `credentials`, so they can still
    // be used below.
    secrets.renew_authority(&credentials, observed).await?;

    // Reuse the cached client, with its connections, as long as the credentials are the same.
    let cached = context.clients.get(namespace, name);
    let client = match cached.filter(|(cached_credentials, _)| *cached_credentials == credentials) {
        Some((_, client)) => client,
        None => {
            // Only the TLS setup can fail here, so report the TLS Secret as unusable.
            let client = connect(&credentials).map_err(|error| {
                let tls = effective_security(validated, observed).tls;
                let tls_secret_name = tls.map(|tls| tls.secret).unwrap_or_default();
                unusable(&tls_secret_name, &error)
            })?;
            let entry = Some((credentials, client.clone()));
            context.clients.insert(namespace, name, entry);
            client
        }
    };
    Ok(context.admin.with_client(&client))
}

/// Creates a client that uses these credentials.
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

/// The error for a Secret that cannot be used because of `problem`.
pub(super) fn unusable(name: &str, problem: &dyn std::fmt::Display) -> Error {
    Error::Secret {
        name: name.to_owned(),
        problem: problem.to_string(),
    }
}

/// Creates, reads and updates the Secrets of one cluster during a reconcile.
struct SecretReconciler<'a> {
    context: &'a ReconcileContext,
    cluster: &'a RocketCluster,
    validated: &'a ValidatedClusterSpec,
    api: Api<Secret>,
    /// Whether any broker's volume will outlive the cluster.
    keeps_volumes: bool,
    /// Whether this reconcile has changed the servers' TLS Secret.
    has_changed_certificate: AtomicBool,
}

impl SecretReconciler<'_> {
    /// Returns the operator's credentials for this cluster. Returns `None` if the cluster has
    /// neither users nor TLS, or if it is paused and has no Secrets yet.
    async fn operator_credentials(
        &self,
        observed: &ObservedCluster,
    ) -> Result<Option<OperatorClientCredentials>, Error> {
        let settings = effective_security(self.validated, observed);

        // The operator remembers the brokers' passwords in order to recreate a deleted Secret.
        // Without authentication, these passwords are no longer needed.
        if settings.authentication.is_none() {
            let namespace = &self.validated.namespace;
            let cluster = &self.validated.name;
            self.context.broker_passwords.forget(namespace, cluster);
        }
        if settings.is_disabled() {
            return Ok(None);
        }

        // `ensure_users` and `client_tls` return `None` if their Secret is missing and the cluster
        // is paused. The operator then has no credentials at all.
        let user = match settings.authentication {
            Some(_) => match self.ensure_users(settings.password_rotation).await? {
                Some(user) => Some(user),
                None => return Ok(None),
            },
            None => None,
        };

        let tls = match &settings.tls {
            Some(tls) => match self.client_tls(tls, observed).await? {
                Some(bundle) => Some(bundle),
                None => return Ok(None),
            },
            None => None,
        };
        Ok(Some(OperatorClientCredentials { user, tls }))
    }

    /// Returns the operator's certificate and the CAs that the operator trusts. Returns `None` if
    /// the cluster is paused and the TLS Secret does not exist yet.
    async fn client_tls(
        &self,
        tls: &ValidatedTlsSpec,
        observed: &ObservedCluster,
    ) -> Result<Option<ClientTlsPemBundle>, Error> {
        let Some(mut bundle) = self.pem(&tls.secret, observed).await? else {
            return Ok(None);
        };

        // While the cluster switches to another TLS Secret, trust the CAs of both the old and the
        // new Secret.
        if let Some(secret) = &tls.extra_ca
            && let Some(extra) = self.pem(secret, observed).await?
        {
            bundle.ca_certificate = bundle
                .ca_certificate
                .zip(extra.ca_certificate)
                .map(|(a, b)| format!("{a}\n{b}"));
        }

        // Remove the CA, so that the operator does not verify the servers' certificates.
        if !tls.verifies_peers {
            bundle.ca_certificate = None;
        }
        Ok(Some(bundle))
    }

    /// Returns the content of a TLS Secret. If no server uses the Secret yet, first checks that its
    /// certificates work for mutual TLS, so that a broken Secret is not rolled out.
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

    /// Ensures that the admin's Secret and the brokers' Secret exist. Returns the name and password
    /// of the internal user, which is shared by the brokers, the console and the operator. Returns
    /// `None` if a Secret is missing and the cluster is paused.
    ///
    /// During a password rotation, the brokers know both the old and the new internal user, so the
    /// Secrets of both users are needed.
    async fn ensure_users(
        &self,
        rotation: PasswordRotation,
    ) -> Result<Option<(String, String)>, Error> {
        let admin_secret = names::admin_secret(&self.validated.name);
        let generate = || Ok(security::user(security::ADMIN, random()?));
        let Some(admin) = self.read_or_create(&admin_secret, BASIC, generate).await? else {
            return Ok(None);
        };
        check_user(&admin_secret, &admin)?;

        if let Some(other_number) = rotation.also_accepts {
            self.ensure_broker_secret(other_number, &admin).await?;
        }
        let internal = self
            .ensure_broker_secret(rotation.signs_with, &admin)
            .await?;
        Ok(internal.map(|internal| {
            let text = |key: &str| internal.get(key).cloned().unwrap_or_default();
            (text(security::USERNAME), text(security::PASSWORD))
        }))
    }

    /// Ensures that the Secret with the brokers' credentials exists, and returns its content.
    /// Returns `None` if the Secret is missing and the cluster is paused.
    ///
    /// Each password rotation starts a new `generation`, which has its own Secret. That Secret
    /// holds two users:
    /// - the internal user, with which the brokers sign their own requests;
    /// - a copy of the cluster's initial user, whose credentials are in `initial_user`.
    async fn ensure_broker_secret(
        &self,
        generation: i32,
        initial_user: &SecretData,
    ) -> Result<Option<SecretData>, Error> {
        let cluster = &self.validated.name;
        let secret_name = names::internal_secret(cluster, generation);
        let username = names::internal_username(generation);
        let namespace = &self.validated.namespace;
        let remembered_passwords = &self.context.broker_passwords;

        // `generate` is called if the Secret is missing. The Secret may have been deleted while
        // brokers still run with its password. So reuse the password if the operator remembers it,
        // and otherwise generate a new one.
        let generate = || {
            let credentials = match remembered_passwords.get(namespace, cluster, generation) {
                Some(password) => SecretData::from([
                    (security::USERNAME.to_owned(), username.clone()),
                    (security::PASSWORD.to_owned(), password),
                ]),
                None => security::user(&username, random()?),
            };
            Ok(security::broker_secret_data(&credentials, initial_user))
        };
        let Some(data) = self.read_or_create(&secret_name, OPAQUE, generate).await? else {
            return Ok(None);
        };

        // Remember a valid password, in case the Secret is deleted later.
        check_user(&secret_name, &data)?;
        remembered_passwords.insert(namespace, cluster, generation, data.get(security::PASSWORD));

        // The brokers' Secret contains a copy of the initial user's credentials. Update that copy
        // if the credentials have changed.
        let desired_data = security::broker_secret_data(&data, initial_user);
        if desired_data != data && !self.validated.paused {
            self.write_if_ours(&secret_name, &desired_data).await?;
        }
        Ok(Some(data))
    }

    /// Returns the content of the TLS Secret `name`. The operator's own Secret is created or
    /// renewed as needed. Any other Secret is only read and checked.
    async fn certificate(&self, name: &str) -> Result<Option<SecretData>, Error> {
        if name == names::tls_secret(&self.validated.name) {
            return self.reconcile_server_certificate(name).await;
        }

        let Some(data) = read(&self.api, name).await? else {
            let problem =
                "it does not exist, but spec.security.tls names it or servers still use it";
            return Err(unusable(name, &problem));
        };
        security::check_certificate(&data).map_err(|problem| unusable(name, &problem))?;
        Ok(Some(data))
    }

    /// Returns the content of the Secret `name`. If the Secret does not exist, creates it with the
    /// content that `generate` returns. If it exists, updates its owner references.
    ///
    /// Returns `None` if the Secret does not exist and the cluster is paused, because nothing is
    /// created for a paused cluster.
    async fn read_or_create(
        &self,
        name: &str,
        secret_type: &str,
        generate: impl FnOnce() -> Result<SecretData, Error>,
    ) -> Result<Option<SecretData>, Error> {
        let existing = self
            .api
            .get_opt(name)
            .await
            .during(|| format!("read Secret {name}"))?;
        if let Some(secret) = existing {
            self.set_owners(&secret).await?;
            return Ok(Some(contents(&secret)));
        }
        if self.validated.paused {
            return Ok(None);
        }

        // The Secret belongs to the whole cluster, not to one component or broker group.
        let component = None;
        let group = None;
        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(self.validated.namespace.clone()),
            labels: Some(labels(self.validated, component, group)),
            owner_references: Some(self.owners()),
            ..ObjectMeta::default()
        };
        create(&self.api, metadata, secret_type, generate()?)
            .await
            .map(Some)
    }

    /// The owner references for the operator's Secrets. Kubernetes deletes a Secret together with
    /// its owner. So if the brokers' volumes outlive the cluster, the Secrets get no owner.
    fn owners(&self) -> Vec<OwnerReference> {
        if self.keeps_volumes {
            return Vec::new();
        }
        Vec::from_iter(self.cluster.controller_owner_ref(&()))
    }

    /// Updates the owners of a Secret that the operator has created, so that the Secret is kept for
    /// as long as the brokers' volumes exist.
    async fn set_owners(&self, secret: &Secret) -> Result<(), Error> {
        let label = |key: &str| secret.labels().get(key).map(String::as_str);
        let is_ours = label(LABEL_CLUSTER) == Some(self.validated.name.as_str())
            && label(LABEL_MANAGED_BY) == Some(MANAGED_BY);

        // Replace only the references to RocketClusters, and keep all other owners.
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

    /// Whether the operator has created this Secret.
    async fn is_ours(&self, name: &str) -> Result<bool, Error> {
        let existing = self
            .api
            .get_metadata_opt(name)
            .await
            .during(|| format!("read Secret {name}"))?;
        Ok(existing
            .is_some_and(|secret| secret.labels().get(LABEL_CLUSTER) == Some(&self.validated.name)))
    }

    /// Writes `data` to a Secret that the operator has created. Fails for any other Secret.
    async fn write_if_ours(&self, name: &str, data: &SecretData) -> Result<(), Error> {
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

/// Sets `data` and `metadata` in a Secret, and removes the keys in `removed`. Returns the updated
/// Secret.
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
    let secret = api
        .get_opt(name)
        .await
        .during(|| format!("read Secret {name}"))?;
    Ok(secret.as_ref().map(contents))
}

/// Creates a Secret, and returns its content. If it already exists, it is left unchanged, and the
/// existing content is returned.
pub(super) async fn create(
    api: &Api<Secret>,
    metadata: ObjectMeta,
    secret_type: &str,
    data: SecretData,
) -> Result<SecretData, Error> {
    let name = metadata.name.clone().unwrap_or_default();
    let secret = Secret {
        metadata,
        type_: Some(secret_type.to_owned()),
        data: Some(bytes(&data)),
        ..Secret::default()
    };

    let params = PostParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PostParams::default()
    };
    match api.create(&params, &secret).await {
        Ok(_) => {
            tracing::info!(namespace = api.namespace(), name, "created a Secret");
            Ok(data)
        }
        // Somebody else has created it in the meantime.
        Err(error) if is_conflict(&error) => Ok(read(api, &name).await?.unwrap_or_default()),
        Err(error) => Err(error).during(|| format!("create Secret {name}")),
    }
}

/// The type of a Secret with a username and a password.
pub(super) const BASIC: &str = "kubernetes.io/basic-auth";
const TLS: &str = "kubernetes.io/tls";
const OPAQUE: &str = "Opaque";

/// Returns random bytes for a new password.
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

//! The Secrets of users. Their passwords become settings of the users in the brokers.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Api, ResourceExt};
use operator_core::api::{GROUP, RocketCluster, VERSION};
use operator_core::build::{LABEL_CLUSTER, LABEL_MANAGED_BY, MANAGED_BY};
use operator_core::names;
use operator_core::security::{self, PASSWORD, SecretData, USERNAME};
use operator_core::topics::{DesiredMetadata, MetadataResourceKind, initial_user};
use tokio::time::Instant;

use super::{ListedMetadataResources, MetadataReconcileContext, masters};
use crate::controller::secrets;
use crate::error::{Error, KubeResultExt};

/// A Secret is read again after this time, because there is no watch on Secrets.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(120);
/// Limit of remembered Secrets. When it is reached, all are forgotten and read once more.
const MAX_CACHE_ENTRIES: usize = 100_000;
/// The kind that owns the Secret of a user.
const OWNER_KIND: &str = "RocketUser";

/// The Secrets of users as they were read last, by the uid of the object that uses them and their
/// name. An object that is created again has another uid.
#[derive(Default)]
pub(crate) struct UserSecretCache(Mutex<HashMap<(String, String), (Instant, SecretData)>>);

impl UserSecretCache {
    fn get(&self, key: &(String, String)) -> Option<SecretData> {
        let known = self.0.lock().ok()?;
        let (at, data) = known.get(key)?;
        (at.elapsed() < CACHE_TTL).then(|| data.clone())
    }

    fn insert(&self, key: (String, String), data: &SecretData) {
        if let Ok(mut known) = self.0.lock() {
            if known.len() >= MAX_CACHE_ENTRIES {
                known.clear();
            }
            known.insert(key, (Instant::now(), data.clone()));
        }
    }
}

/// Adds the passwords to the users of a cluster, and the cluster's first user. Makes the Secrets
/// that are missing.
pub(super) async fn add_passwords(
    shared: &MetadataReconcileContext,
    cluster: &RocketCluster,
    users: &mut ListedMetadataResources,
) -> Result<(), Error> {
    let context = &shared.context;
    let (namespace, name) = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    let api: Api<Secret> = Api::namespaced(context.client.clone(), &namespace);
    for user in &mut users.declared {
        let Some(secret) = user.secret.clone() else {
            continue;
        };
        let key = (user.uid.clone().unwrap_or_default(), secret.clone());
        let read = match context.passwords.get(&key) {
            Some(cached) => Ok(cached),
            None => ensure_user_secret(shared, &api, cluster, user, &secret, &users.live_uids)
                .await
                .and_then(|data| check(&secret, user, &data).map(|()| data))
                .inspect(|data| context.passwords.insert(key, data)),
        };
        match read {
            Ok(data) => user.set_password(&data[PASSWORD]),
            Err(error) if error.is_permanent() => user.problem = Some(error.to_string()),
            Err(error) => return Err(error),
        }
    }
    let secret = names::admin_secret(&name);
    let key = (cluster.uid().unwrap_or_default(), secret.clone());
    let first = match context.passwords.get(&key) {
        Some(cached) => Some(cached),
        // The other controller makes this one, and reports what is wrong with it.
        None => secrets::read(&api, &secret)
            .await?
            .filter(|data| secrets::check_user(&secret, data).is_ok())
            .inspect(|data| context.passwords.insert(key, data)),
    };
    if let Some(data) = first {
        let first = initial_user(&secret, &data[USERNAME], &data[PASSWORD]);
        users.of_cluster.push(first);
    }
    Ok(())
}

async fn ensure_user_secret(
    shared: &MetadataReconcileContext,
    api: &Api<Secret>,
    cluster: &RocketCluster,
    user: &DesiredMetadata,
    secret: &str,
    live_uids: &BTreeSet<String>,
) -> Result<SecretData, Error> {
    let found = api
        .get_opt(secret)
        .await
        .during(|| format!("read Secret {secret}"))?;
    if let Some(found) = found
        .as_ref()
        .filter(|found| !is_leftover(found, live_uids))
    {
        return Ok(secrets::contents(found));
    }
    let cluster_name = cluster.name_any();
    let labels = [
        (LABEL_CLUSTER, &*cluster_name),
        (LABEL_MANAGED_BY, MANAGED_BY),
    ];
    let owner = user.uid.clone().map(|uid| OwnerReference {
        api_version: format!("{GROUP}/{VERSION}"),
        kind: OWNER_KIND.to_owned(),
        name: user.object.clone(),
        uid,
        controller: Some(true),
        block_owner_deletion: None,
    });
    let metadata = ObjectMeta {
        name: Some(secret.to_owned()),
        namespace: api.namespace().map(str::to_owned),
        labels: Some(labels.map(|(k, v)| (k.to_owned(), v.to_owned())).into()),
        owner_references: owner.map(|owner| vec![owner]),
        ..ObjectMeta::default()
    };
    let mut data = security::user(&user.name, secrets::random()?);
    // If somebody has deleted the Secret, applications still use the password that the brokers
    // have. A new object never inherits it: deleting its predecessor has revoked it.
    if user.was_applied() {
        let current = password(shared, cluster, &user.name).await.map_err(|why| {
            let problem = format!("it is gone, and no broker tells its password: {why}");
            secrets::unusable(secret, &problem)
        })?;
        data.extend(current.map(|password| (PASSWORD.to_owned(), password)));
    }
    let Some(leftover) = found else {
        return secrets::create(api, metadata, secrets::BASIC, data).await;
    };
    let metadata = ObjectMeta {
        resource_version: leftover.resource_version(),
        ..metadata
    };
    secrets::patch(api, secret, &metadata, &data).await?;
    Ok(data)
}

/// Whether a Secret belongs to a deleted RocketUser and only awaits garbage collection.
fn is_leftover(secret: &Secret, live_uids: &BTreeSet<String>) -> bool {
    matches!(secret.owner_references(), [owner] if owner.kind == OWNER_KIND && !live_uids.contains(&owner.uid))
}

/// The password that the brokers have for a user. An error if none has one and not all were asked.
async fn password(
    shared: &MetadataReconcileContext,
    cluster: &RocketCluster,
    user: &str,
) -> Result<Option<String>, String> {
    let status = cluster.status.clone().unwrap_or_default();
    let names = BTreeSet::from([user.to_owned()]);
    let mut failed = None;
    for master in masters(&status).into_values() {
        let table = match master {
            Ok(address) => shared
                .brokers
                .table(address, MetadataResourceKind::User, &names)
                .await
                .map_err(|error| error.to_string()),
            Err(why) => Err(why),
        };
        match table {
            Ok(rows) => {
                let row = rows
                    .get(user)
                    .and_then(|row| row.as_user()?.info.password.as_deref());
                if let Some(password) = row {
                    return Ok(Some(password.to_owned()));
                }
            }
            Err(why) => failed = Some(why),
        }
    }
    failed.map_or(Ok(None), Err)
}

fn check(secret: &str, user: &DesiredMetadata, data: &SecretData) -> Result<(), Error> {
    security::check_user_named(&user.name, data)
        .map_err(|problem| secrets::unusable(secret, &problem))
}

//! The Secrets of users. Their passwords become settings of accounts in the brokers
//! ([`operator_core::topics::accounts`]).
//!
//! The operator writes one Secret for each user, with addresses and certificates, and a new
//! password on request. The Secret of `passwordSecretRef` is only read, and is waited for.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Api, ResourceExt};
use operator_core::api::{
    GROUP, MetadataResourceStatus, PasswordSecretReference, RocketCluster, RocketUser,
    ServiceBindingReference, VERSION,
};
use operator_core::build::{LABEL_CLUSTER, LABEL_MANAGED_BY, MANAGED_BY};
use operator_core::names;
use operator_core::security::{
    self, BINDING_TYPE, CA_CERTIFICATE, CERTIFICATE, InvalidSecret, PASSWORD, PRIVATE_KEY,
    SecretData, USERNAME, authority,
};
use operator_core::topics::{
    self, DesiredMetadata, MetadataProblem, MetadataResourceKind, accounts, initial_user,
};
use tokio::time::Instant;

use super::{MetadataReconcileContext, api, masters};
use crate::controller::context::ReconcileContext;
use crate::controller::secrets;
use crate::controller::status::now;
use crate::error::{Error, KubeResultExt};

/// A Secret is read again after this time, because there is no watch on Secrets.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(120);
/// Limit of remembered Secrets. When it is reached, all are forgotten and read once more.
const MAX_CACHE_ENTRIES: usize = 100_000;
/// The kind that owns the Secret of a user.
const OWNER_KIND: &str = "RocketUser";

/// The uid of the object that uses a Secret, and the Secret's name, or `name/key` if only one key
/// is read. An object that is created again has another uid.
type UserSecretKey = (String, String);

/// The Secret of a user. It has no `Debug`, so that it gets into no log.
#[derive(Clone)]
struct UserSecret {
    key: UserSecretKey,
    namespace: String,
    data: SecretData,
    resource_version: Option<String>,
}

impl UserSecret {
    fn new(key: UserSecretKey, namespace: &str, secret: &Secret) -> Self {
        Self {
            key,
            namespace: namespace.to_owned(),
            data: secrets::contents(secret),
            resource_version: secret.resource_version(),
        }
    }

    /// The user's current account, if this Secret has an earlier one. Its password may be revoked.
    fn successor<'a>(&self, user: &'a DesiredMetadata) -> Option<&'a str> {
        let current = user.credentials()?.username.as_str();
        (accounts::split(current).1 > accounts::split(&self.data[USERNAME]).1).then_some(current)
    }

    fn lacks_renewal(&self, user: &DesiredMetadata) -> bool {
        user.options.renewal.generation > accounts::split(&self.data[USERNAME]).1
    }

    /// Replaces its content, unless it has changed since it was read.
    async fn replace(
        &mut self,
        context: &ReconcileContext,
        metadata: ObjectMeta,
        data: SecretData,
    ) -> Result<(), Error> {
        context.passwords.lock().remove(&self.key);
        let metadata = ObjectMeta {
            resource_version: self.resource_version.clone(),
            ..metadata
        };
        let old = self.data.keys();
        let removed: Vec<&String> = old.filter(|key| !data.contains_key(*key)).collect();
        let api = api(context, Some(&self.namespace));
        let written = secrets::patch(&api, &self.key.1, &metadata, &data, &removed).await?;
        *self = Self::new(self.key.clone(), &self.namespace, &written);
        Ok(())
    }
}

/// The usable Secrets of users as they were read last.
#[derive(Default)]
pub(crate) struct UserSecretCache(Mutex<HashMap<UserSecretKey, (Instant, UserSecret)>>);

impl UserSecretCache {
    fn lock(&self) -> MutexGuard<'_, HashMap<UserSecretKey, (Instant, UserSecret)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, key: &UserSecretKey) -> Option<UserSecret> {
        let known = self.lock();
        let (at, secret) = known.get(key)?;
        (at.elapsed() < CACHE_TTL).then(|| secret.clone())
    }

    fn insert(&self, secret: &UserSecret) {
        let mut known = self.lock();
        if known.len() >= MAX_CACHE_ENTRIES {
            known.clear();
        }
        known.insert(secret.key.clone(), (Instant::now(), secret.clone()));
    }
}

/// Where the password of a user comes from.
enum PasswordOrigin {
    Generated,
    /// From `passwordSecretRef`.
    Provided(String),
    /// That Secret cannot be used now, and the user has a problem that says why.
    Unavailable,
}

impl PasswordOrigin {
    /// The account of the generation that the spec asks for, with its password.
    fn new_account(&self, user: &DesiredMetadata) -> Result<Option<SecretData>, Error> {
        let account = accounts::name(&user.name, user.options.renewal.generation);
        Ok(match self {
            Self::Generated => Some(security::user(&account, secrets::random()?)),
            Self::Provided(password) => Some(SecretData::from([
                (USERNAME.to_owned(), account),
                (PASSWORD.to_owned(), password.clone()),
            ])),
            Self::Unavailable => None,
        })
    }
}

/// A user whose Secret can be used.
struct PreparedUser {
    secret: UserSecret,
    /// A new name and password. They get into the Secret when all brokers have them.
    renewal: Option<SecretData>,
    /// The account that is in its overlap.
    previous: Option<String>,
}

/// The accounts of a cluster's users.
#[derive(Default)]
pub(super) struct UserAccounts {
    /// The cluster's first user, and the accounts that are in their overlap.
    pub(super) without_object: Vec<DesiredMetadata>,
    /// The names of all accounts from before a renewal.
    pub(super) superseded: BTreeSet<String>,
    /// By [`DesiredMetadata::id`].
    prepared: HashMap<(String, String), PreparedUser>,
}

impl UserAccounts {
    /// Gives `users` the names and passwords of their accounts. Makes the Secrets that are missing.
    pub(super) async fn prepare(
        shared: &MetadataReconcileContext,
        cluster: &RocketCluster,
        users: &mut [DesiredMetadata],
    ) -> Result<Self, Error> {
        let mut source = UserSecretReconciler {
            shared,
            cluster,
            namespace: cluster.namespace().unwrap_or_default(),
            ca: None,
        };
        let mut found = Self::default();
        found.without_object.extend(source.initial_user().await?);
        if !users.is_empty() {
            source.ca = source.read_ca().await?;
        }
        let all = [&*users, &found.without_object[..]].concat();
        let owners = topics::owners(&all);
        let mut current = HashMap::new();
        for user in users.iter_mut() {
            // An object that does not count gets no Secret.
            if owners[&*user.name].id() == user.id() && !user.is_placeholder {
                current.insert(user.name.clone(), found.add(&source, user).await?);
            }
        }
        for user in users {
            if let Some(account) = current.get(&user.name) {
                user.name.clone_from(account);
            }
        }
        Ok(found)
    }

    /// Returns the name of the user's current account.
    async fn add(
        &mut self,
        source: &UserSecretReconciler<'_>,
        user: &mut DesiredMetadata,
    ) -> Result<String, Error> {
        let origin = source.password_origin(user).await;
        let origin = note_problem(user, origin)?.unwrap_or(PasswordOrigin::Unavailable);
        let loaded = source.load(user, &origin).await;
        let Some(mut secret) = note_problem(user, loaded)?.flatten() else {
            // Its accounts stay as they are.
            let known = user.credentials().map(|known| &known.username);
            let account = known.unwrap_or(&user.name).clone();
            let previous = user.previous_account(&account, &now());
            self.without_object
                .extend(previous.map(|name| user.for_account(&name)));
            return Ok(account);
        };
        let updated = source.update(user, &mut secret, &origin).await;
        let renewal = note_problem(user, updated)?.flatten();
        let data = renewal.as_ref().unwrap_or(&secret.data);
        let account = data[USERNAME].clone();
        user.set_password(&data[PASSWORD]);
        let previous = match renewal {
            Some(_) => Some(secret.data[USERNAME].clone()),
            None => user.previous_account(&account, &now()),
        };
        self.without_object
            .extend(previous.as_ref().map(|name| user.for_account(name)));
        self.superseded.extend(accounts::predecessors(&account));
        let prepared = PreparedUser {
            secret,
            renewal,
            previous,
        };
        self.prepared.insert(user.id(), prepared);
        Ok(account)
    }

    /// Completes the Secret and the status of a user whose account is on all brokers.
    pub(super) async fn publish(
        &mut self,
        context: &ReconcileContext,
        user: &DesiredMetadata,
        status: &mut MetadataResourceStatus,
    ) -> Result<(), Error> {
        let Some(mut prepared) = self.prepared.remove(&user.id()) else {
            return Ok(());
        };
        let secret = &mut prepared.secret;
        if let Some(renewal) = prepared.renewal {
            let data = secret.data.clone().into_iter().chain(renewal).collect();
            let metadata = ObjectMeta::default();
            secret.replace(context, metadata, data).await?;
        }
        status.credentials = Some(user.applied_credentials(prepared.previous.as_deref(), &now()));
        let name = secret.key.1.clone();
        let is_bindable = secret.data.contains_key(BINDING_TYPE);
        status.binding = is_bindable.then_some(ServiceBindingReference { name });
        Ok(())
    }
}

/// Makes an error that only a person can end the problem of this user, so that the others go on.
/// So does any error in the namespace of a tenant.
pub(super) fn note_problem<T>(
    user: &mut DesiredMetadata,
    result: Result<T, Error>,
) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_permanent() => {
            user.problem = Some(MetadataProblem::SecretNotUsable(error.to_string()));
            Ok(None)
        }
        Err(error) if user.is_tenant => {
            user.problem = Some(MetadataProblem::WaitsForSecret(error.to_string()));
            Ok(None)
        }
        other => other.map(Some),
    }
}

struct UserSecretReconciler<'a> {
    shared: &'a MetadataReconcileContext,
    cluster: &'a RocketCluster,
    /// That of the cluster. The Secrets of a user are in its own.
    namespace: String,
    /// The operator's own CA, if the cluster uses it.
    ca: Option<SecretData>,
}

impl UserSecretReconciler<'_> {
    fn api(&self, namespace: &str) -> Api<Secret> {
        api(&self.shared.context, Some(namespace))
    }

    async fn get(&self, namespace: &str, name: &str) -> Result<Option<Secret>, Error> {
        let found = self.api(namespace).get_opt(name).await;
        found.during(|| format!("read Secret {name}"))
    }

    async fn read_ca(&self) -> Result<Option<SecretData>, Error> {
        let security = self.cluster.spec.security.as_ref();
        match security.and_then(|security| security.tls.as_ref()) {
            Some(tls) if tls.secret_ref.is_none() => {
                secrets::read(
                    &self.api(&self.namespace),
                    &names::ca_secret(&self.cluster.name_any()),
                )
                .await
            }
            _ => Ok(None),
        }
    }

    /// The other controller makes its Secret, and reports what is wrong with it.
    async fn initial_user(&self) -> Result<Option<DesiredMetadata>, Error> {
        let cache = &self.shared.context.passwords;
        let name = names::admin_secret(&self.cluster.name_any());
        let key = (self.cluster.uid().unwrap_or_default(), name.clone());
        let secret = match cache.get(&key) {
            Some(cached) => Some(cached),
            None => self
                .get(&self.namespace, &name)
                .await?
                .map(|found| UserSecret::new(key, &self.namespace, &found))
                .filter(|found| security::check_user(&found.data).is_ok())
                .inspect(|found| cache.insert(found)),
        };
        Ok(secret.map(|found| initial_user(&name, &found.data[USERNAME], &found.data[PASSWORD])))
    }

    async fn password_origin(&self, user: &mut DesiredMetadata) -> Result<PasswordOrigin, Error> {
        let Some(PasswordSecretReference { name, key }) = &user.password_secret else {
            return Ok(PasswordOrigin::Generated);
        };
        let cache = &self.shared.context.passwords;
        let cache_key = (
            user.uid.clone().unwrap_or_default(),
            format!("{name}/{key}"),
        );
        // A renewal must get the password that is in the Secret by now.
        let generation = user.options.renewal.generation;
        let is_settled = user
            .credentials()
            .is_some_and(|known| accounts::split(&known.username).1 >= generation);
        if let Some(cached) = cache.get(&cache_key).filter(|_| is_settled) {
            return Ok(PasswordOrigin::Provided(cached.data[key].clone()));
        }
        let missing = match self.get(&user.namespace, name).await? {
            Some(found) => {
                let mut secret = UserSecret::new(cache_key, &user.namespace, &found);
                secret.data.retain(|other, _| other == key);
                match security::credential(&secret.data, key) {
                    Ok(password) => {
                        cache.insert(&secret);
                        return Ok(PasswordOrigin::Provided(password.to_owned()));
                    }
                    Err(InvalidSecret::MissingKey(_)) => format!("has no key {key}"),
                    Err(problem) => return Err(secrets::unusable(name, &problem)),
                }
            }
            None => "does not exist".to_owned(),
        };
        let message = format!("the Secret {name} of spec.passwordSecretRef {missing}");
        user.problem = Some(MetadataProblem::WaitsForSecret(message));
        Ok(PasswordOrigin::Unavailable)
    }

    /// The Secret that the operator writes for a user. It is made if it does not exist, unless
    /// there is no password for it.
    async fn load(
        &self,
        user: &DesiredMetadata,
        origin: &PasswordOrigin,
    ) -> Result<Option<UserSecret>, Error> {
        let context = &*self.shared.context;
        let name = user.secret.clone().unwrap_or_default();
        let key = (user.uid.clone().unwrap_or_default(), name.clone());
        // A renewal must not replace a password that is in the Secret by now.
        let cached = context.passwords.get(&key);
        let is_current = |s: &UserSecret| !s.lacks_renewal(user) && s.successor(user).is_none();
        if let Some(cached) = cached.filter(is_current) {
            return Ok(Some(cached));
        }
        let secret = match self.get(&user.namespace, &name).await? {
            Some(found) if found.labels().get(LABEL_CLUSTER) != Some(&self.cluster.name_any()) => {
                let problem = "the operator writes only Secrets that it has made: name another one in spec.bindingSecretRef, and one with your own password in spec.passwordSecretRef";
                return Err(secrets::unusable(&name, &problem));
            }
            Some(found) => {
                let mut secret = UserSecret::new(key, &user.namespace, &found);
                if self.is_leftover(&found, user).await? {
                    let Some((metadata, data)) = self.build(user, &name, origin).await? else {
                        return Ok(None);
                    };
                    secret.replace(context, metadata, data).await?;
                }
                secret
            }
            None => {
                let Some((metadata, data)) = self.build(user, &name, origin).await? else {
                    return Ok(None);
                };
                secrets::create(&self.api(&user.namespace), metadata, secrets::BASIC, data).await?;
                let made = self.get(&user.namespace, &name).await?.unwrap_or_default();
                UserSecret::new(key, &user.namespace, &made)
            }
        };
        let username = secret.data.get(USERNAME);
        let generation = username.map_or(1, |account| accounts::split(account).1);
        security::check_user_named(&accounts::name(&user.name, generation), &secret.data)
            .map_err(|problem| secrets::unusable(&name, &problem))?;
        if let Some(current) = secret.successor(user) {
            let problem = format!("its account was replaced by {current}: delete the Secret");
            return Err(secrets::unusable(&name, &problem));
        }
        context.passwords.insert(&secret);
        Ok(Some(secret))
    }

    /// Whether a Secret belongs to a deleted RocketUser and only awaits garbage collection.
    async fn is_leftover(&self, secret: &Secret, user: &DesiredMetadata) -> Result<bool, Error> {
        let [owner] = secret.owner_references() else {
            return Ok(false);
        };
        let uid = Some(&owner.uid);
        if owner.kind != OWNER_KIND || uid == user.uid.as_ref() {
            return Ok(false);
        }
        let users = api::<RocketUser>(&self.shared.context, Some(&user.namespace));
        let found = users.get_metadata_opt(&owner.name).await;
        let found = found.during(|| format!("read RocketUser {}", owner.name))?;
        Ok(found.is_none_or(|found| {
            found.metadata.uid.as_ref() != uid || found.metadata.deletion_timestamp.is_some()
        }))
    }

    /// A new Secret for a user, if there is a password for it.
    async fn build(
        &self,
        user: &DesiredMetadata,
        name: &str,
        origin: &PasswordOrigin,
    ) -> Result<Option<(ObjectMeta, SecretData)>, Error> {
        let Some(mut data) = origin.new_account(user)? else {
            return Ok(None);
        };
        let cluster = self.cluster.name_any();
        let labels = [(LABEL_CLUSTER, &*cluster), (LABEL_MANAGED_BY, MANAGED_BY)];
        let owner = user.uid.clone().map(|uid| OwnerReference {
            api_version: format!("{GROUP}/{VERSION}"),
            kind: OWNER_KIND.to_owned(),
            name: user.object.clone(),
            uid,
            controller: Some(true),
            block_owner_deletion: None,
        });
        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(user.namespace.clone()),
            labels: Some(labels.map(|(k, v)| (k.to_owned(), v.to_owned())).into()),
            owner_references: owner.map(|owner| vec![owner]),
            ..ObjectMeta::default()
        };
        // If somebody has deleted the Secret, applications still use the password that the brokers
        // have. No object gets one that it has not given to all of them.
        if let Some(known) = user.credentials() {
            let current = self.password(&known.username).await.map_err(|why| {
                let problem = format!("it is gone, and no broker tells its password: {why}");
                secrets::unusable(name, &problem)
            })?;
            data.insert(USERNAME.to_owned(), known.username.clone());
            data.extend(current.map(|password| (PASSWORD.to_owned(), password)));
        }
        // `update` reports why a certificate is missing.
        self.add_connection(user, &mut data).ok();
        Ok(Some((metadata, data)))
    }

    /// Brings a Secret up to date. Returns the name and password of a renewal that has to reach the
    /// brokers before the Secret.
    async fn update(
        &self,
        user: &mut DesiredMetadata,
        secret: &mut UserSecret,
        origin: &PasswordOrigin,
    ) -> Result<Option<SecretData>, Error> {
        let name = secret.key.1.clone();
        let mut data = secret.data.clone();
        let mut renewal = None;
        match (origin, secret.lacks_renewal(user)) {
            (PasswordOrigin::Provided(password), true) if *password == data[PASSWORD] => {
                let message = "spec.passwordRenewal waits for another password in the Secret of spec.passwordSecretRef";
                user.problem = Some(MetadataProblem::WaitsForSecret(message.to_owned()));
            }
            (_, true) => renewal = origin.new_account(user)?,
            (PasswordOrigin::Provided(password), false) => {
                data.insert(PASSWORD.to_owned(), password.clone());
            }
            (_, false) => {}
        }
        // A revocation does not wait for brokers that are away.
        if !user.options.has_overlap() {
            data.extend(renewal.take().into_iter().flatten());
        }
        let certified = self.add_connection(user, &mut data);
        if data != secret.data {
            let context = &*self.shared.context;
            let metadata = ObjectMeta::default();
            secret.replace(context, metadata, data).await?;
        }
        certified.map_err(|problem| secrets::unusable(&name, &problem))?;
        Ok(renewal)
    }

    /// Sets the addresses, the CAs and the client certificate. An error says why the last one
    /// cannot be issued; the others are set anyway.
    fn add_connection(&self, user: &DesiredMetadata, data: &mut SecretData) -> Result<(), String> {
        let cluster = self.cluster.name_any();
        let seconds = now().0.as_second();
        data.extend(security::binding(self.cluster.status.as_ref()));
        let issued = match &self.ca {
            _ if !user.options.client_certificate => {
                data.remove(CERTIFICATE);
                data.remove(PRIVATE_KEY);
                Ok(())
            }
            Some(ca) if secrets::is_current(ca, data, seconds) => Ok(()),
            Some(ca) => security::issue_client_certificate(&cluster, &user.name, ca, seconds)
                .map(|issued| data.extend(issued))
                .map_err(|error| format!("the CA cannot sign a client certificate: {error}")),
            None => Err(format!(
                "spec.clientCertificate needs the operator's own CA: remove it, or give the RocketCluster {cluster} spec.security.tls without secretRef"
            )),
        };
        // While the servers move to another TLS Secret, clients trust what the operator trusts.
        let in_use = self.shared.context.clients.trust(&self.namespace, &cluster);
        let own = self.ca.as_ref().map(authority::trust_bundle);
        match security::merge_bundles(own.into_iter().chain(in_use)) {
            Some(trusted) => data.insert(CA_CERTIFICATE.to_owned(), trusted),
            None => data.remove(CA_CERTIFICATE),
        };
        issued
    }

    /// The password that the brokers have for an account. An error if none has one and not all were
    /// asked.
    async fn password(&self, account: &str) -> Result<Option<String>, String> {
        let status = self.cluster.status.clone().unwrap_or_default();
        let names = BTreeSet::from([account.to_owned()]);
        let mut failed = None;
        for master in masters(&status).into_values() {
            let table = match master {
                Ok(address) => self
                    .shared
                    .brokers
                    .table(address, MetadataResourceKind::User, &names)
                    .await
                    .map_err(|error| error.to_string()),
                Err(why) => Err(why),
            };
            match table {
                Ok(rows) => {
                    let row = rows
                        .get(account)
                        .and_then(|row| row.as_user()?.info.password.as_deref());
                    // A restore leaves those empty that it cannot decrypt.
                    if let Some(password) = row.filter(|password| !password.is_empty()) {
                        return Ok(Some(password.to_owned()));
                    }
                }
                Err(why) => failed = Some(why),
            }
        }
        failed.map_or(Ok(None), Err)
    }
}

//! The Secrets of users. The passwords in these Secrets are applied to the users' accounts on the
//! brokers ([`operator_core::topics::accounts`]).
//!
//! The operator writes one Secret for each RocketUser. The Secret holds the cluster's addresses,
//! certificates and, on request, a new password. The operator never writes the Secret that
//! `passwordSecretRef` names. If that Secret is missing, the RocketUser waits for it, and is not
//! ready.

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

/// A cached Secret is read again after this time, because the operator does not watch Secrets.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(120);
/// Maximum number of cached Secrets. When it is reached, the whole cache is cleared.
const MAX_CACHE_ENTRIES: usize = 100_000;
/// The kind of the Kubernetes object that owns a user's Secret.
const OWNER_KIND: &str = "RocketUser";

/// The cache key of a Secret. The first part is the uid of the object that uses the Secret, so a
/// recreated object gets a new cache entry. The second part is the Secret's name, or `name/key` if
/// only one key is read.
type UserSecretKey = (String, String);

/// The Secret of a user. This type does not implement `Debug`, so that it cannot end up in a log.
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

    /// The password generation of the account in this Secret.
    fn generation(&self) -> i32 {
        accounts::split(&self.data[USERNAME]).1
    }

    /// Returns the account name in the user's status, if that account is newer than the account in
    /// this Secret. In that case, the password in this Secret may already have been revoked.
    fn newer_account_in_status<'a>(&self, user: &'a DesiredMetadata) -> Option<&'a str> {
        let current = user.credentials()?.username.as_str();
        let (_, current_generation) = accounts::split(current);
        (current_generation > self.generation()).then_some(current)
    }

    /// Whether the spec asks for a newer password generation than this Secret has.
    fn needs_renewal(&self, user: &DesiredMetadata) -> bool {
        user.options.renewal.generation > self.generation()
    }

    /// Replaces the Secret's content. Fails if the Secret has changed since it was read.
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

        let removed: Vec<&String> = self
            .data
            .keys()
            .filter(|key| !data.contains_key(*key))
            .collect();
        let api = api(context, Some(&self.namespace));
        let written = secrets::patch(&api, &self.key.1, &metadata, &data, &removed).await?;
        *self = Self::new(self.key.clone(), &self.namespace, &written);
        Ok(())
    }
}

/// A cache of the users' Secrets, each as it was last read. Only usable Secrets are cached.
#[derive(Default)]
pub(crate) struct UserSecretCache(Mutex<HashMap<UserSecretKey, (Instant, UserSecret)>>);

impl UserSecretCache {
    fn lock(&self) -> MutexGuard<'_, HashMap<UserSecretKey, (Instant, UserSecret)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, key: &UserSecretKey) -> Option<UserSecret> {
        let entries = self.lock();
        let (stored_at, secret) = entries.get(key)?;
        (stored_at.elapsed() < CACHE_TTL).then(|| secret.clone())
    }

    fn insert(&self, secret: &UserSecret) {
        let mut entries = self.lock();
        if entries.len() >= MAX_CACHE_ENTRIES {
            entries.clear();
        }
        entries.insert(secret.key.clone(), (Instant::now(), secret.clone()));
    }
}

/// Where the password of a user comes from.
enum PasswordOrigin {
    Generated,
    /// From `passwordSecretRef`.
    Provided(String),
    /// The Secret in `passwordSecretRef` cannot be used now. The user's `problem` says why.
    Unavailable,
}

impl PasswordOrigin {
    /// Returns the account name and password for the password generation that the spec asks for.
    /// Returns `None` if the password is unavailable.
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
    /// A new account name and password. They are written to the Secret once all brokers have them.
    pending_account: Option<SecretData>,
    /// The previous account, which stays valid during the overlap period after a renewal.
    previous_account: Option<String>,
}

/// The accounts of a cluster's users.
#[derive(Default)]
pub(super) struct UserAccounts {
    /// The accounts that have no RocketUser of their own: the cluster's initial user, and accounts
    /// that a password renewal has replaced but that stay valid during the overlap period.
    pub(super) accounts_without_object: Vec<DesiredMetadata>,
    /// The names of all accounts that a password renewal has replaced.
    pub(super) superseded: BTreeSet<String>,
    /// The users whose Secrets can be used, by [`DesiredMetadata::id`].
    prepared: HashMap<(String, String), PreparedUser>,
}

impl UserAccounts {
    /// Prepares the accounts that the brokers should have for `users`, and creates the users'
    /// missing Secrets.
    ///
    /// Each password renewal gives a user a new *account* in the brokers. For example, the second
    /// account of the user `billing` is `billing@2`. This function sets each user's name and
    /// password to those of the user's current account.
    pub(super) async fn prepare(
        shared: &MetadataReconcileContext,
        cluster: &RocketCluster,
        users: &mut [DesiredMetadata],
    ) -> Result<Self, Error> {
        let mut reconciler = UserSecretReconciler {
            shared,
            cluster,
            namespace: cluster.namespace().unwrap_or_default(),
            ca: None,
        };
        let mut user_accounts = Self::default();

        // The cluster's initial user has an account, but no RocketUser object.
        user_accounts
            .accounts_without_object
            .extend(reconciler.initial_user().await?);

        // The CA is needed only for the users' Secrets: for client certificates and trusted CAs.
        if !users.is_empty() {
            reconciler.ca = reconciler.read_ca().await?;
        }

        // Several RocketUser objects may declare the same user name. `owners` picks one of them as
        // the *owner* of that name.
        let all_users = [&*users, &user_accounts.accounts_without_object[..]].concat();
        let owners = topics::owners(&all_users);

        // Prepare the Secret of each object that owns its user name, and remember the user's
        // current account. Skip placeholders, which stand for unreadable objects and get no Secret.
        let mut current_account_by_user = HashMap::new();
        for user in users.iter_mut() {
            let owns_name = owners[&*user.name].id() == user.id();
            if owns_name && !user.is_placeholder {
                let account = user_accounts.prepare_user(&reconciler, user).await?;
                current_account_by_user.insert(user.name.clone(), account);
            }
        }

        // Replace each user's name with the name of its current account, such as `billing@2`. If
        // several objects declare the same user, rename all of them. Otherwise their names would
        // differ, and the conflict between them would go unnoticed.
        for user in users {
            if let Some(account) = current_account_by_user.get(&user.name) {
                user.name.clone_from(account);
            }
        }
        Ok(user_accounts)
    }

    /// Loads and updates the Secret of a user, and sets the user's password from it. Returns the
    /// name of the user's current account in the brokers.
    ///
    /// Each password *renewal* replaces the user's account with a new one. The names of all
    /// replaced accounts are added to `self.superseded`. The *previous* account, which was replaced
    /// last, stays valid for an overlap period. No RocketUser object declares that account, so it
    /// is added to `self.accounts_without_object`.
    ///
    /// A problem with a Secret that concerns only this user is stored in `user.problem`, and is not
    /// returned as an error.
    async fn prepare_user(
        &mut self,
        reconciler: &UserSecretReconciler<'_>,
        user: &mut DesiredMetadata,
    ) -> Result<String, Error> {
        // Find the source of the password, and then load or create the Secret.
        let origin_result = reconciler.password_origin(user).await;
        let origin =
            catch_user_problem(user, origin_result)?.unwrap_or(PasswordOrigin::Unavailable);
        let load_result = reconciler.load_secret(user, &origin).await;

        // There is no Secret if loading has failed, or if no password is available to create one.
        let usable_secret = catch_user_problem(user, load_result)?.flatten();
        let Some(mut secret) = usable_secret else {
            // Without a usable Secret, keep the accounts that the user's status records: the
            // current account and the previous one.
            let applied_account = user.credentials().map(|credentials| &credentials.username);
            let account = applied_account.unwrap_or(&user.name).clone();
            let previous_account = user.previous_account(&account, &now());
            self.accounts_without_object
                .extend(previous_account.map(|name| user.for_account(&name)));
            return Ok(account);
        };

        // If a password renewal keeps the old account valid for an overlap period, the brokers must
        // get the new account before the Secret does. `update_secret` then returns the new account
        // instead of writing it to the Secret. This *pending* account is treated as the user's
        // current account, so that it gets created on the brokers.
        let update_result = reconciler.update_secret(user, &mut secret, &origin).await;
        let pending_account = catch_user_problem(user, update_result)?.flatten();
        let data = pending_account.as_ref().unwrap_or(&secret.data);
        let account = data[USERNAME].clone();
        user.set_password(&data[PASSWORD]);

        // Keep the previous account in the brokers. While an account is pending, the previous
        // account is the one that is still in the Secret.
        let previous_account = match pending_account {
            Some(_) => Some(secret.data[USERNAME].clone()),
            None => user.previous_account(&account, &now()),
        };
        self.accounts_without_object
            .extend(previous_account.as_ref().map(|name| user.for_account(name)));
        self.superseded.extend(accounts::predecessors(&account));

        // Keep the Secret, which is completed after the brokers have been changed.
        let prepared = PreparedUser {
            secret,
            pending_account,
            previous_account,
        };
        self.prepared.insert(user.id(), prepared);
        Ok(account)
    }

    /// Finishes the reconcile of a user once all brokers have the user's account. Writes a pending
    /// new account to the user's Secret, and updates `status`.
    pub(super) async fn complete_secret_and_status(
        &mut self,
        context: &ReconcileContext,
        user: &DesiredMetadata,
        status: &mut MetadataResourceStatus,
    ) -> Result<(), Error> {
        let Some(mut prepared) = self.prepared.remove(&user.id()) else {
            return Ok(());
        };

        let secret = &mut prepared.secret;
        if let Some(pending_account) = prepared.pending_account {
            let data = secret
                .data
                .clone()
                .into_iter()
                .chain(pending_account)
                .collect();
            let metadata = ObjectMeta::default();
            secret.replace(context, metadata, data).await?;
        }

        status.credentials =
            Some(user.applied_credentials(prepared.previous_account.as_deref(), &now()));
        let name = secret.key.1.clone();
        let is_bindable = secret.data.contains_key(BINDING_TYPE);
        status.binding = is_bindable.then_some(ServiceBindingReference { name });
        Ok(())
    }
}

/// Returns the value of a successful `result`. If `result` is an error that concerns only this
/// user, stores the error in `user.problem` and returns `None`, so that the other users can still
/// be reconciled.
///
/// Two kinds of error are treated as concerning only this user: errors that a person has to
/// resolve, and errors in a tenant's namespace. All other errors are propagated.
pub(super) fn catch_user_problem<T>(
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

/// Reads, creates and updates the Secrets of one cluster's users.
struct UserSecretReconciler<'a> {
    shared: &'a MetadataReconcileContext,
    cluster: &'a RocketCluster,
    /// The cluster's namespace. The Secrets of a user are in the user's own namespace.
    namespace: String,
    /// The operator's own CA, if the cluster uses it.
    ca: Option<SecretData>,
}

impl UserSecretReconciler<'_> {
    fn api(&self, namespace: &str) -> Api<Secret> {
        api(&self.shared.context, Some(namespace))
    }

    async fn read_secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, Error> {
        self.api(namespace)
            .get_opt(name)
            .await
            .during(|| format!("read Secret {name}"))
    }

    /// Reads the Secret of the operator's own CA, if the cluster uses that CA.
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

    /// Returns the cluster's initial user, if its Secret exists and is valid. The RocketCluster
    /// controller creates that Secret, and reports any problem with it.
    async fn initial_user(&self) -> Result<Option<DesiredMetadata>, Error> {
        let cache = &self.shared.context.passwords;
        let name = names::admin_secret(&self.cluster.name_any());
        let key = (self.cluster.uid().unwrap_or_default(), name.clone());

        let secret = match cache.get(&key) {
            Some(cached) => Some(cached),
            None => self
                .read_secret(&self.namespace, &name)
                .await?
                .map(|secret| UserSecret::new(key, &self.namespace, &secret))
                .filter(|secret| security::check_user(&secret.data).is_ok())
                .inspect(|secret| cache.insert(secret)),
        };
        Ok(
            secret
                .map(|secret| initial_user(&name, &secret.data[USERNAME], &secret.data[PASSWORD])),
        )
    }

    /// Finds out where the password of a user comes from. The operator generates the password,
    /// unless `passwordSecretRef` names a Secret that provides it.
    ///
    /// If that Secret or its key is missing, sets `user.problem` and returns `Unavailable`. An
    /// invalid password is an error.
    async fn password_origin(&self, user: &mut DesiredMetadata) -> Result<PasswordOrigin, Error> {
        let Some(PasswordSecretReference { name, key }) = &user.password_secret else {
            return Ok(PasswordOrigin::Generated);
        };

        let cache = &self.shared.context.passwords;
        let cache_key = (
            user.uid.clone().unwrap_or_default(),
            format!("{name}/{key}"),
        );

        // Each password renewal raises the *generation* of the user's account. If the spec asks for
        // a higher generation than the account has, a renewal is due. A renewal must use the latest
        // password in the Secret, so it bypasses the cache.
        let desired_generation = user.options.renewal.generation;
        let has_desired_generation = user.credentials().is_some_and(|credentials| {
            let (_, account_generation) = accounts::split(&credentials.username);
            account_generation >= desired_generation
        });
        if has_desired_generation && let Some(cached) = cache.get(&cache_key) {
            return Ok(PasswordOrigin::Provided(cached.data[key].clone()));
        }

        let secret_problem = |complaint: &str| {
            let message = format!("the Secret {name} of spec.passwordSecretRef {complaint}");
            MetadataProblem::WaitsForSecret(message)
        };
        let Some(live_secret) = self.read_secret(&user.namespace, name).await? else {
            user.problem = Some(secret_problem("does not exist"));
            return Ok(PasswordOrigin::Unavailable);
        };

        // Cache only the Secret's password entry.
        let mut secret = UserSecret::new(cache_key, &user.namespace, &live_secret);
        secret.data.retain(|other, _| other == key);
        match security::credential(&secret.data, key) {
            Ok(password) => {
                cache.insert(&secret);
                Ok(PasswordOrigin::Provided(password.to_owned()))
            }
            Err(InvalidSecret::MissingKey(_)) => {
                user.problem = Some(secret_problem(&format!("has no key {key}")));
                Ok(PasswordOrigin::Unavailable)
            }
            Err(problem) => Err(secrets::unusable(name, &problem)),
        }
    }

    /// Returns the Secret that the operator writes for a user, and creates it if it does not exist.
    /// Returns `None` if the Secret has to be created, but no password is available.
    ///
    /// Fails if the Secret holds the account of another user, or an account that a password renewal
    /// has replaced.
    async fn load_secret(
        &self,
        user: &DesiredMetadata,
        origin: &PasswordOrigin,
    ) -> Result<Option<UserSecret>, Error> {
        let context = &*self.shared.context;
        let secret_name = user.secret.clone().unwrap_or_default();
        let cache_key = (user.uid.clone().unwrap_or_default(), secret_name.clone());

        // Each password renewal creates a new *generation* of the user's account. Use the cached
        // Secret only if neither the user's spec nor its status has a newer generation. Otherwise
        // the real Secret may already be renewed, and the outdated copy would cause a second
        // renewal with another password.
        let is_current = |cached: &UserSecret| {
            !cached.needs_renewal(user) && cached.newer_account_in_status(user).is_none()
        };
        if let Some(cached) = context.passwords.get(&cache_key).filter(is_current) {
            return Ok(Some(cached));
        }

        let Some(secret) = self.read_or_create(user, cache_key, origin).await? else {
            return Ok(None);
        };

        // Check that the Secret's account belongs to this user. An account name consists of the
        // user's name and a password generation, as in `billing@2`. Only the user's name is checked
        // here, so the generation is taken from the Secret itself.
        let username = secret.data.get(USERNAME);
        let first_generation = 1;
        let generation = username.map_or(first_generation, |account| {
            let (_user_name, generation) = accounts::split(account);
            generation
        });
        security::check_user_named(&accounts::name(&user.name, generation), &secret.data)
            .map_err(|problem| secrets::unusable(&secret_name, &problem))?;

        // The status shows whether a renewal has already replaced the Secret's account.
        if let Some(current_account) = secret.newer_account_in_status(user) {
            let problem =
                format!("its account was replaced by {current_account}: delete the Secret");
            return Err(secrets::unusable(&secret_name, &problem));
        }

        context.passwords.insert(&secret);
        Ok(Some(secret))
    }

    /// Reads the Secret of a user from the API server. A missing Secret is created. A Secret that
    /// is left over from a deleted user gets new content. Both cases need a password, and return
    /// `None` if no password is available.
    ///
    /// Fails if the Secret exists and the operator has not created it.
    async fn read_or_create(
        &self,
        user: &DesiredMetadata,
        key: UserSecretKey,
        origin: &PasswordOrigin,
    ) -> Result<Option<UserSecret>, Error> {
        let namespace = &user.namespace;
        let (_, name) = key.clone();

        let Some(existing) = self.read_secret(namespace, &name).await? else {
            let Some((metadata, data)) = self.build_secret(user, &name, origin).await? else {
                return Ok(None);
            };
            secrets::create(&self.api(namespace), metadata, secrets::BASIC, data).await?;

            // Read the new Secret back, to get its resource version.
            let created = self
                .read_secret(namespace, &name)
                .await?
                .unwrap_or_default();
            return Ok(Some(UserSecret::new(key, namespace, &created)));
        };

        if existing.labels().get(LABEL_CLUSTER) != Some(&self.cluster.name_any()) {
            let problem = "the operator writes only Secrets that it has created: name another one in spec.bindingSecretRef, and put a Secret with your own password in spec.passwordSecretRef";
            return Err(secrets::unusable(&name, &problem));
        }

        let mut secret = UserSecret::new(key, namespace, &existing);
        if self.is_leftover(&existing, user).await? {
            let Some((metadata, data)) = self.build_secret(user, &name, origin).await? else {
                return Ok(None);
            };
            secret.replace(&self.shared.context, metadata, data).await?;
        }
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
        let live_owner = users
            .get_metadata_opt(&owner.name)
            .await
            .during(|| format!("read RocketUser {}", owner.name))?;
        Ok(live_owner.is_none_or(|object| {
            object.metadata.uid.as_ref() != uid || object.metadata.deletion_timestamp.is_some()
        }))
    }

    /// Builds the metadata and the content of a new Secret for a user. Returns `None` if no
    /// password is available.
    async fn build_secret(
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

        // If the user's status records an account, the user had a Secret before, and somebody has
        // deleted that Secret. Applications still use the recorded account and its password. So
        // keep that account, and recover its password from the brokers. If no broker has it, keep
        // the new password in `data`.
        //
        // Only the recorded account is recovered. Any other account on the brokers may belong to
        // somebody else, whose password must not end up in this Secret.
        if let Some(credentials) = user.credentials() {
            let recovery_result = self.recover_password(&credentials.username).await;
            let recovered = recovery_result.map_err(|why| {
                let problem = format!(
                    "it was deleted, and its password cannot be recovered from any broker: {why}"
                );
                secrets::unusable(name, &problem)
            })?;
            data.insert(USERNAME.to_owned(), credentials.username.clone());
            data.extend(recovered.map(|password| (PASSWORD.to_owned(), password)));
        }

        // Ignore a failure to issue the client certificate. `update_secret` runs next, and reports
        // that failure.
        self.set_connection_details(user, &mut data).ok();
        Ok(Some((metadata, data)))
    }

    /// Brings the password, addresses and certificates in a user's Secret up to date.
    ///
    /// A password *renewal* replaces the user's account with a new one. The user may ask for an
    /// *overlap*, during which the old account stays valid. With an overlap, applications should
    /// see the new account only after the brokers have it.
    ///
    /// So a renewal with an overlap returns the new account's name and password, instead of writing
    /// them to the Secret. In all other cases the result is `None`.
    async fn update_secret(
        &self,
        user: &mut DesiredMetadata,
        secret: &mut UserSecret,
        origin: &PasswordOrigin,
    ) -> Result<Option<SecretData>, Error> {
        let (_, secret_name) = secret.key.clone();
        let mut data = secret.data.clone();
        let mut new_account = None;

        if secret.needs_renewal(user) {
            // A renewal is meant to revoke the old password. If the provided password has not
            // changed, postpone the renewal until it does.
            if let PasswordOrigin::Provided(password) = origin
                && *password == data[PASSWORD]
            {
                let message = "spec.passwordRenewal waits for another password in the Secret of spec.passwordSecretRef";
                user.problem = Some(MetadataProblem::WaitsForSecret(message.to_owned()));
            } else {
                new_account = origin.new_account(user)?;
            }
        } else if let PasswordOrigin::Provided(password) = origin {
            // Without a renewal, a provided password replaces the password of the current account.
            data.insert(PASSWORD.to_owned(), password.clone());
        }

        // Without an overlap, the old password is revoked at once. So write the new account to the
        // Secret now, instead of waiting until every broker has it.
        if !user.options.has_overlap()
            && let Some(account) = new_account.take()
        {
            data.extend(account);
        }

        // If no client certificate can be issued, write the other changes first, and report the
        // failure afterwards.
        let certificate_result = self.set_connection_details(user, &mut data);
        if data != secret.data {
            let context = &*self.shared.context;
            let no_metadata_changes = ObjectMeta::default();
            secret.replace(context, no_metadata_changes, data).await?;
        }
        certificate_result.map_err(|problem| secrets::unusable(&secret_name, &problem))?;
        Ok(new_account)
    }

    /// Writes a client's connection details into the Secret content `data`: the cluster's
    /// addresses, the trusted CAs and the client certificate. If the certificate cannot be issued,
    /// returns the reason as an error, but still writes the other values.
    fn set_connection_details(
        &self,
        user: &DesiredMetadata,
        data: &mut SecretData,
    ) -> Result<(), String> {
        let cluster_name = self.cluster.name_any();
        let now_seconds = now().0.as_second();
        data.extend(security::binding(self.cluster.status.as_ref()));

        let certificate_result = self.update_client_certificate(user, data, now_seconds);

        // The user's clients must trust the CAs that the operator has generated for the cluster, if
        // any. They also get the CAs that the operator trusts when it connects to the servers.
        // During a switch to another TLS Secret, these include the CAs of both the old and the new
        // Secret.
        let cas_trusted_by_operator = self
            .shared
            .context
            .clients
            .trust(&self.namespace, &cluster_name);
        let own_cas = self.ca.as_ref().map(authority::trust_bundle);
        match security::merge_bundles(own_cas.into_iter().chain(cas_trusted_by_operator)) {
            Some(trusted) => data.insert(CA_CERTIFICATE.to_owned(), trusted),
            None => data.remove(CA_CERTIFICATE),
        };
        certificate_result
    }

    /// Removes, keeps or issues the client certificate in the Secret content `data`. An error says
    /// why the certificate cannot be issued.
    fn update_client_certificate(
        &self,
        user: &DesiredMetadata,
        data: &mut SecretData,
        now_seconds: i64,
    ) -> Result<(), String> {
        if !user.options.client_certificate {
            data.remove(CERTIFICATE);
            data.remove(PRIVATE_KEY);
            return Ok(());
        }

        let cluster_name = self.cluster.name_any();
        let Some(ca) = &self.ca else {
            return Err(format!(
                "spec.clientCertificate needs the operator's own CA: remove it, or give the RocketCluster {cluster_name} spec.security.tls without secretRef"
            ));
        };
        if !secrets::is_certificate_current(ca, data, now_seconds) {
            let certificate =
                security::issue_client_certificate(&cluster_name, &user.name, ca, now_seconds)
                    .map_err(|error| format!("the CA cannot sign a client certificate: {error}"))?;
            data.extend(certificate);
        }
        Ok(())
    }

    /// Asks each master in turn for the password of an account, and returns the first password
    /// found.
    ///
    /// Returns `None` if all masters have answered and none has the password. Fails if no password
    /// was found and some master could not be queried.
    async fn recover_password(&self, account: &str) -> Result<Option<String>, String> {
        let status = self.cluster.status.clone().unwrap_or_default();
        let names = BTreeSet::from([account.to_owned()]);
        let mut last_failure = None;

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
                    let password_field = rows
                        .get(account)
                        .and_then(|row| row.as_user()?.info.password.as_deref());
                    // Skip an empty password. A restore from a backup leaves the password empty if
                    // it cannot decrypt it.
                    if let Some(password) = password_field.filter(|password| !password.is_empty()) {
                        return Ok(Some(password.to_owned()));
                    }
                }
                Err(why) => last_failure = Some(why),
            }
        }
        match last_failure {
            Some(why) => Err(why),
            None => Ok(None),
        }
    }
}

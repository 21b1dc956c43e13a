//! The accounts of a `RocketUser` in the brokers.
//!
//! An account has one password, as in Apache RocketMQ. So each renewal of the password creates
//! another account with the same permissions: `billing`, then `billing@2`. The previous account
//! stays valid for some time, which is called the overlap. No account name is used twice, and the
//! name of a `RocketUser` cannot contain `@`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::DesiredMetadata;
use super::patch::MetadataPatch;
use crate::api::{DurationSpec, MAX_RENEWAL_GENERATION, RenewalSpec, UserCredentialsStatus};

/// How long the previous password stays valid, unless the spec sets an overlap.
const DEFAULT_OVERLAP: DurationSpec = DurationSpec::from_days(7);

/// The options of a `RocketUser` that determine the content of its Secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UserSecretOptions {
    pub renewal: RenewalSpec,
    pub client_certificate: bool,
}

impl UserSecretOptions {
    /// Whether a renewal leaves the previous password valid for some time.
    pub fn has_overlap(self) -> bool {
        self.overlap_seconds() > 0
    }

    fn overlap_seconds(self) -> i64 {
        self.renewal.overlap.unwrap_or(DEFAULT_OVERLAP).as_secs()
    }
}

/// The name of a user's account with this generation of the password.
pub fn name(user: &str, generation: i32) -> String {
    match generation {
        1 => user.to_owned(),
        _ => format!("{user}@{generation}"),
    }
}

/// Splits an account name into the user and the generation; the inverse of [`name`]. A name without
/// a valid generation suffix has generation 1.
pub fn split(account: &str) -> (&str, i32) {
    account
        .split_once('@')
        .and_then(|(user, number)| Some((user, number.parse().ok()?)))
        .filter(|(_, generation)| (2..=MAX_RENEWAL_GENERATION).contains(generation))
        .unwrap_or((account, 1))
}

/// The names of the same user's accounts of all earlier generations.
pub fn predecessors(account: &str) -> impl Iterator<Item = String> {
    let (user, generation) = split(account);
    (1..generation).map(move |earlier| name(user, earlier))
}

/// The names of the same user's accounts of all later generations.
pub(super) fn successors(account: &str) -> impl Iterator<Item = String> {
    let (user, generation) = split(account);
    (generation + 1..=MAX_RENEWAL_GENERATION).map(move |later| name(user, later))
}

impl DesiredMetadata {
    /// Returns the accounts that, according to this object's status, have been applied on all
    /// brokers.
    ///
    /// Returns `None` if the status belongs to an earlier object with the same name, or if this
    /// object has only just claimed the user name. This prevents an object from receiving the
    /// passwords of another object.
    ///
    /// A tenant may be able to write the object's status, so a status that names another user's
    /// accounts is ignored.
    pub fn credentials(&self) -> Option<&UserCredentialsStatus> {
        let credentials = self.status.as_ref()?.credentials.as_ref()?;
        let mut accounts =
            std::iter::once(&credentials.username).chain(&credentials.previous_username);
        let are_own_accounts = accounts.all(|account| split(account).0 == split(&self.name).0);
        let is_same_object = Some(&credentials.uid) == self.uid.as_ref();

        (is_same_object && are_own_accounts && !self.has_new_claim).then_some(credentials)
    }

    /// Returns [`Self::credentials`] without the revoked accounts.
    ///
    /// The status records a revocation at once, even before the revocation has reached all brokers.
    /// This keeps the account revoked, even if the spec later asks for a longer overlap.
    pub(super) fn unrevoked_credentials(&self) -> Option<UserCredentialsStatus> {
        let mut credentials = self.credentials()?.clone();
        if self.options.has_overlap() {
            return Some(credentials);
        }
        credentials.previous_username = None;
        (credentials.username == self.name).then_some(credentials)
    }

    /// Returns the user's previous account if it is still valid. After a password renewal, the
    /// previous account stays valid together with the account `current` for a time called the
    /// overlap. The overlap begins when the status records `current`. Returns `None` if there is no
    /// overlap, or if the overlap has ended.
    pub fn previous_account(&self, current: &str, now: &Time) -> Option<String> {
        if !self.options.has_overlap() {
            return None;
        }

        // If the status does not record `current` yet, the account that the status does record is
        // the previous account.
        let credentials = self.credentials()?;
        if credentials.username != current {
            return Some(credentials.username.clone());
        }

        let overlap_end = credentials.since.0.as_second() + self.options.overlap_seconds();
        if now.0.as_second() < overlap_end {
            credentials.previous_username.clone()
        } else {
            None
        }
    }

    /// Returns a copy of this user's declaration for `account`, which is another account of the
    /// same user. The copy has the same permissions, but no password. So when the copy is applied,
    /// an existing account keeps its password, and a missing account is not created.
    pub fn for_account(&self, account: &str) -> Self {
        let mut other = Self {
            name: account.to_owned(),
            problem: None,
            ..self.clone()
        };
        if let MetadataPatch::User(user) = &mut other.patch {
            user.password = None;
        }
        other
    }

    /// The value of `status.credentials` once all brokers have the account `self.name`. `previous`
    /// is the account that stays valid during the overlap.
    pub fn applied_credentials(&self, previous: Option<&str>, now: &Time) -> UserCredentialsStatus {
        let unchanged = self
            .credentials()
            .filter(|credentials| credentials.username == self.name);
        UserCredentialsStatus {
            uid: self.uid.clone().unwrap_or_default(),
            username: self.name.clone(),
            since: unchanged
                .map_or(now, |credentials| &credentials.since)
                .clone(),
            previous_username: previous.map(str::to_owned),
        }
    }

    /// Whether this object is a user that has never had an account in the brokers, and cannot get
    /// one now.
    pub(super) fn lacks_account(&self) -> bool {
        self.lacks_password() && self.problem.is_some() && self.credentials().is_none()
    }

    /// Whether this object is a user whose password is not known.
    pub(super) fn lacks_password(&self) -> bool {
        matches!(&self.patch, MetadataPatch::User(user) if user.password.is_none())
    }
}

//! Requests that manage users and their permissions, as introduced in RocketMQ 5.3.

use std::sync::Arc;

use protocol::body::{AclInfo, HeartbeatData, UserInfo};
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::signature::Credentials;

use super::{AdminClient, AdminError, Result};

/// The result of checking a user's credentials with a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CredentialCheckOutcome {
    /// The name and the secret are correct.
    Valid,
    /// Name or secret is wrong, or the user is disabled.
    Refused,
    /// The broker accepts any credentials from this address, so its response proves nothing.
    Unchecked,
}

fn user_request(request: i32, user: &UserInfo) -> RemotingCommand {
    RemotingCommand::request(request)
        .with_ext("username", &user.username)
        .json_body(user)
}

/// Adds an ext field to `request`, unless `value` is empty. Apache's brokers would take an empty
/// value literally, instead of treating the field as absent.
fn with_optional_field(request: RemotingCommand, name: &str, value: &str) -> RemotingCommand {
    match value {
        "" => request,
        value => request.with_ext(name, value),
    }
}

impl AdminClient {
    /// Checks a user's credentials with a broker. If the broker accepts the credentials, this
    /// method also tries a wrong secret, to find out whether the broker checks credentials at all.
    pub async fn sign_in(&self, broker: &str, user: Credentials) -> Result<CredentialCheckOutcome> {
        let wrong_credentials = Credentials {
            secret_key: format!("{}-", user.secret_key),
            ..user.clone()
        };
        for (credentials, if_refused) in [
            (user, CredentialCheckOutcome::Refused),
            (wrong_credentials, CredentialCheckOutcome::Valid),
        ] {
            let client = self.signed_as(Some(Arc::new(credentials)));
            if !client.is_accepted(broker).await? {
                return Ok(if_refused);
            }
        }
        Ok(CredentialCheckOutcome::Unchecked)
    }

    /// Whether a broker accepts this client's user.
    pub async fn is_accepted(&self, broker: &str) -> Result<bool> {
        // Send a heartbeat without groups. It requires valid credentials but no permission, and it
        // changes nothing.
        let request =
            RemotingCommand::request(code::HEART_BEAT).json_body(&HeartbeatData::default());
        match self.call(broker, request).await {
            Ok(_) => Ok(true),
            // Apache RocketMQ 4.9 responds with `SYSTEM_ERROR` to every request that its ACL
            // denies.
            Err(AdminError::Refused {
                code: response_code::NO_PERMISSION | response_code::SYSTEM_ERROR,
                ..
            }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Creates a user.
    pub async fn create_user(&self, broker: &str, user: &UserInfo) -> Result<()> {
        self.call_unit(broker, user_request(code::AUTH_CREATE_USER, user))
            .await
    }

    /// Changes the given fields of a user.
    pub async fn update_user(&self, broker: &str, user: &UserInfo) -> Result<()> {
        self.call_unit(broker, user_request(code::AUTH_UPDATE_USER, user))
            .await
    }

    /// Deletes a user together with all of the user's permissions.
    pub async fn delete_user(&self, broker: &str, name: &str) -> Result<()> {
        let request = RemotingCommand::request(code::AUTH_DELETE_USER).with_ext("username", name);
        self.call_unit(broker, request).await
    }

    /// The user with this name, if there is one.
    pub async fn user(&self, broker: &str, name: &str) -> Result<Option<UserInfo>> {
        let request = RemotingCommand::request(code::AUTH_GET_USER).with_ext("username", name);
        self.optional_json(broker, request).await
    }

    /// Lists the users whose names contain `filter`.
    pub async fn users(&self, broker: &str, filter: &str) -> Result<Vec<UserInfo>> {
        let request = RemotingCommand::request(code::AUTH_LIST_USER);
        let response = self.optional_json(broker, with_optional_field(request, "filter", filter));
        Ok(response.await?.unwrap_or_default())
    }

    /// Creates or updates a user on the broker `to` so that it equals `user`. Permissions are not
    /// copied.
    pub async fn copy_user(&self, to: &str, user: &UserInfo) -> Result<()> {
        if user.password.is_none() {
            return Err(AdminError::HiddenPassword(user.username.clone()));
        }
        if self.user(to, &user.username).await?.is_none() {
            self.create_user(to, user).await?;
        }
        // Send an update even if the user was just created. Apache's brokers ignore the user's
        // status in a create request, so only the update sets the status.
        self.update_user(to, user).await
    }

    /// Copies users and their permissions from the broker `from` to the broker `to`. Users that
    /// already exist on `to` are skipped, and so are users whose password could not be decrypted
    /// during a restore. Returns the number of copied users, and the total number of users on
    /// `from`.
    pub async fn copy_missing_users(&self, from: &str, to: &str) -> Result<(usize, usize)> {
        let users = self.users(from, "").await?;
        let acls = self.acls(from, "", "").await?;
        let existing_users = self.users(to, "").await?;
        let is_new = |name: &str| !existing_users.iter().any(|user| user.username == name);

        // A password that could not be decrypted is reported as empty.
        let can_sign_in = |user: &UserInfo| user.password.as_deref() != Some("");

        let mut copied = 0;
        for user in users
            .iter()
            .filter(|user| is_new(&user.username) && can_sign_in(user))
        {
            self.copy_user(to, user).await?;
            let subject = format!("User:{}", user.username);
            let belongs_to_user = |acl: &&AclInfo| acl.subject.as_ref() == Some(&subject);
            for acl in acls.iter().filter(belongs_to_user) {
                self.grant(to, acl).await?;
            }
            copied += 1;
        }
        Ok((copied, users.len()))
    }

    /// Grants permissions to a user. An existing permission for the same resource is replaced.
    pub async fn grant(&self, broker: &str, acl: &AclInfo) -> Result<()> {
        let subject = acl.subject.clone().unwrap_or_default();
        let request = RemotingCommand::request(code::AUTH_CREATE_ACL)
            .with_ext("subject", subject)
            .json_body(acl);
        self.call_unit(broker, request).await
    }

    /// Deletes a subject's permission for one resource, or all its permissions if `resource` is
    /// `None`.
    pub async fn revoke(&self, broker: &str, subject: &str, resource: Option<&str>) -> Result<()> {
        let request = RemotingCommand::request(code::AUTH_DELETE_ACL).with_ext("subject", subject);
        self.call_unit(
            broker,
            with_optional_field(request, "resource", resource.unwrap_or_default()),
        )
        .await
    }

    /// The permissions of a subject such as `User:billing`, if there are any.
    pub async fn acl(&self, broker: &str, subject: &str) -> Result<Option<AclInfo>> {
        let request = RemotingCommand::request(code::AUTH_GET_ACL).with_ext("subject", subject);
        self.optional_json(broker, request).await
    }

    /// Lists the permissions whose subject and resource contain these texts.
    pub async fn acls(&self, broker: &str, subject: &str, resource: &str) -> Result<Vec<AclInfo>> {
        let request = RemotingCommand::request(code::AUTH_LIST_ACL);
        let request = with_optional_field(request, "subjectFilter", subject);
        let response = self.optional_json(
            broker,
            with_optional_field(request, "resourceFilter", resource),
        );
        Ok(response.await?.unwrap_or_default())
    }
}

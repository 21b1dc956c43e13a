//! Requests for the users of 5.3 and their permissions.

use std::sync::Arc;

use protocol::body::{AclInfo, HeartbeatData, UserInfo};
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::signature::Credentials;

use super::{AdminClient, AdminError, Result};

/// What a broker says about a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CredentialCheckOutcome {
    /// Name and secret are right.
    Known,
    /// Name or secret is wrong, or the user is disabled.
    Refused,
    /// The broker serves everybody who comes from here, so its response proves nothing.
    Unchecked,
}

fn user_request(request: i32, user: &UserInfo) -> RemotingCommand {
    RemotingCommand::request(request)
        .with_ext("username", &user.username)
        .json_body(user)
}

/// Adds a field if it has a value: Java's brokers read an empty one as a name.
fn with_optional_field(request: RemotingCommand, name: &str, value: &str) -> RemotingCommand {
    match value {
        "" => request,
        value => request.with_ext(name, value),
    }
}

impl AdminClient {
    /// Whether a broker knows this user.
    pub async fn sign_in(&self, broker: &str, user: Credentials) -> Result<CredentialCheckOutcome> {
        let wrong = Credentials {
            secret_key: format!("{}-", user.secret_key),
            ..user.clone()
        };
        for (credentials, if_refused) in [
            (user, CredentialCheckOutcome::Refused),
            (wrong, CredentialCheckOutcome::Known),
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
        // A heartbeat without groups needs a user, but no permission, and it changes nothing.
        let request =
            RemotingCommand::request(code::HEART_BEAT).json_body(&HeartbeatData::default());
        match self.call(broker, request).await {
            Ok(_) => Ok(true),
            // Apache's 4.9 has the second code for all that its access control refuses.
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

    /// Deletes a user with all permissions.
    pub async fn delete_user(&self, broker: &str, name: &str) -> Result<()> {
        let request = RemotingCommand::request(code::AUTH_DELETE_USER).with_ext("username", name);
        self.call_unit(broker, request).await
    }

    /// The user with this name, if there is one.
    pub async fn user(&self, broker: &str, name: &str) -> Result<Option<UserInfo>> {
        let request = RemotingCommand::request(code::AUTH_GET_USER).with_ext("username", name);
        self.optional_json(broker, request).await
    }

    /// The users with this text in their names.
    pub async fn users(&self, broker: &str, filter: &str) -> Result<Vec<UserInfo>> {
        let request = RemotingCommand::request(code::AUTH_LIST_USER);
        let found = self.optional_json(broker, with_optional_field(request, "filter", filter));
        Ok(found.await?.unwrap_or_default())
    }

    /// Creates a user as on another broker, or changes it to be the same. Permissions are not
    /// copied.
    pub async fn copy_user(&self, to: &str, user: &UserInfo) -> Result<()> {
        if user.password.is_none() {
            return Err(AdminError::HiddenPassword(user.username.clone()));
        }
        if self.user(to, &user.username).await?.is_none() {
            self.create_user(to, user).await?;
        }
        // Upstream ignores the status of a new user.
        self.update_user(to, user).await
    }

    /// Copies the users that a broker lacks from another one, with their permissions. Returns how
    /// many were copied, and how many there are. Users whose password a restore could not decrypt
    /// are left out.
    pub async fn copy_missing_users(&self, from: &str, to: &str) -> Result<(usize, usize)> {
        let users = self.users(from, "").await?;
        let acls = self.acls(from, "", "").await?;
        let there = self.users(to, "").await?;
        let is_new = |name: &str| !there.iter().any(|user| user.username == name);
        let mut copied = 0;
        let can_sign_in = |user: &UserInfo| user.password.as_deref() != Some("");
        for user in users
            .iter()
            .filter(|user| is_new(&user.username) && can_sign_in(user))
        {
            self.copy_user(to, user).await?;
            let subject = format!("User:{}", user.username);
            let own = |acl: &&AclInfo| acl.subject.as_ref() == Some(&subject);
            for acl in acls.iter().filter(own) {
                self.grant(to, acl).await?;
            }
            copied += 1;
        }
        Ok((copied, users.len()))
    }

    /// Gives a user permissions. One for the same resource is replaced.
    pub async fn grant(&self, broker: &str, acl: &AclInfo) -> Result<()> {
        let subject = acl.subject.clone().unwrap_or_default();
        let request = RemotingCommand::request(code::AUTH_CREATE_ACL)
            .with_ext("subject", subject)
            .json_body(acl);
        self.call_unit(broker, request).await
    }

    /// Deletes the permission for a resource, or all of the subject.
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

    /// The permissions with these texts in subject and resource.
    pub async fn acls(&self, broker: &str, subject: &str, resource: &str) -> Result<Vec<AclInfo>> {
        let request = RemotingCommand::request(code::AUTH_LIST_ACL);
        let request = with_optional_field(request, "subjectFilter", subject);
        let found = self.optional_json(
            broker,
            with_optional_field(request, "resourceFilter", resource),
        );
        Ok(found.await?.unwrap_or_default())
    }
}

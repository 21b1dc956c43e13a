//! The request that access control checks when a consumer pops messages or changes their leases.

use std::borrow::Cow;

use crate::authorization::{AccessControlledRequest, AclResources, consume_resources};

/// A consumer's request, in the form that access control checks. The request either pops messages
/// of a topic for a consumer group, or changes the leases of such messages.
pub(crate) struct ConsumeAuthorizationRequest<'a> {
    /// The request's code.
    pub(crate) request_code: i32,
    pub(crate) group: Cow<'a, str>,
    /// The topic to check. For messages from a retry topic, this is their original topic.
    pub(crate) topic: Cow<'a, str>,
}

impl<'a> ConsumeAuthorizationRequest<'a> {
    pub(crate) fn new(
        code: i32,
        group: impl Into<Cow<'a, str>>,
        topic: impl Into<Cow<'a, str>>,
    ) -> Self {
        Self {
            request_code: code,
            group: group.into(),
            topic: topic.into(),
        }
    }
}

impl AccessControlledRequest for ConsumeAuthorizationRequest<'_> {
    fn code(&self) -> i32 {
        self.request_code
    }

    fn resources(&self) -> AclResources<'_> {
        consume_resources(&self.group, &self.topic)
    }
}

//! What an application team does in its own namespace, and the rules for that (`docs/tenants.md`).

use operator_core::topics::{BrokerMetadataEntry, MetadataResourceKind};

use super::events::ObjectName;
use super::oracle::ClusterFacts;
use super::oracle::SafetyRule::*;
use super::*;

pub(super) const NAMESPACE: &str = "team";
const PREFIX: &str = "team-";
const USER: &str = "team-app";

#[rustfmt::skip]
pub(super) const OBJECTS: [ObjectName; 6] = [
    ("team/rockettopics", "RocketTopic", "team-a-invoices"),
    ("team/rockettopics", "RocketTopic", "team-refunds"),
    ("team/rocketconsumergroups", "RocketConsumerGroup", "team-mailer"),
    ("team/rocketusers", "RocketUser", USER),
    // These objects use names that do not belong to the tenant.
    ("team/rockettopics", "RocketTopic", "orders"),
    ("team/rocketusers", "RocketUser", "intruder"),
];

/// Whether an object in the tenant's namespace has a name that can never be granted to the tenant.
pub(super) fn is_foreign(object: &Value) -> bool {
    let meta = &object["metadata"];
    meta["namespace"] == NAMESPACE && !meta["name"].as_str().unwrap().starts_with(PREFIX)
}

impl History {
    pub(super) fn delete_namespace(&mut self) {
        let all = Vec::from_iter(self.fake.state().objects.keys().cloned());
        for (plural, _, name) in all {
            if plural.starts_with(NAMESPACE) {
                self.delete(&plural, &name);
            }
        }
    }

    /// Whether the spec gives this name to the tenant.
    fn grants(&self, name: &str) -> bool {
        let prefix = self.read_cluster(|own| own["spec"]["tenants"][0]["prefix"].clone());
        prefix.as_str().is_some_and(|own| name.starts_with(own))
    }

    /// Checks that the tenant's grant allows an entry that the operator has written to a broker.
    pub(super) fn check_tenant_write(&self, name: &str, entry: &BrokerMetadataEntry) -> Checked {
        let is_tenants = name.starts_with(PREFIX)
            || name.starts_with("intruder")
            || name == "orders" && self.fake.get("rockettopics", name).is_none();
        if is_tenants && !self.grants(name) {
            return Security.broken(format!("a tenant changes {name} without a grant"));
        }
        let Some(user) = entry.as_user().filter(|_| is_tenants) else {
            return Ok(());
        };
        let mut allowed = user.permissions.iter().filter(|p| p.decision != "Deny");
        if user.info.user_type.as_deref() == Some("Super")
            || allowed.any(|permission| !permission.resource.contains(PREFIX))
        {
            return Security.broken(format!("a tenant gets {user:?}"));
        }
        Ok(())
    }

    /// Checks the brokers once the cluster has settled. Every ready tenant object must exist on the
    /// brokers. A user that has lost its grant or its RocketUser must not exist there.
    pub(super) fn check_tenant_at_rest(&mut self, facts: &ClusterFacts) -> Checked {
        let has_users = self.spec()["security"]["authentication"].is_object();
        let groups_with = |kind: MetadataResourceKind, name: &str| {
            let store = &mut self.fake.state().stores.metadata;
            let has = |set: &&String| store.table(set, kind).keys().any(|n| n.starts_with(name));
            facts.groups().filter(has).count()
        };
        let mut has_ready_user = false;

        for (plural, kind, name) in OBJECTS {
            let Some(object) = self.fake.get(plural, name) else {
                continue;
            };
            let ready = &object["status"]["conditions"][0];
            let (kind, needed) = match kind {
                "RocketTopic" => (MetadataResourceKind::Topic, 1),
                "RocketUser" => (MetadataResourceKind::User, facts.groups().count()),
                _ => (MetadataResourceKind::ConsumerGroup, facts.groups().count()),
            };
            let is_there = self.grants(name) && groups_with(kind, name) >= needed;
            if ready["status"] == "True" && !is_there {
                return TrueStatus.broken(format!("{plural}/{name} is ready"));
            }
            has_ready_user |= name == USER && ready["status"] == "True";
            if ready["reason"] == "WaitsForBrokers" || ready.is_null() {
                return Convergence.broken(format!("{plural}/{name} has {ready}"));
            }
        }

        let is_revoked = !self.grants(USER) || self.fake.get("team/rocketusers", USER).is_none();
        if is_revoked
            && has_users
            && self.model.knows_tenant_user
            && groups_with(MetadataResourceKind::User, USER) > 0
        {
            return Security.broken(format!("{USER} is revoked, and stays on the brokers"));
        }

        self.model.knows_tenant_user |= has_ready_user;
        Ok(())
    }
}

//! Validates `spec.broker.names` and `spec.bootstrap.migration`, and defines the stages of a
//! migration.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{SpecFieldErrors, ValidatedBrokerSpec, check_rocketmq_name};
use crate::api::{BrokerSpec, ClusterMode, MigrationSpec, RocketClusterSpec};
use crate::names::group_name;

/// Added to a slave's ordinal to get its `brokerId` during a migration, because the slaves of the
/// old cluster still use the small ids.
const SLAVE_ID_OFFSET: i64 = 100;

/// How far the migration of a broker group has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MigrationStage {
    /// All brokers of the group are slaves of the old master, and `takeOver` has listed the group
    /// ever since the group was created. That entry in `takeOver` is ignored, because it may be
    /// left over from an earlier cluster.
    #[default]
    Created,
    /// All brokers of the group are slaves of the old master. The operator has not changed the old
    /// master's configuration.
    Following,
    /// The takeover has begun. All brokers of the group are still slaves of the old master, but the
    /// operator may have changed the old master's configuration.
    Closing {
        /// The time at which the old master was last seen in the routes of producers, in seconds
        /// since 1970.
        since: i64,
        /// The values that the old master's configuration keys had before the operator first
        /// changed them.
        before: BTreeMap<String, String>,
    },
    /// The group's first broker has taken over as master.
    TakenOver,
}

/// `spec.bootstrap.migration`, together with the migration stage of each broker group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MigrationSettings {
    pub spec: MigrationSpec,
    /// The stage of each group. Only [`crate::plan`] sets this.
    pub stages: BTreeMap<i32, MigrationStage>,
}

impl ValidatedBrokerSpec {
    /// `brokerName` of a group.
    pub fn name(&self, group: i32) -> String {
        group_name(&self.names, &self.name_prefix, group)
    }

    /// Returns the number of the broker group whose `brokerName` is `name`. The group does not need
    /// to exist.
    pub fn group_named(&self, name: &str) -> Option<i32> {
        let listed = (0..).zip(&self.names).find(|(_, listed)| *listed == name);
        let numbered = || {
            name.strip_prefix(&self.name_prefix)?
                .strip_prefix('-')?
                .parse()
                .ok()
        };

        // If the number was parsed from `name`, the list `names` may give that group a different
        // name. So check that the group really has this name.
        let group = listed.map(|(group, _)| group).or_else(numbered)?;
        (self.name(group) == name).then_some(group)
    }

    /// Whether all brokers of this group are slaves of a master of the old cluster.
    pub fn follows_source(&self, group: i32) -> bool {
        self.migration
            .as_ref()
            .is_some_and(|m| m.stages.get(&group) != Some(&MigrationStage::TakenOver))
    }

    /// `brokerId` of a broker with a fixed role.
    pub fn fixed_id(&self, group: i32, ordinal: i32) -> i64 {
        let is_master = ordinal == 0 && !self.follows_source(group);
        match self.migration {
            Some(_) if !is_master => SLAVE_ID_OFFSET + i64::from(ordinal),
            _ => ordinal.into(),
        }
    }
}

/// Checks that the names of the groups are valid and unique, and returns them.
fn check_names(
    broker: &BrokerSpec,
    groups: &BTreeSet<i32>,
    problems: &mut SpecFieldErrors,
) -> BTreeSet<String> {
    const PATH: &str = "spec.broker.names";
    for name in &broker.names {
        check_rocketmq_name(PATH, name, problems);
    }

    let mut names = BTreeSet::new();
    for group in groups {
        if let Some(duplicate) = names.replace(broker.group_name(*group)) {
            problems.add(PATH, format!("two groups would have the name {duplicate}"));
        }
    }

    names
}

/// Validates `spec.broker.names`. If the spec has a migration, also checks that no other setting
/// conflicts with the migration.
pub(super) fn check(
    spec: &RocketClusterSpec,
    groups: &BTreeSet<i32>,
    problems: &mut SpecFieldErrors,
) {
    const PATH: &str = "spec.bootstrap.migration";
    let broker = &spec.broker;
    let group_names = check_names(broker, groups, problems);
    let Some(migration) = spec.migration() else {
        return;
    };

    problems.duration(
        &format!("{PATH}.drainPeriod"),
        migration.drain_period,
        MigrationSpec::DRAIN_PERIOD,
    );
    if spec.mode == ClusterMode::DLedger {
        problems.add(
            PATH,
            "a dledger group cannot copy the log of a master: choose another mode",
        );
    }

    // During a migration, the brokers of the old cluster are still part of the broker groups. The
    // following features do not work together with these old brokers.
    let restores_when_empty = broker
        .backup
        .as_ref()
        .is_some_and(|backup| backup.restore_when_empty);
    let is_secured = spec
        .security
        .as_ref()
        .is_some_and(|security| security.tls.is_some() || security.authentication.is_some());
    for (field, is_set) in [
        ("spec.broker.failover", broker.failover.is_some()),
        ("spec.broker.backup.restoreWhenEmpty", restores_when_empty),
        ("spec.security", is_secured),
    ] {
        if is_set {
            problems.add(
                field,
                format!(
                    "cannot be used together with the old brokers: set it after {PATH} is removed"
                ),
            );
        }
    }
    if spec.restore().is_some() {
        problems.add(
            PATH,
            "cannot be combined with spec.bootstrap.restore: set only one of them",
        );
    }

    // `takeOver` may name only groups of this cluster.
    for name in migration
        .take_over
        .iter()
        .filter(|name| !group_names.contains(*name))
    {
        problems.add(
            format!("{PATH}.takeOver"),
            format!(
                "there is no broker group {name}; see spec.broker.names and spec.broker.groups"
            ),
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::api::RocketCluster;
    use crate::validate::{OperatorDefaults, validate};

    fn object(mode: &str, mut broker: Value) -> RocketCluster {
        let bootstrap = json!({"migration": broker["migration"].take()});
        let metadata = json!({"name": "demo"});
        serde_json::from_value(
            json!({"metadata": metadata, "spec": {"mode": mode, "broker": broker, "bootstrap": bootstrap}}),
        )
        .unwrap()
    }

    #[test]
    fn groups_after_the_listed_ones_are_numbered() {
        let broker =
            crate::fixtures::cluster(json!({"mode": "multi-master", "broker": {"names": ["a"]}}))
                .broker;
        assert_eq!([broker.name(0), broker.name(1)], ["a", "broker-1"]);
        let groups = ["a", "broker-1", "broker-0", "b"].map(|name| broker.group_named(name));
        assert_eq!(groups, [Some(0), Some(1), None, None]);
    }

    #[test]
    fn specs_that_conflict_with_a_migration_are_rejected() {
        let migration = json!({"nameServers": ["old:9876"]});
        let wrong_name = json!({"nameServers": ["old:9876"], "takeOver": ["broker-a"]});
        for (mode, broker, message) in [
            (
                "multi-master",
                json!({"names": ["broker-1"]}),
                "two groups would have the name broker-1",
            ),
            (
                "multi-master",
                json!({"migration": wrong_name}),
                "there is no broker group broker-a",
            ),
            (
                "dledger",
                json!({"migration": migration}),
                "choose another mode",
            ),
            (
                "2m-2s-sync",
                json!({"migration": migration, "failover": {}}),
                "spec.broker.failover: cannot be used together with the old brokers",
            ),
        ] {
            let error = validate(&object(mode, broker), &OperatorDefaults::default()).unwrap_err();
            assert!(error.to_string().contains(message), "{error}");
        }

        let plain = object("multi-master", json!({}));
        let moving = object("multi-master", json!({"migration": migration}));
        assert!(
            moving.validate_cel_update(&plain).is_err()
                && plain.validate_cel_update(&moving).is_ok()
        );

        let mut too_early = plain.clone();
        let stalled = json!({"type": "Stalled", "status": "True", "reason": "MigrationNotFinished", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        too_early.status = serde_json::from_value(json!({"conditions": [stalled]})).unwrap();
        assert!(moving.validate_cel_update(&too_early).is_ok());
        assert!(
            object("multi-master", json!({"names": ["a"]}))
                .validate_cel_update(&plain)
                .is_err()
        );
    }
}

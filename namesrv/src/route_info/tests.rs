use super::*;

const NOW: i64 = 1_000_000;

struct TestBroker(BrokerRegistration);

/// Builds a broker that registers its complete topic table, which has the self-test topic and the
/// given topics.
fn broker(name: &str, id: i64, addr: &str, topics: &[&str]) -> TestBroker {
    let mut r = BrokerRegistration {
        cluster: "c".to_owned(),
        broker_name: name.to_owned(),
        broker_addr: addr.to_owned(),
        broker_id: id,
        ha_server_addr: format!("{addr}-ha"),
        connection: addr.bytes().map(u64::from).sum(),
        data_version: DataVersion {
            state_version: 0,
            timestamp: 5,
            counter: 1,
        },
        ..BrokerRegistration::default()
    };
    for topic in topics.iter().chain(&[SELF_TEST_TOPIC]) {
        r.topics.insert((*topic).to_owned(), config(topic, 6));
    }
    TestBroker(r)
}

fn config(topic: &str, perm: i32) -> TopicConfig {
    TopicConfig {
        topic_name: topic.to_owned(),
        read_queue_nums: 4,
        write_queue_nums: 4,
        perm,
        ..TopicConfig::default()
    }
}

impl TestBroker {
    fn version(mut self, counter: i64) -> Self {
        self.0.data_version.counter = counter;
        self
    }
    fn state_version(mut self, state_version: i64) -> Self {
        self.0.data_version.state_version = state_version;
        self
    }
    fn acting(mut self) -> Self {
        self.0.enable_acting_master = Some(true);
        self
    }
    fn only(mut self, topic: &str) -> Self {
        self.0.topics.retain(|t, _| t == topic);
        self
    }
    fn perm(mut self, topic: &str, perm: i32) -> Self {
        self.0.topics.insert(topic.to_owned(), config(topic, perm));
        self
    }
    fn connection(mut self, id: ConnectionId) -> Self {
        self.0.connection = id;
        self
    }
    fn timeout(mut self, ms: i64) -> Self {
        self.0.heartbeat_timeout_ms = Some(ms);
        self
    }
    fn into(
        self,
        routes: &mut RouteInfoManager,
    ) -> Result<RegisterBrokerResult, RegistrationError> {
        self.into_with(routes, RouteInfoManagerOptions::default())
    }
    fn into_with(
        self,
        routes: &mut RouteInfoManager,
        options: RouteInfoManagerOptions,
    ) -> Result<RegisterBrokerResult, RegistrationError> {
        let result = routes.register(self.0, options, NOW);
        routes.check_invariants();
        result
    }
}

fn leave(routes: &mut RouteInfoManager, name: &str, id: i64, addr: &str) -> Vec<MinBrokerIdChange> {
    let u = BrokerUnregistration {
        cluster: "c".to_owned(),
        broker_name: name.to_owned(),
        broker_addr: addr.to_owned(),
        broker_id: id,
        observed_connection: None,
    };
    let notices = routes.unregister(&[u]);
    routes.check_invariants();
    notices
}

fn route(routes: &RouteInfoManager, topic: &str) -> Option<TopicRouteData> {
    routes.pickup_topic_route_data(topic, RouteInfoManagerOptions::default())
}

fn addrs(routes: &RouteInfoManager, name: &str) -> Vec<(i64, String)> {
    routes.broker_member_group(name).into_iter().collect()
}

fn perm(routes: &RouteInfoManager, topic: &str) -> i32 {
    route(routes, topic).unwrap().queue_datas[0].perm
}

impl RouteInfoManager {
    fn wipe_write_perm(&mut self, broker_name: &str) -> usize {
        self.change_write_perm_of_few_topics(broker_name, WritePermChange::Wipe)
    }

    fn add_write_perm(&mut self, broker_name: &str) -> usize {
        self.change_write_perm_of_few_topics(broker_name, WritePermChange::Add)
    }

    fn change_write_perm_of_few_topics(&mut self, name: &str, change: WritePermChange) -> usize {
        let mut topic_count = 0;
        let next_topic = self.change_write_perm_slice(name, change, "", &mut topic_count);
        assert_eq!(next_topic, None);
        topic_count
    }

    /// Lists topics in slices of two.
    fn topics(&self, selection: &TopicSelection) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        let mut after = None;
        for slice_count in 1.. {
            after = self.select_topics(selection, after.as_deref(), 2, &mut names);
            assert!(names.len() <= 2 * slice_count);
            if after.is_none() {
                break;
            }
        }
        names
    }
}

#[test]
fn a_master_registers_its_topics_and_a_slave_learns_its_master() {
    let mut routes = RouteInfoManager::default();
    assert_eq!(
        broker("b", 0, "1:1", &["T"]).into(&mut routes),
        Ok(RegisterBrokerResult::default())
    );

    let slave = broker("b", 1, "2:1", &["T", "slave only"])
        .into(&mut routes)
        .unwrap();
    assert_eq!(
        (
            slave.master_addr.as_deref(),
            slave.ha_server_addr.as_deref()
        ),
        (Some("1:1"), Some("1:1-ha"))
    );

    let found = route(&routes, "T").unwrap();
    assert_eq!(found.queue_datas.len(), 1);
    assert_eq!(
        found.broker_datas[0].broker_addrs,
        BTreeMap::from([(0, "1:1".to_owned()), (1, "2:1".to_owned())])
    );
    assert!(
        route(&routes, "slave only").is_none(),
        "topics come from the master"
    );
    assert_eq!(
        routes.sizes(),
        RouteTableSizes {
            brokers: 2,
            broker_names: 1,
            broker_groups_without_master: 0,
            topics: 2,
            routes: 2
        }
    );
}

#[test]
fn a_node_that_changes_role_keeps_only_its_new_id() {
    let mut routes = RouteInfoManager::default();
    broker("b", 1, "1:1", &["T"]).into(&mut routes).unwrap();
    broker("b", 0, "1:1", &["T"]).into(&mut routes).unwrap();
    assert_eq!(addrs(&routes, "b"), vec![(0, "1:1".to_owned())]);
}

#[test]
fn an_id_held_with_a_greater_state_version_is_not_taken_over() {
    let mut routes = RouteInfoManager::default();
    broker("b", 0, "new:1", &["T"])
        .state_version(3)
        .into(&mut routes)
        .unwrap();
    assert_eq!(
        broker("b", 0, "old:1", &["U"])
            .state_version(2)
            .into(&mut routes),
        Ok(RegisterBrokerResult::default())
    );
    assert_eq!(addrs(&routes, "b"), vec![(0, "new:1".to_owned())]);
    assert!(route(&routes, "U").is_none());
    assert_eq!(routes.data_version("c", "old:1"), None);

    broker("b", 0, "old:1", &["T"])
        .state_version(3)
        .into(&mut routes)
        .unwrap();
    assert_eq!(
        addrs(&routes, "b"),
        vec![(0, "old:1".to_owned())],
        "an equal one takes over"
    );
}

#[test]
fn a_single_topic_table_is_accepted_only_from_a_known_broker() {
    let mut routes = RouteInfoManager::default();
    assert_eq!(
        broker("b", 0, "1:1", &["T"]).only("T").into(&mut routes),
        Err(RegistrationError::FullRegistrationRequired)
    );
    assert_eq!(
        routes.sizes(),
        RouteTableSizes {
            brokers: 0,
            broker_names: 0,
            broker_groups_without_master: 0,
            topics: 0,
            routes: 0
        }
    );
    assert!(routes.cluster_info().cluster_addr_table.is_empty());

    broker("b", 0, "1:1", &[])
        .perm("X", 6)
        .into(&mut routes)
        .unwrap();
    broker("b", 0, "1:1", &["T"])
        .only("T")
        .version(2)
        .into(&mut routes)
        .unwrap();
    assert!(route(&routes, "T").is_some() && route(&routes, "X").is_some());
}

#[test]
fn routes_are_updated_only_for_a_new_data_version_or_an_unknown_topic() {
    let mut routes = RouteInfoManager::default();
    broker("b", 0, "1:1", &["T"]).into(&mut routes).unwrap();
    assert_eq!(routes.wipe_write_perm("b"), 2);
    broker("b", 0, "1:1", &["T"]).into(&mut routes).unwrap();
    assert_eq!(
        perm(&routes, "T"),
        4,
        "an unchanged version does not bring the permission back"
    );

    broker("b", 0, "1:1", &["T", "U"])
        .into(&mut routes)
        .unwrap();
    assert_eq!(
        (perm(&routes, "T"), perm(&routes, "U")),
        (4, 6),
        "an unknown topic is taken all the same"
    );

    broker("b", 0, "1:1", &["T", "U"])
        .version(2)
        .into(&mut routes)
        .unwrap();
    assert_eq!(perm(&routes, "T"), 6);

    routes.wipe_write_perm("b");
    assert_eq!(routes.add_write_perm("b"), 3);
    assert_eq!(perm(&routes, "T"), 6);
    assert_eq!(
        (
            routes.wipe_write_perm("nobody"),
            routes.add_write_perm("nobody")
        ),
        (0, 0)
    );
}

#[test]
fn a_version_is_new_when_it_differs_whatever_the_brokers_clock_says() {
    let mut routes = RouteInfoManager::default();
    broker("a", 0, "a0", &["T"]).into(&mut routes).unwrap();
    // The broker's clock was set back, and its tables started again at version 0.
    let mut later = broker("a", 0, "a0", &["T"]).perm("T", 4).version(0);
    later.0.data_version.timestamp = 1;
    later.into(&mut routes).unwrap();
    assert_eq!(perm(&routes, "T"), 4);
}

#[test]
fn only_a_full_registration_deletes_topics_and_only_if_enabled() {
    let delete = RouteInfoManagerOptions {
        delete_topic_with_registration: true,
        ..RouteInfoManagerOptions::default()
    };
    let mut routes = RouteInfoManager::default();
    broker("a", 0, "1:1", &["T", "U"])
        .into_with(&mut routes, delete)
        .unwrap();
    broker("b", 0, "2:1", &["T"])
        .into_with(&mut routes, delete)
        .unwrap();
    broker("a", 0, "1:1", &["V"])
        .only("V")
        .version(2)
        .into_with(&mut routes, delete)
        .unwrap();

    assert!(
        route(&routes, "U").is_some(),
        "an increment deletes nothing"
    );
    broker("a", 0, "1:1", &["V"])
        .version(3)
        .into(&mut routes)
        .unwrap();
    assert!(route(&routes, "U").is_some(), "switched off");

    broker("a", 0, "1:1", &["V"])
        .version(4)
        .into_with(&mut routes, delete)
        .unwrap();
    assert!(route(&routes, "U").is_none());
    assert_eq!(
        route(&routes, "T").unwrap().queue_datas.len(),
        1,
        "the other broker keeps it"
    );
}

#[test]
fn a_split_registration_deletes_missing_topics_within_each_parts_range() {
    let delete = RouteInfoManagerOptions {
        delete_topic_with_registration: true,
        ..RouteInfoManagerOptions::default()
    };
    let mut routes = RouteInfoManager::default();
    broker("a", 0, "1:1", &["A", "B", "X", "Y"])
        .into_with(&mut routes, delete)
        .unwrap();

    let part = |after: Option<&str>, up_to: Option<&str>, topics: &[&str], version: i64| {
        let mut part = broker("a", 0, "1:1", topics).version(version);
        part.0.topics.retain(|t, _| topics.contains(&t.as_str()));
        part.0.covered_topic_name_range = Some(TopicNameRange {
            after: after.map(str::to_owned),
            up_to: up_to.map(str::to_owned),
        });
        part
    };
    part(None, Some("B"), &["B"], -1)
        .into_with(&mut routes, delete)
        .unwrap();

    let known = |routes: &RouteInfoManager| {
        routes
            .topics(&TopicSelection::All)
            .into_iter()
            .collect::<Vec<_>>()
    };
    assert_eq!(known(&routes), ["B", "SELF_TEST_TOPIC", "X", "Y"]);
    part(Some("B"), None, &["SELF_TEST_TOPIC", "X", "Z"], 2)
        .into_with(&mut routes, delete)
        .unwrap();
    assert_eq!(known(&routes), ["B", "SELF_TEST_TOPIC", "X", "Z"]);

    // An invalid range, as a third-party program could send it.
    part(Some("Z"), Some("A"), &["B"], 3)
        .into_with(&mut routes, delete)
        .unwrap();
    assert_eq!(known(&routes), ["B", "SELF_TEST_TOPIC", "X", "Z"]);
}

#[test]
fn unregistering_the_last_address_removes_the_broker_its_cluster_and_its_topics() {
    let mut routes = RouteInfoManager::default();
    broker("b", 0, "1:1", &["T"]).into(&mut routes).unwrap();
    broker("b", 1, "2:1", &["T"]).into(&mut routes).unwrap();
    leave(&mut routes, "b", 0, "1:1");
    assert_eq!(
        route(&routes, "T").unwrap().broker_datas[0]
            .broker_addrs
            .len(),
        1
    );
    assert_eq!(
        perm(&routes, "T"),
        6,
        "without acting master the permission stays"
    );

    leave(&mut routes, "b", 1, "2:1");
    assert!(route(&routes, "T").is_none());
    assert_eq!(routes.cluster_info(), ClusterInfo::default());
    assert!(
        leave(&mut routes, "b", 1, "2:1").is_empty(),
        "twice is harmless"
    );
}

#[test]
fn a_batch_that_empties_a_group_leaves_nothing_behind() {
    let mut routes = RouteInfoManager::default();
    for (id, addr) in [(0, "1:1"), (1, "2:1")] {
        broker("b", id, addr, &["T"])
            .acting()
            .into(&mut routes)
            .unwrap();
    }

    let all: Vec<_> = [(0, "1:1"), (1, "2:1")]
        .map(|(id, addr)| BrokerUnregistration {
            cluster: "c".into(),
            broker_name: "b".into(),
            broker_addr: addr.into(),
            broker_id: id,
            observed_connection: None,
        })
        .to_vec();
    assert_eq!(routes.unregister(&all), vec![]);

    routes.check_invariants();
    assert_eq!(
        routes.sizes(),
        RouteTableSizes {
            brokers: 0,
            broker_names: 0,
            broker_groups_without_master: 0,
            topics: 0,
            routes: 0
        }
    );
}

#[test]
fn an_acting_master_may_be_read_from_but_not_written_to() {
    let show = RouteInfoManagerOptions {
        support_acting_master: true,
        ..RouteInfoManagerOptions::default()
    };
    let mut routes = RouteInfoManager::default();
    broker("b", 0, "1:1", &["T", "rmq_sys_SYNC_BROKER_MEMBER_b"])
        .acting()
        .into(&mut routes)
        .unwrap();
    broker("b", 1, "2:1", &["T"])
        .acting()
        .into(&mut routes)
        .unwrap();
    leave(&mut routes, "b", 0, "1:1");

    assert_eq!(perm(&routes, "T"), 4);
    let shown = routes.pickup_topic_route_data("T", show).unwrap();
    assert_eq!(
        shown.broker_datas[0].broker_addrs,
        BTreeMap::from([(0, "2:1".to_owned())])
    );
    assert_eq!(
        route(&routes, "T").unwrap().broker_datas[0].broker_addrs,
        BTreeMap::from([(1, "2:1".to_owned())])
    );

    let hidden = routes
        .pickup_topic_route_data("rmq_sys_SYNC_BROKER_MEMBER_b", show)
        .unwrap();
    assert_eq!(
        hidden.broker_datas[0].broker_addrs,
        BTreeMap::from([(1, "2:1".to_owned())])
    );

    broker("b", 1, "2:1", &["T", "U"])
        .acting()
        .version(9)
        .into(&mut routes)
        .unwrap();
    assert_eq!(
        perm(&routes, "U"),
        4,
        "what a prime slave brings is not writable"
    );
}

#[test]
fn a_slave_that_cannot_act_as_master_registers_no_topics() {
    let mut routes = RouteInfoManager::default();
    broker("b", 1, "2:1", &["T"]).into(&mut routes).unwrap();
    assert!(route(&routes, "T").is_none());
    broker("b", 2, "3:1", &["T"])
        .acting()
        .into(&mut routes)
        .unwrap();
    assert!(route(&routes, "T").is_none(), "not the smallest id");
}

#[test]
fn entries_expire_by_their_own_timeout_and_with_their_connection() {
    let mut routes = RouteInfoManager::default();
    broker("a", 0, "1:1", &[])
        .perm("T", 6)
        .connection(1)
        .into(&mut routes)
        .unwrap();
    broker("b", 0, "2:1", &[])
        .perm("T", 6)
        .connection(2)
        .timeout(10_000)
        .into(&mut routes)
        .unwrap();
    let names = |list: Vec<BrokerUnregistration>| {
        list.into_iter()
            .map(|u| (u.observed_connection.unwrap(), u.broker_name))
            .collect::<Vec<_>>()
    };
    assert_eq!(names(routes.expired(NOW + 10_000)), vec![]);
    assert_eq!(
        names(routes.expired(NOW + 10_001)),
        vec![(2, "b".to_owned())]
    );
    routes.touch("c", "2:1", NOW + 10_000);
    assert_eq!(names(routes.expired(NOW + 10_001)), vec![]);
    assert_eq!(routes.expired(NOW + DEFAULT_BROKER_EXPIRED_MS + 1).len(), 2);
    routes.touch("c", "nobody", NOW);

    broker("a", 0, "1:1", &[])
        .perm("T", 6)
        .connection(3)
        .into(&mut routes)
        .unwrap();
    assert_eq!(
        routes.registered_by(1),
        vec![],
        "the entry moved to the newer connection"
    );
    let gone = routes.registered_by(3);
    routes.unregister(&gone);
    routes.check_invariants();
    assert_eq!(routes.sizes().broker_names, 1);
}

#[test]
fn a_connection_that_closes_late_leaves_a_newer_registration_alone() {
    let mut routes = RouteInfoManager::default();
    broker("b", 0, "1:1", &["T"])
        .connection(1)
        .into(&mut routes)
        .unwrap();
    let closed = routes.registered_by(1);
    broker("b", 0, "1:1", &["T"])
        .connection(2)
        .into(&mut routes)
        .unwrap();
    routes.unregister(&closed);
    assert!(route(&routes, "T").is_some());
    // An unregistration by the broker itself is valid on any connection.
    leave(&mut routes, "b", 0, "1:1");
    assert!(route(&routes, "T").is_none());
}

#[test]
fn members_are_notified_when_the_min_broker_id_changes() {
    let mut routes = RouteInfoManager::default();
    broker("b", 1, "2:1", &["T"])
        .connection(2)
        .into(&mut routes)
        .unwrap();
    broker("b", 2, "3:1", &["T"])
        .connection(3)
        .into(&mut routes)
        .unwrap();
    let came = broker("b", 0, "1:1", &["T"])
        .connection(1)
        .into(&mut routes)
        .unwrap()
        .min_broker_id_change
        .unwrap();
    assert_eq!(
        (
            came.min_broker_id,
            came.min_broker_addr.as_str(),
            came.recipients.as_slice()
        ),
        (0, "1:1", &[2, 3][..])
    );
    assert_eq!(came.ha_broker_addr.as_deref(), Some("1:1-ha"));
    assert!(leave(&mut routes, "b", 2, "3:1").is_empty());

    let left = leave(&mut routes, "b", 0, "1:1").pop().unwrap();
    assert_eq!(
        (
            left.min_broker_id,
            left.offline_broker_addr.as_deref(),
            left.recipients.as_slice()
        ),
        (1, Some("1:1"), &[2][..])
    );
}

#[test]
fn topic_lists() {
    let mut routes = RouteInfoManager::default();
    let mut a = broker("a", 0, "1:1", &["T"]);
    for (topic, flag) in [("unit", 1), ("sub", 2), ("both", 3)] {
        a.0.topics.insert(
            topic.to_owned(),
            TopicConfig {
                topic_sys_flag: flag,
                ..config(topic, 6)
            },
        );
    }

    a.into(&mut routes).unwrap();
    let mut b = broker("b", 0, "2:1", &["other"]);
    b.0.cluster = "d".to_owned();
    b.into(&mut routes).unwrap();
    let list = |topics: BTreeSet<String>| topics.into_iter().collect::<Vec<_>>().join(" ");
    assert_eq!(
        list(routes.topics(&TopicSelection::All)),
        "SELF_TEST_TOPIC T both other sub unit"
    );
    assert_eq!(
        list(routes.topics(&TopicSelection::OfCluster("d".into()))),
        "SELF_TEST_TOPIC other"
    );
    assert_eq!(
        list(routes.topics(&TopicSelection::OfCluster("nobody".into()))),
        ""
    );

    let (system, addr) = routes.system_topics();
    assert_eq!(
        (list(system).as_str(), addr.as_deref()),
        ("a b c d", Some("1:1"))
    );
    assert_eq!(list(routes.topics(&TopicSelection::Unit)), "both unit");
    assert_eq!(list(routes.topics(&TopicSelection::UnitSub)), "both sub");
    assert_eq!(
        list(routes.topics(&TopicSelection::UnitSubWithoutUnit)),
        "sub"
    );

    routes.delete_topic("SELF_TEST_TOPIC", Some("d"));
    assert_eq!(
        route(&routes, "SELF_TEST_TOPIC").unwrap().queue_datas.len(),
        1
    );

    routes.delete_topic("SELF_TEST_TOPIC", None);
    assert!(route(&routes, "SELF_TEST_TOPIC").is_none());
}

#[test]
fn a_single_topic_registration_accepts_only_known_brokers() {
    let mut routes = RouteInfoManager::default();
    broker("b", 0, "1:1", &["T"]).into(&mut routes).unwrap();
    let queue = |name: &str| QueueData {
        broker_name: name.to_owned(),
        perm: 6,
        ..QueueData::default()
    };

    routes
        .register_topic(
            "N",
            vec![queue("b"), queue("nobody")],
            RouteInfoManagerOptions::default(),
        )
        .unwrap();
    routes
        .register_topic(
            "M",
            vec![queue("nobody")],
            RouteInfoManagerOptions::default(),
        )
        .unwrap();
    routes.check_invariants();

    assert_eq!(route(&routes, "N").unwrap().queue_datas.len(), 1);
    assert!(route(&routes, "M").is_none());
}

#[test]
fn filter_servers_and_static_mappings_are_kept() {
    let mut routes = RouteInfoManager::default();
    let mut b = broker("b", 0, "1:1", &["T"]);
    b.0.filter_servers = vec!["f:1".to_owned()];
    b.0.static_topic_mappings.insert(
        "T".to_owned(),
        TopicQueueMappingInfo {
            bname: "b".to_owned(),
            ..TopicQueueMappingInfo::default()
        },
    );
    b.into(&mut routes).unwrap();
    let found = route(&routes, "T").unwrap();
    assert_eq!(
        found.filter_server_table.get("1:1"),
        Some(&vec!["f:1".to_owned()])
    );
    assert!(found.topic_queue_mapping_by_broker.is_some());

    leave(&mut routes, "b", 0, "1:1");
    broker("b", 0, "1:1", &["T"]).into(&mut routes).unwrap();
    assert!(route(&routes, "T").unwrap().filter_server_table.is_empty());
    assert!(
        route(&routes, "T")
            .unwrap()
            .topic_queue_mapping_by_broker
            .is_none()
    );
}

proptest::proptest! {
    /// After any sequence of requests, the tables of the `RouteInfoManager` are consistent with
    /// each other.
    #[test]
    fn any_sequence_keeps_the_invariants(steps in proptest::collection::vec((0..4u8, 0..3usize, 0..3i64, 0..4usize, 0..3i64, proptest::bool::ANY), 0..60)) {
        let mut routes = RouteInfoManager::default();
        for (kind, name, id, addr, version, acting) in steps {
            let name = ["a", "b", "c"][name];
            let addr = ["1:1", "2:1", "3:1", "4:1"][addr];
            // In reality one address belongs to one broker name.
            let addr = format!("{name}-{addr}");
            let mut b = broker(name, id, &addr, &["T", "U"]).version(version).state_version(version);
            if acting { b = b.acting(); }
            match kind {
                0 => drop(b.into(&mut routes)),
                1 => drop(b.only("T").into(&mut routes)),
                2 => drop(leave(&mut routes, name, id, &addr)),
                _ => {
                    let gone = routes.registered_by(b.0.connection);
                    routes.unregister(&gone);
                    routes.check_invariants();
                }
            }
        }
    }
}

#[test]
fn a_live_broker_whose_id_is_taken_by_another_is_reported() {
    let mut routes = RouteInfoManager::default();
    let replaced = |routes: &mut RouteInfoManager, broker: TestBroker| {
        broker.into(routes).unwrap().replaced_broker_addr
    };
    assert_eq!(replaced(&mut routes, broker("b", 0, "one", &["T"])), None);
    assert_eq!(replaced(&mut routes, broker("b", 0, "one", &["T"])), None);
    assert_eq!(replaced(&mut routes, broker("b", 1, "slave", &["T"])), None);

    let other = broker("b", 0, "two", &["T"]);
    assert_eq!(replaced(&mut routes, other).as_deref(), Some("one"));
    // The next two registrations reuse broker id 0, but neither is a conflict. The first
    // registration comes from a new leader, which has a higher state version. The second
    // registration arrives after the previous holder of the id has unregistered.
    assert_eq!(
        replaced(
            &mut routes,
            broker("b", 0, "leader", &["T"]).state_version(1)
        ),
        None
    );

    leave(&mut routes, "b", 0, "leader");
    assert_eq!(replaced(&mut routes, broker("b", 0, "next", &["T"])), None);
}

#[test]
fn a_late_registration_does_not_bind_a_broker_to_its_old_connection() {
    let mut routes = RouteInfoManager::default();
    for id in [2, 1] {
        broker("a", 0, "a0", &["T"])
            .connection(id)
            .into(&mut routes)
            .unwrap();
    }
    assert_eq!([1, 2].map(|id| routes.registered_by(id).len()), [0, 1]);
}

#[test]
fn an_unregistered_group_is_reported_missing_unless_it_was_closed_first() {
    let mut routes = RouteInfoManager::default();
    let open = || broker("open", 0, "1:1", &["T"]);
    open().into(&mut routes).unwrap();
    broker("closed", 0, "2:1", &["T"])
        .into(&mut routes)
        .unwrap();
    let closed = broker("closed", 0, "2:1", &[]).version(2);
    let closed = closed.perm("T", 4).perm(SELF_TEST_TOPIC, 4);
    closed.into(&mut routes).unwrap();
    assert!(routes.missing_broker_groups().is_empty());

    routes.unregister(&routes.expired(i64::MAX / 2));
    assert_eq!(routes.missing_broker_groups(), ["open"]);
    open().into(&mut routes).unwrap();
    assert!(routes.missing_broker_groups().is_empty());

    routes.unregister(&routes.expired(i64::MAX / 2));
    routes.wipe_write_perm("open");
    assert!(routes.missing_broker_groups().is_empty());
}

#[test]
fn limits_reject_new_brokers_and_routes_but_keep_known_ones() {
    let routes = &mut RouteInfoManager::default();
    let limits = RouteInfoManagerOptions {
        max_brokers: 2,
        max_routes: 3,
        ..RouteInfoManagerOptions::default()
    };
    let first = broker("a", 0, "a:1", &["T", "U"]).into_with(routes, limits);
    assert_eq!(first.unwrap().omitted_routes, None);
    broker("a", 1, "a:2", &["T"])
        .into_with(routes, limits)
        .unwrap();
    let third = broker("b", 0, "b:1", &["T"]).into_with(routes, limits);
    assert_eq!(third, Err(RegistrationError::TooManyBrokers(2)));

    let grown = broker("a", 0, "a:1", &["A", "T", "U"]).perm("U", 4);
    let grown = grown.version(2).into_with(routes, limits).unwrap();
    assert_eq!(grown.omitted_routes, Some(TooManyRoutes(3)));
    assert_eq!(
        Vec::from_iter(routes.topics(&TopicSelection::All)),
        [SELF_TEST_TOPIC, "T", "U"]
    );
    let queues = routes
        .pickup_topic_route_data("U", limits)
        .unwrap()
        .queue_datas;
    assert_eq!(queues[0].perm, 4);

    let added = routes.register_topic("A", queues.clone(), limits);
    assert_eq!(added, Err(TooManyRoutes(3)));
    assert_eq!(routes.register_topic("T", queues.clone(), limits), Ok(()));
    routes.delete_topic("T", None);
    assert_eq!(routes.register_topic("A", queues, limits), Ok(()));
}

/// Builds a broker whose routes take three slices. The last of its topics is `Z`.
fn large_broker(name: &str, id: i64, addr: &str) -> TestBroker {
    let numbers = 0..2 * ROUTES_PER_SLICE;
    let topics: Vec<String> = numbers.map(|number| format!("T{number}")).collect();
    let names: Vec<&str> = topics.iter().map(String::as_str).chain(["Z"]).collect();
    broker(name, id, addr, &names)
}

#[test]
fn a_change_of_permissions_visits_one_slice_of_the_routes_at_a_time() {
    let mut routes = RouteInfoManager::default();
    large_broker("b", 0, "1:1").into(&mut routes).unwrap();

    let mut count = 0;
    let next_topic = routes.change_write_perm_slice("b", WritePermChange::Wipe, "", &mut count);
    assert!(next_topic.is_some());
    assert_eq!(count, ROUTES_PER_SLICE);
}

#[test]
fn a_removed_group_leaves_the_routes_at_once_and_the_table_in_slices() {
    let mut routes = RouteInfoManager::default();
    large_broker("b", 0, "1:1")
        .connection(1)
        .into(&mut routes)
        .unwrap();
    broker("other", 0, "2:1", &["Z"]).into(&mut routes).unwrap();

    routes.unregister(&routes.registered_by(1));
    assert!(routes.sizes().topics > ROUTES_PER_SLICE);
    assert!(route(&routes, "T999").is_none());
    assert_eq!(route(&routes, "Z").unwrap().queue_datas.len(), 1);

    while routes.clean_up_slice() {}
    routes.check_invariants();
    assert_eq!(routes.sizes().topics, 2);
}

#[test]
fn a_master_that_returns_during_a_cleanup_keeps_its_new_routes() {
    for has_slave in [false, true] {
        let mut routes = RouteInfoManager::default();
        let master = || large_broker("b", 0, "1:1").acting().connection(1);
        master().into(&mut routes).unwrap();
        if has_slave {
            let slave = broker("b", 1, "2:1", &["Z"]).acting();
            slave.into(&mut routes).unwrap();
        }

        routes.unregister(&routes.registered_by(1));
        master().into(&mut routes).unwrap();
        while routes.clean_up_slice() {}
        assert_eq!(perm(&routes, "Z"), 6);
    }
}

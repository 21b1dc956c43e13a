use LiteSubscriptionAction::{CompleteAdd, CompleteRemove, PartialAdd, PartialRemove};

use super::*;
use crate::longpolling::SLICE_POLLS;

const RULES: LiteSubscriptionRules<'_> = LiteSubscriptionRules {
    is_exclusive: false,
    client_quota: 3,
    broker_quota: 4,
    user: None,
};
const EXCLUSIVE: LiteSubscriptionRules<'_> = LiteSubscriptionRules {
    is_exclusive: true,
    ..RULES
};

fn key(client_id: &str) -> LiteClientKey<'_> {
    LiteClientKey {
        parent_topic: "P",
        group: "G",
        client_id,
    }
}

fn table() -> LiteSubscriptionTable {
    LiteSubscriptionTable::new(Arc::new(store::SystemClock))
}

/// Changes a client's subscriptions. Each letter of `names` is the name of one lite topic.
fn change(
    table: &LiteSubscriptionTable,
    client: &str,
    action: LiteSubscriptionAction,
    names: &str,
    rules: LiteSubscriptionRules<'_>,
) -> Result<LiteSubscriptionOutcome, LiteQuotaExceeded> {
    let names = names.chars().map(String::from).collect();
    let outcome = table.change(key(client), action, &names, rules, |_| true, 7)?;
    table.resume(key(client), &PullRequestHoldService::default());
    Ok(outcome)
}

fn subscribed(table: &LiteSubscriptionTable, client: &str) -> String {
    let info = table.client("P", "G", client);
    info.map_or_else(String::new, |info| info.lite_topics.concat())
}

fn take_all(table: &LiteSubscriptionTable, client: &str) -> String {
    Vec::from_iter(std::iter::from_fn(|| table.take_ready(key(client)))).concat()
}

#[test]
fn quotas_refuse_a_change_as_a_whole_and_only_if_it_adds_something() {
    let table = table();
    change(&table, "1", PartialAdd, "ab", RULES).unwrap();
    let refused = change(&table, "1", PartialAdd, "cd", RULES);
    assert_eq!(refused, Err(LiteQuotaExceeded::Client(3)));
    let refused = change(&table, "2", CompleteAdd, "abc", RULES);
    assert_eq!(refused, Err(LiteQuotaExceeded::Broker(4)));
    assert_eq!((table.len(), &*subscribed(&table, "1")), (2, "ab"));
    change(&table, "2", PartialAdd, "cd", RULES).unwrap();
    // The broker's quota is used up, but these changes do not increase the number of subscriptions.
    change(&table, "2", CompleteAdd, "de", RULES).unwrap();
    change(&table, "2", PartialAdd, "a", EXCLUSIVE).unwrap();
    assert_eq!((table.len(), &*subscribed(&table, "2")), (4, "ade"));
}

#[test]
fn a_lite_topic_with_very_many_subscribers_becomes_ready_in_slices() {
    let table = table();
    let polls = PullRequestHoldService::default();
    let rules = LiteSubscriptionRules {
        broker_quota: usize::MAX,
        ..RULES
    };
    let clients: Vec<String> = (0..3 * SLICE_POLLS).map(|id| id.to_string()).collect();
    for client in &clients {
        change(&table, client, PartialAdd, "a", rules).unwrap();
    }
    let wildcard = LiteClientKey {
        group: "W",
        ..key("w")
    };
    table.begin_pop(wildcard, None, true, "", 7).unwrap();

    let take_ready_count = || {
        let keys = clients.iter().map(|client| key(client)).chain([wildcard]);
        keys.filter_map(|key| table.take_ready(key)).count()
    };
    let mark_over_budget = || {
        let budget = StepBudget::new(1_000);
        table
            .table
            .lock()
            .mark_arrival_ready("P", "a", &budget, &polls);
    };
    let run_slice = || {
        table.mark_deferred_slice(&polls);
        take_ready_count()
    };
    assert_eq!(take_ready_count(), clients.len());

    // If two messages arrive before the first slice runs, the lite topic is marked only once.
    mark_over_budget();
    mark_over_budget();
    assert_eq!(take_ready_count(), 0);
    let mut counts = vec![run_slice()];

    // A later message must also reach the clients that have already checked the lite topic.
    mark_over_budget();
    counts.extend((0..20).map(|_| run_slice()));
    assert!(counts.iter().all(|count| *count <= SLICE_POLLS));
    assert_eq!(counts.iter().sum::<usize>(), 2 * (clients.len() + 1));
}

#[test]
fn eviction_notice_repeats_until_the_client_drops_the_lite_topic() {
    let table = table();
    change(&table, "1", PartialAdd, "ab", EXCLUSIVE).unwrap();
    let notice = [LiteEvictionNotice {
        client_id: "1".into(),
        connection_id: 7,
        lite_topic: "a".to_owned(),
    }];
    let taken = change(&table, "2", PartialAdd, "a", EXCLUSIVE).unwrap();
    assert_eq!(taken.evictions, notice);

    let missed = change(&table, "1", CompleteAdd, "ab", EXCLUSIVE).unwrap();
    assert_eq!(missed.evictions, notice);
    assert_eq!(take_all(&table, "1"), "b");
    let agreed = change(&table, "1", CompleteAdd, "b", EXCLUSIVE).unwrap();
    assert_eq!(
        (agreed.evictions.len(), table.table.lock().eviction_count),
        (0, 0)
    );

    change(&table, "1", PartialAdd, "a", EXCLUSIVE).unwrap();
    assert_eq!(table.subscribers("P", "a"), [("G".into(), "1".into())]);
}

#[test]
fn one_user_cannot_use_up_the_remembered_evictions() {
    let table = table();
    let rules_of = |user| LiteSubscriptionRules {
        user: Some(user),
        ..EXCLUSIVE
    };
    let noisy = rules_of("noisy");
    for name in ["a", "b", "c", "d", "e"] {
        change(&table, "1", PartialAdd, name, noisy).unwrap();
        change(&table, "2", PartialAdd, name, noisy).unwrap();
        change(&table, "2", PartialRemove, name, noisy).unwrap();
    }

    let quiet = rules_of("quiet");
    change(&table, "3", PartialAdd, "x", quiet).unwrap();
    change(&table, "4", PartialAdd, "x", quiet).unwrap();
    let missed = change(&table, "3", CompleteAdd, "x", quiet).unwrap();
    assert_eq!(missed.evictions.len(), 1);

    change(&table, "1", CompleteAdd, "", noisy).unwrap();
    assert_eq!(table.table.lock().usage_by_user.evictions("noisy"), 0);
}

#[test]
fn eviction_is_not_repeated_if_a_new_subscription_may_have_been_missed() {
    let table = table();
    change(&table, "1", PartialAdd, "ab", EXCLUSIVE).unwrap();
    change(&table, "2", PartialAdd, "ab", EXCLUSIVE).unwrap();
    let names = ["a", "b"].map(String::from).into();
    let outcome = table.change(
        key("1"),
        CompleteAdd,
        &names,
        EXCLUSIVE,
        |name| name == "b",
        7,
    );
    let evicted = outcome.unwrap().evictions.into_iter().map(|e| e.lite_topic);
    assert_eq!(String::from_iter(evicted), "b");
    assert_eq!(subscribed(&table, "1"), "a");
}

#[test]
fn oversized_subscription_list_is_rejected_before_its_names_are_checked() {
    let table = table();
    change(&table, "1", PartialAdd, "a", EXCLUSIVE).unwrap();
    change(&table, "2", PartialAdd, "ab", EXCLUSIVE).unwrap();
    let names = "abcdefg".chars().map(String::from).collect();
    for (client_quota, expected) in [
        (3, LiteQuotaExceeded::Client(3)),
        (usize::MAX, LiteQuotaExceeded::Broker(4)),
    ] {
        let rules = LiteSubscriptionRules {
            client_quota,
            ..EXCLUSIVE
        };
        let is_owner = |name: &str| -> bool { panic!("{name} was looked at") };
        let refused = table.change(key("1"), CompleteAdd, &names, rules, is_owner, 7);
        assert_eq!(refused, Err(expected));
    }

    let lowered = LiteSubscriptionRules {
        is_exclusive: true,
        client_quota: 1,
        broker_quota: 1,
        user: None,
    };
    change(&table, "2", CompleteAdd, "bc", lowered).unwrap();
    let outcome = change(&table, "2", PartialRemove, "acdefg", lowered).unwrap();
    assert_eq!(outcome.unsubscribed_topics, ["c"]);
}

#[test]
fn a_busy_lite_topic_does_not_starve_the_others() {
    let table = table();
    let suspended_polls = PullRequestHoldService::default();
    change(&table, "1", PartialAdd, "abc", RULES).unwrap();
    let mut served = String::new();
    for _ in 0..6 {
        let name = table.take_ready(key("1")).unwrap();
        table.mark_ready("P", "G", &name, &suspended_polls);
        served += &name;
    }
    assert_eq!(served, "abcabc");
}

#[test]
fn delivery_to_a_client_is_paused_while_its_offsets_may_be_reset() {
    let table = table();
    let names = BTreeSet::from(["a".to_owned()]);
    table
        .change(key("1"), PartialAdd, &names, RULES, |_| true, 0)
        .unwrap();
    assert_eq!(take_all(&table, "1"), "");
    table.resume(key("1"), &PullRequestHoldService::default());
    assert_eq!(take_all(&table, "1"), "a");
}

#[test]
fn replicated_table_follows_random_changes_and_leaks_no_entries() {
    for seed in 0..50 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let master = table();
        let slave = table();
        for _ in 0..60 {
            let client = rng.choice(["1", "2", "3"]).unwrap();
            let actions = [
                PartialAdd,
                PartialAdd,
                PartialRemove,
                CompleteAdd,
                CompleteRemove,
            ];
            let action = rng.choice(actions).unwrap();
            let names: String = "abcd".chars().filter(|_| rng.bool()).collect();
            let rules = if rng.bool() { RULES } else { EXCLUSIVE };
            let _ = change(&master, client, action, &names, rules);
            slave.apply_logged(&master.take_unlogged(), false);
            assert_eq!(slave.snapshot_rows(), master.snapshot_rows(), "seed {seed}");
            assert!(master.len() <= RULES.broker_quota, "seed {seed}");
        }

        master.remove_clients(|_, _| true);
        slave.apply_logged(&master.take_unlogged(), false);
        for table in [master.table.lock(), slave.table.lock()] {
            let counts = (
                table.client_count,
                table.subscription_count,
                table.eviction_count,
            );
            assert_eq!(
                (table.groups_by_parent_topic.len(), counts),
                (0, (0, 0, 0)),
                "seed {seed}"
            );
        }
    }
}

/// The store cannot depend on the `protocol` crate, so it has its own parser for the queue names of
/// lite topics.
#[test]
fn store_and_protocol_parse_the_same_parent_topic_from_a_queue_name() {
    let regular = protocol::lite::queue_name("p", "a");
    let odd = ["$p$a$b", "$p$", "$$a", "$$", "$p", "p$a"].map(|rest| format!("%LMQ%{rest}"));
    for queue in odd.iter().chain([&regular]) {
        let mut map = store::LightQueueMap::<u8>::default();
        map.get_or_default(queue);
        let parent = parse_queue_name(queue).map_or("", |(parent, _)| parent);
        assert_eq!(Vec::from_iter(map.parents()), [parent], "{queue}");
    }
}

#[test]
fn one_user_cannot_use_up_the_subscription_quota() {
    let of = |user| LiteSubscriptionRules {
        user: Some(user),
        ..RULES
    };
    let table = table();
    // Start in the state of a new master: the table knows the client, but not which user the client
    // belongs to.
    change(&table, "1", PartialAdd, "ab", RULES).unwrap();
    change(&table, "1", CompleteAdd, "ab", of("first")).unwrap();
    change(&table, "2", PartialAdd, "a", of("first")).unwrap();
    let one_more = || change(&table, "3", PartialAdd, "a", of("first")).map(drop);
    assert_eq!(one_more(), Err(LiteQuotaExceeded::UserSubscriptions));
    change(&table, "2", CompleteAdd, "b", of("first")).unwrap();
    change(&table, "4", PartialAdd, "a", of("second")).unwrap();
    table.remove_clients(|key, _| ["2", "4"].contains(&key.client_id));
    assert_eq!(one_more(), Ok(()));
}

#[test]
fn one_user_cannot_use_up_the_client_quota() {
    let table = table();
    let pop = |id: usize, user| table.begin_pop(key(&id.to_string()), Some(user), true, "", 7);
    let refused = (0..MAX_CLIENTS).find(|id| pop(*id, "first").is_err());
    assert_eq!(refused, Some(MAX_CLIENTS / 4 * 3));
    assert_eq!(
        pop(MAX_CLIENTS, "first"),
        Err(LiteQuotaExceeded::UserClients)
    );
    assert!(pop(0, "first").is_ok() && pop(MAX_CLIENTS, "second").is_ok());
}

#[test]
fn the_memory_limit_caps_the_clients_and_subscriptions_of_a_user() {
    let table = table();
    table.set_user_caps(UserCaps {
        lite_clients: 1,
        lite_subscriptions: 1,
        ..UserCaps::new(&config::broker::BrokerConfig::default(), None)
    });
    let add = |client, names, user| {
        let rules = LiteSubscriptionRules {
            user: Some(user),
            ..RULES
        };
        change(&table, client, PartialAdd, names, rules).map(drop)
    };

    assert_eq!(add("1", "a", "first"), Ok(()));
    assert_eq!(
        add("1", "b", "first"),
        Err(LiteQuotaExceeded::UserSubscriptions)
    );
    assert_eq!(
        table.begin_pop(key("2"), Some("first"), true, "", 7),
        Err(LiteQuotaExceeded::UserClients)
    );
    assert_eq!(add("3", "c", "second"), Ok(()));
}

#[test]
fn clients_are_removed_in_slices_that_visit_each_client_once() {
    let table = table();
    let rules = LiteSubscriptionRules {
        broker_quota: usize::MAX,
        ..RULES
    };
    let names = BTreeSet::from(["a".to_owned()]);
    let clients_per_group = REMOVAL_SLICE_ENTRIES / 3;
    for (parent_topic, group) in [("P", "G"), ("P", "H"), ("Q", "G"), ("Q", "H")] {
        for number in 0..clients_per_group {
            let key = LiteClientKey {
                parent_topic,
                group,
                client_id: &number.to_string(),
            };
            let change = table.change(key, PartialAdd, &names, rules, |_| true, 7);
            change.unwrap();
        }
    }
    let client_count = 4 * clients_per_group;

    let visits = std::cell::Cell::new(0);
    table.remove_clients(|_, _| {
        visits.set(visits.get() + 1);
        false
    });
    assert_eq!(visits.get(), client_count);

    // A client and its subscription are two entries of a slice.
    let start = OwnedLiteClientKey::default();
    table.update(|table| table.remove_slice((&start).into(), |_, _| true));
    assert_eq!(table.len(), client_count - REMOVAL_SLICE_ENTRIES / 2);

    table.remove_clients(|_, _| true);
    assert!(table.table.lock().groups_by_parent_topic.is_empty());
}

#[test]
fn a_wildcard_ready_list_is_bounded_and_starves_no_lite_topic() {
    let table = table();
    let polls = PullRequestHoldService::default();
    let capacity = wildcard::MAX_READY_TOPICS;
    table.begin_pop(key("1"), None, true, "", 7).unwrap();
    table.continue_scan("P", "G", &polls, |_, _| (Vec::new(), None));
    assert!(!table.is_scan_due("P", "G"));

    let names: Vec<Arc<str>> = (0..3 * capacity).map(|n| n.to_string().into()).collect();
    for name in &names {
        table.mark_ready("P", "G", name, &polls);
    }

    // Every lite topic keeps its backlog, and is marked again as soon as it has been served.
    let mut served_topics = BTreeSet::new();
    for _ in 0..4 * names.len() {
        if table.begin_pop(key("1"), None, true, "", 7).unwrap() {
            table.continue_scan("P", "G", &polls, |cursor, limit| {
                let end = names.len().min(cursor + limit);
                (
                    names[cursor..end].to_vec(),
                    (end < names.len()).then_some(end),
                )
            });
        }
        assert!(table.ready_len() <= capacity);

        let name = table.take_ready(key("1")).unwrap();
        table.mark_ready("P", "G", &name, &polls);
        served_topics.insert(name);
    }
    assert_eq!(served_topics.len(), names.len());
}

//! Many short runs from random seeds. In each run, users change a running cluster while the
//! operator is disturbed by faults:
//!
//! - The operator's process dies before or after any call.
//! - Calls fail or lose their responses.
//! - Watch events arrive late.
//! - The rest of Kubernetes acts between two calls.
//!
//! Every run must end in the same state as an undisturbed run, and no pod may be restarted out of
//! turn.
//!
//! `SIMULATION_SEEDS=from..to` selects other seeds.

use std::sync::atomic::{AtomicU64, Ordering};

use operator_core::plan::scaling::{BrokerMetadataInventory, TopicSummary};

use super::*;
use crate::fixtures::FakeKubeState;
use crate::fixtures::chaos::ChaosState;

/// The default seeds, which take a few seconds. The GitHub workflow runs thousands.
const SEEDS: std::ops::Range<u64> = 0..10;
/// The number of reconciles in a run that are disturbed.
const DISTURBED: usize = 20;

/// The number of groups in a cluster that is large enough to restart two masters together.
const LARGE: i32 = 8;

/// A spec and the cluster that runs with it.
struct ReferenceCluster {
    spec: Value,
    state: FakeKubeState,
    end: BTreeMap<String, Value>,
}

/// Families of specs. A user may change any spec into another of the same family.
fn families() -> [Vec<Value>; 5] {
    let spec = |mode: &str, groups: i32, replicas: i32, tag: &str, config: Value| {
        json!({"mode": mode, "nameServer": {"replicas": 1}, "image": {"tag": tag},
            "broker": {"groups": groups, "replicasPerGroup": replicas, "config": config}})
    };
    let none = json!({});
    let static_key = json!({"flushDiskType": "SYNC_FLUSH"});
    let dynamic_key = json!({"fileReservedTime": 48});
    let example = |text: &str| serde_saphyr::from_str::<Value>(text).unwrap()["spec"].take();
    let sync = example(include_str!(
        "../../../../examples/2m-2s-sync-failover.yaml"
    ));
    let mut fixed = sync.clone();
    let mut pair = sync.clone();

    fixed["broker"].as_object_mut().unwrap().remove("failover");
    fixed["nameServer"]["replicas"] = json!(2);
    pair["broker"]["replicasPerGroup"] = json!(2);
    pair["broker"]["failover"]["dataDurability"] = json!("Preferred");
    pair["image"] = json!({"tag": "2"});
    let not_sync = example(include_str!(
        "../../../../examples/2m-2s-async-failover.yaml"
    ));

    [
        vec![sync, fixed, pair, not_sync],
        vec![
            spec("multi-master", 1, 1, "1", none.clone()),
            spec("multi-master", 2, 1, "1", dynamic_key.clone()),
            spec("multi-master", 3, 1, "2", static_key.clone()),
        ],
        vec![
            spec("2m-2s-sync", 1, 2, "1", none.clone()),
            spec("2m-2s-async", 2, 2, "1", dynamic_key.clone()),
            spec("2m-2s-sync", 1, 3, "2", static_key.clone()),
            spec("multi-master", 1, 1, "1", none.clone()),
        ],
        vec![
            spec("multi-master", LARGE, 1, "1", none.clone()),
            spec("multi-master", LARGE, 1, "2", none.clone()),
        ],
        vec![
            spec("dledger", 1, 3, "1", none),
            spec("dledger", 1, 3, "2", dynamic_key),
            spec("dledger", 1, 5, "1", static_key),
        ],
    ]
}

async fn reference_cluster(spec: Value) -> ReferenceCluster {
    let fake = FakeKube::default();
    fake.user_applies("demo", spec.clone());
    if spec["broker"]["groups"] == LARGE {
        fake.state().stores.tables = topics();
    }
    converge(&fake, &fake.context(), "demo").await;
    let end = fake.normalized_objects();
    let state = fake.state().clone();
    ReferenceCluster { spec, state, end }
}

/// The topics of each broker group. One topic is on all groups, and another is only on the first
/// two groups.
fn topics() -> BTreeMap<String, BrokerMetadataInventory> {
    let topic = || TopicSummary {
        write_queues: 4,
        ordered: false,
        ..TopicSummary::default()
    };
    (0..LARGE)
        .map(|group| {
            let mut own = BrokerMetadataInventory::default();
            own.topics.insert("everywhere".to_owned(), topic());
            if group < 2 {
                own.topics.insert("in-two".to_owned(), topic());
            }
            (format!("demo-broker-{group}"), own)
        })
        .collect()
}

async fn one_run(family: &[ReferenceCluster], dice: &mut Rng) -> Result<(), String> {
    let mut last = dice.below(family.len());
    let fake = FakeKube::from(family[last].state.clone());
    fake.state().chaos = Some(ChaosState {
        dice: dice.clone(),
        dead: false,
    });
    let mut context = fake.context();
    let mut seen = 0;

    for _ in 0..DISTURBED {
        if dice.below(8) == 0 {
            last = dice.below(family.len());
            fake.user_applies("demo", family[last].spec.clone());
        }
        if dice.below(8) == 0 {
            let pods = fake.names("pods");
            if !pods.is_empty() {
                annotate(&fake, &pods[dice.below(pods.len())], REBUILD, "true");
            }
        }

        let object = fake.seen_by_watch("demo", &mut seen);
        let object: RocketClusterParseResult =
            serde_json::from_value(object).map_err(|e| e.to_string())?;

        // Ignore errors, because their effect shows in the next reconcile.
        let _ = reconcile(Arc::new(object), context.clone()).await;
        if let Some(chaos) = fake.state().chaos.as_mut().filter(|chaos| chaos.dead) {
            chaos.dead = false;
            context = fake.context();
        }
        fake.tick();
    }

    fake.state().chaos = None;
    converge(&fake, &fake.context(), "demo").await;
    withdraw_refused(&fake)?;
    converge(&fake, &fake.context(), "demo").await;
    let got = fake.normalized_objects();
    let end = &family[last].end;

    for (name, object) in end {
        if got.get(name) != Some(object) {
            return Err(format!("{name} is {:#?}, not {object:#}", got.get(name)));
        }
    }

    let extra: Vec<&String> = got.keys().filter(|name| !end.contains_key(*name)).collect();
    let state = fake.state();
    match (&extra[..], &state.violations[..], state.worst_of_group) {
        ([], [], 0 | 1) => Ok(()),
        (extra, violations, most) => Err(format!(
            "left over: {extra:?}; forbidden: {violations:?}; {most} pods of a group restarted at once"
        )),
    }
}

/// Simulates a user who withdraws the remaining requests to rebuild a pod on an empty volume. The
/// operator may leave such a request unfulfilled only for a name server, a master or a leader. So
/// this function fails if a request remains for any other pod.
fn withdraw_refused(fake: &FakeKube) -> Result<(), String> {
    for pod in fake.names("pods") {
        let mut asked = Value::Null;
        fake.edit("pods", &pod, |pod| {
            let annotations = pod["metadata"]["annotations"].as_object_mut();
            asked = annotations.unwrap().remove(REBUILD).unwrap_or_default();
        });
        let (set, ordinal) = pod.rsplit_once('-').unwrap();
        let leader = fake.state().elected.get(set).map(|g| g.leader.clone());
        let master = fake.state().elected_master(set);
        let leads = match leader {
            None if master.is_some() => master.as_ref() == Some(&pod),
            Some(leader) => leader == Some(format!("n{ordinal}")),
            None => ordinal == "0" || set.ends_with("-namesrv"),
        };
        if !asked.is_null() && !leads {
            return Err(format!("{pod} did not get an empty volume"));
        }
    }

    Ok(())
}

#[test]
fn any_run_ends_as_asked_whatever_disturbs_the_operator() {
    let seeds = seeds::selected_seeds(SEEDS);
    let runtime = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.unwrap()
    };

    let all: Vec<Vec<ReferenceCluster>> = runtime().block_on(async {
        let mut all = Vec::new();
        for specs in families() {
            let mut family = Vec::new();
            for spec in specs {
                family.push(reference_cluster(spec).await);
            }
            all.push(family);
        }
        all
    });

    let next = AtomicU64::new(seeds.start);
    let works = || {
        let runtime = runtime();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !seeds.contains(&seed) {
                return;
            }
            let mut dice = Rng::new(seed);
            let family = &all[dice.below(all.len())];
            let run = std::panic::AssertUnwindSafe(|| runtime.block_on(one_run(family, &mut dice)));
            let replay = seeds::replay_assignment(seed);
            match std::panic::catch_unwind(run) {
                Ok(Ok(())) => {}
                Ok(Err(problem)) => panic!("{replay} repeats this: {problem}"),
                Err(_) => panic!("{replay} repeats this panic"),
            }
        }
    };
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        for _ in 0..cores {
            scope.spawn(works);
        }
    });
}

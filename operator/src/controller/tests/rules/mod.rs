//! Runs seeded random histories of one cluster with its topics, groups, users and backups. After
//! every step, the six rules of `docs/guarantees.md` are checked.
//!
//! * [`generators`]: what users write into the objects.
//! * [`events`]: what users, Kubernetes and accidents do.
//! * [`oracle`]: the checks of the rules. They inspect the simulated processes, and share no code
//!   with the operator's planner.
//! * [`remedies`]: what an administrator does after reading the status.
//! * [`tenants`]: objects in another namespace.
//! * [`accidents`]: histories that were seen on a real Kubernetes.
//!
//! `SIMULATION_SEEDS=from..to` selects other seeds.

mod accidents;
mod events;
mod generators;
mod oracle;
mod pools;
mod remedies;
mod tenants;
mod topic_scenarios;

use std::ops::Range;

use self::events::{HistoryTheme, THEMES};
use self::oracle::{HistoryModel, RuleViolation, SafetyRule};
use super::*;
use crate::controller::backups::{self, BackupReconcileContext};
use crate::controller::topics::{self, MetadataReconcileContext};
use crate::fixtures::clock;
use crate::fixtures::metadata::FakeBrokers;

/// The default seeds: one for each `HistoryTheme` in `THEMES`.
const SEEDS: Range<u64> = 0..THEMES.len() as u64;
/// The number of rounds in a history. After each round, the cluster must come to rest.
const ROUNDS: usize = 3;
/// The number of events in a round, except in rounds that make a single change.
const EVENTS_PER_ROUND: usize = 6;
const STEP_TIME: Duration = Duration::from_secs(10);
/// The simulated duration of a step while the cluster is only waiting.
const IDLE_STEP_TIME: Duration = Duration::from_secs(110);
/// The number of steps without a change after which the simulated administrator reads the cluster's
/// status to look for a remedy.
const IDLE_STEPS: usize = 3;
/// The maximum number of steps without a change. The history fails if the cluster is stuck for
/// longer and its status names no remedy.
const MAX_IDLE_STEPS: usize = 12;
const MAX_STEPS_TO_REST: usize = 600;

type Checked = Result<(), RuleViolation>;

/// A simulated cluster with its operator, and what has happened to it.
struct History {
    fake: FakeKube,
    context: Arc<ReconcileContext>,
    /// The version of the operator.
    version: u32,
    dice: Rng,
    theme: &'static HistoryTheme,
    model: HistoryModel,
    /// The Kubernetes objects that a simulated restore still has to re-create. Each object is
    /// paired with the plural name of its kind.
    late: Vec<(&'static str, Value)>,
    /// The events so far, which are printed when a rule is violated.
    log: Vec<String>,
}

impl History {
    fn new(seed: u64, operator: u32) -> Self {
        let fake = FakeKube::default();
        fake.state().needs_name_server = true;
        let mut history = Self {
            context: fake.context(),
            fake,
            version: operator,
            dice: Rng::new(seed),
            theme: &THEMES[usize::try_from(seed).unwrap() % THEMES.len()],
            model: HistoryModel::default(),
            late: Vec::new(),
            log: Vec::new(),
        };
        history.restart_operator();
        history
    }

    fn cluster(&self) -> Value {
        self.read_cluster(Value::clone)
    }

    /// Reads from the RocketCluster object without copying all of it.
    fn read_cluster(&self, read: impl FnOnce(&Value) -> Value) -> Value {
        let state = self.fake.state();
        let cluster = state.all_of("rocketclusters").next();
        read(cluster.map_or(&Value::Null, |(_, cluster)| cluster))
    }

    fn spec(&self) -> Value {
        self.read_cluster(|cluster| cluster["spec"].clone())
    }

    /// Returns the cluster's status condition of type `kind`, if the operator has written that
    /// condition for the current spec.
    fn condition(&self, kind: &str) -> Value {
        self.read_cluster(|cluster| {
            let all = cluster["status"]["conditions"].as_array().into_iter();
            let found = all.flatten().find(|c| {
                c["type"] == kind && c["observedGeneration"] == cluster["metadata"]["generation"]
            });
            found.cloned().unwrap_or_default()
        })
    }

    fn restart_operator(&mut self) {
        self.context = version(&self.fake, &format!("v{}", self.version));
        if self.theme.has_tenant() {
            let context = Arc::get_mut(&mut self.context).unwrap();
            context.namespaces.push(tenants::NAMESPACE.to_owned());
        }
    }

    /// Runs one reconcile of each controller, and one step of the simulated Kubernetes. Returns
    /// whether the operator has nothing left to do.
    async fn step(&mut self, time: Duration) -> Result<bool, RuleViolation> {
        let before = self.facts();
        let first_write = self.fake.state().writes.len();
        let result = reconcile_once(&self.fake, &self.context, "demo").await;
        let writes = self.fake.state().writes.split_off(first_write);
        let removals = writes.into_iter().filter(|w| !w.starts_with("PATCH"));
        self.log
            .extend(removals.map(|write| format!("    {write}")));
        let after = self.facts();
        self.check_cluster_step(&before, &after, result.is_ok())?;

        let brokers = Arc::new(FakeBrokers(self.fake.clone()));
        let shared = Arc::new(MetadataReconcileContext {
            context: self.context.clone(),
            brokers: brokers.clone(),
        });
        let cluster = Arc::new(serde_json::from_value(self.cluster()).unwrap());
        let mut is_done = Box::pin(topics::reconcile(cluster, shared)).await.is_ok();
        self.check_metadata_step(&after)?;
        if let Some(backup) = self.fake.get("rocketbackups", "nightly") {
            let shared = Arc::new(BackupReconcileContext {
                context: self.context.clone(),
                agents: brokers,
            });
            let backup = Arc::new(serde_json::from_value(backup).unwrap());
            is_done &= backups::reconcile(backup, shared).await.is_ok();
        }

        if std::mem::take(&mut self.fake.state().crashed) {
            self.fake.state().crash = None;
            self.restart_operator();
        }
        self.run_kubernetes()?;
        clock::advance(time).await;
        Ok(is_done && result.is_ok_and(|action| action == Action::requeue(RESYNC_INTERVAL)))
    }

    /// Runs a random number of steps. The number is less than `limit`.
    async fn some_steps(&mut self, limit: usize) -> Checked {
        for _ in 0..self.dice.below(limit) {
            self.step(STEP_TIME).await?;
        }
        Ok(())
    }

    /// Runs until the cluster matches its spec. An administrator applies the remedies that the
    /// status names.
    async fn come_to_rest(&mut self) -> Checked {
        self.log.push("the cluster comes to rest".to_owned());
        self.deliver_late_objects();
        let mut idle = 0;
        for _ in 0..MAX_STEPS_TO_REST {
            let before = self.fake.state().progress();
            let time = if idle > 1 { IDLE_STEP_TIME } else { STEP_TIME };
            let is_done = self.step(time).await?;
            let is_idle = self.fake.state().progress() == before;
            idle = if is_idle { idle + 1 } else { 0 };
            let spec = self.spec();
            let is_stopped = spec["paused"] == true || spec["hibernated"] == true;
            if is_idle && is_stopped {
                self.edit_spec("paused", Value::Null);
                self.edit_spec("hibernated", Value::Null);
            } else if is_idle && is_done && self.condition("Degraded")["status"] == "False" {
                self.fake.state().crash = None;
                return self.check_rest();
            } else if idle >= IDLE_STEPS && (self.consume() || self.apply_remedy().await) {
                idle = 0;
            } else if idle > MAX_IDLE_STEPS {
                return SafetyRule::TrueStatus.broken("nothing goes on, and no remedy helps");
            }
        }

        SafetyRule::Convergence.broken("the cluster does not come to rest")
    }

    async fn run(&mut self) -> Checked {
        self.create_all().await?;
        self.come_to_rest().await?;
        for _ in 0..ROUNDS {
            self.round().await?;
        }
        // Request the update to the current operator version, so that the cluster is updated even
        // if its update policy is `Manual`.
        let version = format!("v{}", self.version);
        self.fake.edit("rocketclusters", "demo", |cluster| {
            cluster["metadata"]["annotations"] = json!({"rocketcluster.io/update-to": version});
        });
        self.come_to_rest().await?;
        let mut fresh = Self::new(0, self.version);
        fresh.deliver_secret().await;
        fresh.apply_spec(self.spec());
        fresh.come_to_rest().await?;
        self.check_equal(&fresh)
    }
}

/// Runs the history of this seed. If it fails, returns the violation and the events.
fn run_seed(seed: u64, play: impl AsyncFnOnce(&mut History) -> Checked) -> Option<String> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();
    runtime.block_on(async {
        clock::start();
        let mut history = History::new(seed, 1);
        let RuleViolation { rule, what } = play(&mut history).await.err()?;
        let says =
            ["Progressing", "Degraded"].map(|kind| history.condition(kind)["message"].take());
        let log = history.log.join("\n");
        let spec = history.spec();
        Some(format!(
            "seed {seed}: {rule:?}: {what}\n{log}\nspec: {spec}\nstatus: {says:?}"
        ))
    })
}

#[test]
fn the_six_rules_hold_in_any_history() {
    let seeds = seeds::selected_seeds(SEEDS);
    let failures = Vec::from_iter(seeds.filter_map(|seed| run_seed(seed, History::run)));
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

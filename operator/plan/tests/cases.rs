//! Snapshot tests of the planner. Each YAML file in `cases/` states an expected behavior and a script that demonstrates
//! it. The `.snap` file next to it records what the planner did.
//!
//! `RINGMASTER_RECORD=1 cargo test -p ringmaster-plan` updates the snapshots. Commit a change only if you know its
//! cause.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};

use crate::world::World;
use ringmaster_plan::crd::CacheClusterSpec;
use ringmaster_plan::observed::{PasswordDigests, PasswordProblem};
use ringmaster_plan::plan;
use ringmaster_ring::{FeatureLevel, MemberId, StorageCause};
use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    claim: String,
    /// Whether the script is planned maintenance, during which no shard may drop below `copies`.
    planned: bool,
    spec: serde_yaml::Value,
    /// The zone of each node, by name. Default: four nodes in three zones.
    #[serde(default)]
    nodes: BTreeMap<String, String>,
    script: Vec<Action>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Action {
    /// Runs until no work is in progress, for at most this many turns.
    Settle(u32),
    Turns(u32),
    Cordon(String),
    Uncordon(String),
    Taint(String),
    /// Like `kubectl drain`. The drain must finish within 200 turns.
    Drain(String),
    /// Deletes every pod on a node, bypassing the PDBs.
    DeletePodsOn(String),
    DeletePod(u32),
    /// A primary hands its shard over to this member on its own initiative.
    HandOver(u32),
    KillPod(u32),
    /// Like `KillPod`, but the StatefulSet creates a new pod before the operator's next reconcile.
    ReplacePod(u32),
    RestartProcess(u32),
    LoseNode(String),
    /// The node's kubelet stops reporting, but its members keep running.
    NotReady(String),
    /// Removes a drained node from the cluster.
    RemoveNode(String),
    RefusePods(bool),
    FillNode(String),
    /// How many pods each node has room for.
    Room(usize),
    EmptyNode(String),
    /// Removes an image from the registry.
    LoseImage(String),
    FindImage(String),
    /// Sets the feature level that each image supports.
    Levels(BTreeMap<String, FeatureLevel>),
    /// How many turns a kubelet takes to report that a container runs.
    ReportsTake(u32),
    /// How many turns it takes to create a container. Null means never, as when a volume cannot be mounted.
    StartTakes(Option<u32>),
    /// The node stays ready, but starts no more containers.
    BreakNode(String),
    HoldHandovers(bool),
    /// Each member holds this many MiB of data.
    HoldData(u64),
    /// Like `HoldData`, with the MiB given by shard. The members of other shards hold no data.
    HoldDataIn(BTreeMap<u16, u64>),
    /// Sets whether all keys have a TTL, or none.
    KeysExpire(bool),
    /// Asserts that this many slot migrations are in progress.
    ExpectMoves(usize),
    /// A client reads the topology once and never refreshes it.
    NeverRefresh(bool),
    /// Deletes the ring's Secret, or restores it.
    HideIdentity(bool),
    /// Upgrades the operator to a release with this default image.
    UpgradeOperator(String),
    /// Members on exactly these nodes keep serving, but do not respond to the operator.
    Hide(Vec<String>),
    /// Members on these nodes are partitioned from the other members, but still respond to the operator.
    CutOff(Vec<String>),
    RestartEveryProcess,
    /// Like `kubectl rollout restart statefulset`.
    AskForRestart(Vec<u32>),
    KillEveryPod,
    /// Like `kubectl delete statefulsets,pods --force`.
    KillEveryMember,
    /// Like `kubectl delete pvc`, for the volumes of this member.
    DeleteVolumes(u32),
    /// How many turns a process takes to load its data from disk.
    LoadTakes(i64),
    /// Sets the disk problem of each listed member, and clears those of all others.
    DiskProblems(BTreeMap<u32, StorageCause>),
    /// Each member has written this many MiB to its volume.
    FillVolumes(u64),
    /// Deletes a Node object and its pods.
    DeleteNode(String),
    /// Sets the contents of each user's password Secret. Null means that the Secret is missing.
    Passwords(BTreeMap<String, Option<String>>),
    /// Runs `ringmaster recover --yes`.
    Recover,
    /// Asserts that `ringmaster recover --yes` fails with a message that contains this text.
    RefuseToRecover(String),
    /// Clears the status, as when the resource is restored from a backup.
    WipeStatus,
    /// Replaces these fields of the specification.
    Spec(serde_yaml::Mapping),
    /// Asserts that a condition has this status and reason.
    Expect {
        condition: String,
        status: String,
        reason: String,
    },
    ExpectMembers(Vec<u32>),
    /// Asserts which volumes exist. Each is written `member:size`, with a `+` if it is deleted with the cluster.
    ExpectVolumes(String),
    /// Asserts that every member runs this image.
    ExpectImage(String),
    /// Asserts the value of `status.memory`, to which the spec's memory can be reverted.
    ExpectMemory(String),
}

/// Loads every case, together with the path of its file.
fn cases() -> Vec<(PathBuf, Case)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases");
    let mut files: Vec<_> = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "yaml"));
    files.sort();
    assert!(!files.is_empty());
    let read = |file: PathBuf| {
        let text = std::fs::read_to_string(&file).unwrap();
        let case = serde_yaml::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        (file, case)
    };
    files.into_iter().map(read).collect()
}

fn name_of(file: &Path) -> String {
    file.file_stem().unwrap().to_string_lossy().into_owned()
}

#[test]
fn every_case_matches_its_snapshot() {
    let mut failures = Vec::new();
    for (file, case) in cases() {
        let name = name_of(&file);
        let record = run(&name, &case);
        let snap = file.with_extension("snap");
        if std::env::var_os("RINGMASTER_RECORD").is_some() {
            std::fs::write(&snap, &record).unwrap();
        }
        let recorded = std::fs::read_to_string(&snap).unwrap_or_default();
        if recorded != record {
            failures.push(format!("{name} differs from its snapshot:\n{record}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// The last status is the operator's only memory. Whenever it is lost, the cluster must still reach the same final
/// state: the same number of copies, and no additional data loss. It may take longer.
#[test]
fn wiping_the_status_loses_no_copy_and_does_not_change_the_outcome() {
    let mut failures = Vec::new();
    for (file, case) in cases().into_iter().step_by(crate::SEARCH_DIVISOR as usize) {
        let name = name_of(&file);
        let (expected, turns) = final_state(&name, &case, BTreeSet::new());
        for seed in 1..=WIPED_RUNS {
            // Picks three turns of the case with a Lehmer random number generator.
            let wiped: BTreeSet<u32> = (1..=3).map(|nth| (seed * 3 + nth) * 48_271 % 65_521 % turns).collect();
            let (actual, _) = final_state(&name, &case, wiped.clone());
            if actual != expected {
                failures.push(format!("{name}, wiped after turns {wiped:?}:\n{actual}\ninstead of\n{expected}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

const WIPED_RUNS: u32 = 2;
/// How many more turns a step may take when the status is wiped.
const EXTRA_TURNS: u32 = 1_000;

/// Runs a case until it settles, wiping the status after the given turns. Returns a summary of the final state, and the
/// number of turns that the script took.
fn final_state(name: &str, case: &Case, wiped_after: BTreeSet<u32>) -> (String, u32) {
    let mut world = new_world(case);
    world.wipe_status_after = wiped_after;
    for action in &case.script {
        match action {
            Action::Settle(turns) => drop(world.settle(turns + EXTRA_TURNS)),
            Action::Drain(node) => world.drain(node, EXTRA_TURNS),
            // Skips assertions, because a wiped status may delay the state that they expect.
            Action::Expect { .. } | Action::ExpectMembers(_) | Action::ExpectMemory(_) | Action::ExpectImage(_) => {}
            Action::ExpectVolumes(_) | Action::ExpectMoves(_) => {}
            action => perform(name, &mut world, case, action),
        }
    }
    let turns = world.turns;
    for _ in 0..300 {
        if !world.turn(|| true).busy {
            break;
        }
    }
    if case.planned {
        let copies = case.spec["copies"].as_u64().unwrap() as usize;
        assert!(world.fewest_copies >= copies, "{name}: only {} copies at a time", world.fewest_copies);
    }
    let status = world.cluster.status.clone().unwrap_or_else(|| plan(&world.observed(), world.now).status);
    let losses: u32 = world.ring.iter().flat_map(|ring| ring.shards.values()).map(|shard| shard.losses).sum();
    let copies = status.copies.summary;
    let shards = status.shards.summary;
    (format!("{copies} copies, {shards} shards served, {losses} lost, {} rings", world.rings_formed), turns)
}

fn new_world(case: &Case) -> World {
    let spec: CacheClusterSpec = serde_yaml::from_value(case.spec.clone()).unwrap();
    let default_nodes = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
    let own_nodes: Vec<(&str, &str)> = case.nodes.iter().map(|(name, zone)| (name.as_str(), zone.as_str())).collect();
    World::new(spec, if own_nodes.is_empty() { &default_nodes } else { &own_nodes })
}

fn run(name: &str, case: &Case) -> String {
    let mut world = new_world(case);
    let mut record = format!("{}\n", case.claim);
    for action in &case.script {
        writeln!(record, "\n## {action:?}").unwrap();
        perform(name, &mut world, case, action);
        for line in world.log.drain(..) {
            writeln!(record, "{line}").unwrap();
        }
        let status = world.cluster.status.clone().unwrap_or_default();
        for replacing in &status.replacing {
            writeln!(
                record,
                "-> {} by {:?} ({}) waits for {}",
                replacing.member, replacing.spare, replacing.reason, replacing.waiting_for
            )
            .unwrap();
        }
        // The summaries repeat other conditions, and `health.rs` tests them.
        for condition in status.conditions.iter().filter(|it| !["Reconciling", "Stalled"].contains(&&*it.type_)) {
            writeln!(record, "   {} {} {}: {}", condition.type_, condition.status, condition.reason, condition.message)
                .unwrap();
        }
    }
    writeln!(record, "\n{}", world.summary()).unwrap();
    if case.planned {
        let copies = case.spec["copies"].as_u64().unwrap() as usize;
        assert!(world.fewest_copies >= copies, "{name}: only {} copies at a time\n{record}", world.fewest_copies);
    }
    record
}

fn perform(name: &str, world: &mut World, case: &Case, action: &Action) {
    match action {
        Action::Settle(turns) => drop(world.settle(*turns)),
        Action::Turns(turns) => (0..*turns).for_each(|_| drop(world.turn(|| true))),
        Action::Cordon(node) => world.cordon(node, true),
        Action::Uncordon(node) => world.cordon(node, false),
        Action::Taint(node) => {
            let taint = ringmaster_plan::observed::Taint {
                key: "karpenter.sh/disrupted".to_owned(),
                effect: "NoSchedule".to_owned(),
                ..Default::default()
            };
            world.nodes.get_mut(node).unwrap().taints.push(taint);
        }
        Action::Drain(node) => world.drain(node, 200),
        Action::DeletePodsOn(node) => world.members_on(node).into_iter().for_each(|id| world.delete_pod(id)),
        Action::DeletePod(id) => world.delete_pod(MemberId(*id)),
        Action::HandOver(to) => world.hand_over(MemberId(*to)),
        Action::KillPod(id) => world.kill_pod(MemberId(*id)),
        Action::ReplacePod(id) => world.replace_pod(MemberId(*id)),
        Action::RestartProcess(id) => world.restart_process(MemberId(*id)),
        Action::LoseNode(node) => world.lose_node(node),
        Action::NotReady(node) => world.nodes.get_mut(node).unwrap().ready = false,
        Action::RemoveNode(node) => world.remove_node(node),
        Action::RefusePods(refuses) => world.refuses_pods = *refuses,
        Action::LoseImage(image) => drop(world.missing_images.insert(image.clone())),
        Action::FindImage(image) => drop(world.missing_images.remove(image)),
        Action::Levels(levels) => world.levels.clone_from(levels),
        Action::ReportsTake(turns) => world.report_turns = *turns,
        Action::StartTakes(turns) => world.start_turns = *turns,
        Action::HideIdentity(hides) => world.hides_identity = *hides,
        Action::Room(pods) => world.pods_per_node = *pods,
        Action::FillNode(node) => drop(world.full_nodes.insert(node.clone())),
        Action::EmptyNode(node) => drop(world.full_nodes.remove(node)),
        Action::Hide(nodes) => world.hidden_nodes = nodes.iter().cloned().collect(),
        Action::BreakNode(node) => drop(world.broken_nodes.insert(node.clone())),
        Action::CutOff(nodes) => world.partitioned_nodes = nodes.iter().cloned().collect(),
        Action::NeverRefresh(never) => world.has_stale_client = *never,
        Action::KeysExpire(expire) => world.keys_expire = *expire,
        Action::ExpectMoves(count) => assert_eq!(world.ring.as_ref().unwrap().moves.len(), *count, "{name}"),
        Action::HoldData(mib) => world.set_data_size(|_| *mib),
        Action::HoldDataIn(mib) => world.set_data_size(|shard| mib.get(&shard.0).copied().unwrap_or(0)),
        Action::HoldHandovers(holds) => world.stalls_handovers = *holds,
        Action::UpgradeOperator(image) => image.clone_into(&mut world.operator_image),
        Action::DeleteNode(node) => {
            world.members_on(node).into_iter().for_each(|id| world.kill_pod(id));
            world.remove_node(node);
        }
        Action::Passwords(users) => {
            let read = |text: &Option<String>| {
                let text = text.as_ref().ok_or(PasswordProblem::SecretMissing)?;
                PasswordDigests::of(text.as_bytes()).ok_or(PasswordProblem::Empty)
            };
            let found = users.iter().map(|(user, text)| (user.clone(), read(text))).collect();
            world.environment.user_passwords = Some(found);
        }
        Action::Recover => world.recover(None).unwrap_or_else(|why| panic!("{name}: {why}")),
        Action::RefuseToRecover(words) => {
            let why = world.recover(None).unwrap_err();
            assert!(why.contains(words), "{name}: {why}");
            world.log.extend(why.lines().map(str::to_owned));
        }
        Action::RestartEveryProcess => {
            world.workloads.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| world.restart_process(id));
        }
        Action::AskForRestart(members) => {
            for id in members {
                let workload = world.workloads.get_mut(&MemberId(*id)).unwrap();
                workload.set.as_mut().unwrap().restart_requested = true;
            }
        }
        Action::WipeStatus => world.cluster.status = None,
        Action::KillEveryPod => {
            world.workloads.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| world.kill_pod(id))
        }
        Action::KillEveryMember => {
            world.workloads.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| world.kill_pod(id));
            world.workloads.clear();
        }
        Action::DeleteVolumes(id) => world.delete_volumes(MemberId(*id)),
        Action::LoadTakes(turns) => world.storage.load_turns = *turns,
        Action::DiskProblems(causes) => {
            world.storage.problems = causes.iter().map(|(id, cause)| (MemberId(*id), *cause)).collect();
        }
        Action::FillVolumes(mib) => world.storage.written_mib = *mib,
        Action::ExpectVolumes(volumes) => assert_eq!(world.volumes().join(" "), *volumes, "{name}"),
        Action::Spec(changes) => {
            let mut spec = case.spec.as_mapping().unwrap().clone();
            spec.extend(changes.clone());
            world.cluster.spec = serde_yaml::from_value(spec.into()).unwrap();
            *world.cluster.metadata.generation.as_mut().unwrap() += 1;
        }
        Action::Expect { condition, status, reason } => {
            let reported = world.cluster.status.clone().unwrap_or_default();
            let found = reported.conditions.iter().find(|c| c.type_ == *condition).unwrap();
            assert_eq!((&found.status, &found.reason), (status, reason), "{name}: {}", found.message);
            if condition == "Degraded" && status == "True" {
                let columns = (&reported.state, &reported.message);
                assert_eq!(columns, (reason, &found.message), "{name}: the columns show the worst condition");
            }
        }
        Action::ExpectImage(image) => assert_eq!(world.images(), BTreeSet::from([image.as_str()]), "{name}"),
        Action::ExpectMemory(memory) => {
            assert_eq!(world.cluster.status.as_ref().unwrap().memory, *memory, "{name}");
        }
        Action::ExpectMembers(members) => {
            let ring = world.ring.as_ref().unwrap();
            let present: Vec<u32> = ring.members.keys().map(|id| id.0).collect();
            assert_eq!(present, *members, "{name}");
        }
    }
}

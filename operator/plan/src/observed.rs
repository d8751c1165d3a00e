//! The planner's input: the state reported by the API server and the members or, in the playground, by its process
//! table. Each field is one source's report at one point in time. Nothing here is derived from other fields.

mod affinity;
mod local_clock;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use ringmaster_ring::{
    AddressTarget, BridgeReport, ClusterUuid, Generation, MemberId, MemberStatus, Ring, ShardId, StableAddress, VoterId,
};
use sha2::{Digest, Sha256};

use crate::build::GRACE_S;
use crate::crd::{CacheCluster, SecretKey};
use crate::{Blocker, Bytes, NewMember, Spec, SpecProblem, Timestamp};
pub use local_clock::LocalClock;
pub use volumes::VolumeClaim;

#[derive(Clone, Debug, PartialEq)]
pub struct Observed {
    pub cluster: CacheCluster,
    pub defaults: Defaults,
    /// The identity of the newest generation that has one.
    pub identity: Option<Identity>,
    /// The bootstrap record of the same generation.
    pub bootstrap: Option<BootstrapRecord>,
    /// The objects of each member. They are listed **after** [`Observed::ring`] and [`Observed::statuses`] were read.
    /// Any process in the ring had a pod before then, so a missing pod is really gone. A pod's status still lags,
    /// because the kubelet writes it, and may be older than the ring.
    pub workloads: BTreeMap<MemberId, Workload>,
    /// The volumes of each member that has some, listed after its other objects.
    pub volumes: BTreeMap<MemberId, Vec<VolumeClaim>>,
    pub nodes: Nodes,
    /// The statuses of the members that responded.
    pub statuses: BTreeMap<MemberId, MemberStatus>,
    /// The newest ring of the newest generation that any member knows.
    pub ring: Option<Ring>,
    /// The Services that provide the stable addresses. Empty in the playground.
    pub addresses: BTreeMap<(ShardId, StableAddress), AddressService>,
    pub environment: Environment,
}

/// Every node, by name. All clusters share one summary, and its versions share the nodes that did not change.
pub type Nodes = Arc<BTreeMap<String, Arc<Node>>>;

#[must_use]
pub fn summarize_nodes(nodes: impl IntoIterator<Item = (String, Node)>) -> Nodes {
    Arc::new(nodes.into_iter().map(|(name, node)| (name, Arc::new(node))).collect())
}

/// A stable address, and the member that it currently points to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressService {
    /// The UID of the Service.
    pub uid: String,
    pub created_at: Timestamp,
    pub host: String,
    pub target: Option<AddressTarget>,
}

/// Other objects and events in the namespace that affect the members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// The names of other PDBs that also select members.
    pub foreign_pdbs: Vec<String>,
    /// What is wrong with the Secret that holds the clients' passwords.
    pub password: Option<PasswordProblem>,
    /// The passwords from the Secrets that `auth.users` references, by username. `None` if the Secrets were not read,
    /// or if the ring was read without its users. The ring's users are then left unchanged.
    pub user_passwords: Option<BTreeMap<String, Result<PasswordDigests, PasswordProblem>>>,
    /// While some members mount another Secret than `auth.passwordSecret`: the passwords in each of these Secrets,
    /// unless the request for it failed.
    pub default_passwords: BTreeMap<SecretKey, Result<PasswordDigests, PasswordProblem>>,
    /// Why the resource's own spec is refused. [`Observed::cluster`] then has the last accepted one: see
    /// [`accepted`](crate::accepted).
    pub spec_refusal: Option<String>,
    /// The defaults that wait for the user's decision: see [`hold_back`](crate::accepted::hold_back).
    pub held_back: Vec<Blocker>,
    /// The ACL rules and config settings in the resource that members would reject.
    pub invalid_settings: Vec<SpecProblem>,
    /// What is wrong with the Secret that `tls.secretName` names.
    pub certificate: Option<CertificateProblem>,
    /// The API server's error for each member whose StatefulSet could not create its pod.
    pub pod_rejections: BTreeMap<MemberId, String>,
    /// Members for which an autoscaler is about to start a node.
    pub pending_scale_ups: BTreeSet<MemberId>,
    /// The number of volumes left by each earlier cluster with this name, keyed by the UID to use in `adoptVolumesOf`.
    pub retained_volumes: BTreeMap<String, usize>,
    /// For members without a StatefulSet: the trial pods that check whether they fit on a node.
    pub room_checks: BTreeMap<MemberId, RoomCheck>,
    /// All members are addressed as `localhost`, so there is no need to wait for DNS records.
    pub is_one_machine: bool,
    /// The name of a backup that is being taken.
    pub running_backup: Option<String>,
    /// Why the last restore attempt failed, or why none can start.
    pub restore_problem: Option<Blocker>,
    /// The bridge's report to the primaries, if it is at most a few seconds old.
    pub bridge: Option<BridgeReport>,
    /// Whether the connection Secret is up to date, or why it is not. None if it was not checked in this pass.
    pub connection_secret: Option<Result<(), Blocker>>,
}

/// A short-lived pod that is like a new member, but cannot preempt any member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoomCheck {
    pub created_at: Timestamp,
    /// The pod was scheduled, and has released its resources again.
    pub has_passed: bool,
    /// The API server refuses the pod, because its PriorityClass was deleted.
    pub lacks_class: bool,
}

impl Environment {
    /// Whether members would accept all values in this field of the resource.
    pub(crate) fn is_valid(&self, field: &str) -> bool {
        self.invalid_settings.iter().all(|problem| !problem.field.starts_with(field))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PasswordProblem {
    SecretMissing,
    /// The key is missing. The list has the keys that the Secret does have.
    KeyMissing(Vec<String>),
    /// There is nothing under the key.
    Empty,
    /// There are more passwords than a user may have.
    TooMany,
}

/// SHA-256 of passwords, in hexadecimal digits.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordDigests(Vec<String>);

impl PasswordDigests {
    /// Parses a Secret's value, which has one password per line.
    #[must_use]
    pub fn of(text: &[u8]) -> Option<Self> {
        let lines = text.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
        let digests: Vec<String> = lines.filter(|line| !line.is_empty()).map(Self::digest).collect();
        (!digests.is_empty()).then_some(Self(digests))
    }

    #[must_use]
    pub fn digest(password: &[u8]) -> String {
        hex::encode(Sha256::digest(password))
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }
}

/// Hides the digests, because a weak password can be recovered from its digest.
impl fmt::Debug for PasswordDigests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passwords", self.0.len())
    }
}

/// A problem with the TLS certificate: a CamelCase reason, and a message that says how to fix it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateProblem {
    pub reason: String,
    pub message: String,
    /// Some clients still accept the certificate, for example those that use another hostname.
    pub is_tolerable: bool,
}

/// The operator's defaults for fields that the user leaves empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Defaults {
    /// The image for clusters that are created from now on.
    pub image: String,
}

/// The identity of a ring generation, fixed before its first member is created. It is written once and never changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub uuid: ClusterUuid,
    pub generation: Generation,
    /// Members of this generation have this serial or a greater one.
    pub first_serial: MemberId,
    /// The image to use if the resource names none.
    pub image: String,
    /// Members that are older than this identity and take part in its ring: they survived the end of an earlier
    /// generation, or their volumes were adopted.
    pub recovered: BTreeSet<MemberId>,
}

/// Records the only member that may form a generation of the ring. It is written once, before that member is asked to
/// do so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootstrapRecord {
    pub generation: Generation,
    pub founder: MemberId,
    /// Identifies the founder's data directory. A process with another directory does not form the ring.
    pub voter: VoterId,
}

/// A member's StatefulSet and pod, or its process in the playground. Either may be missing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    pub generation: Generation,
    pub shard: Option<ShardId>,
    pub set: Option<StatefulSet>,
    pub pod: Option<Pod>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatefulSet {
    pub uid: String,
    pub template: String,
    /// The spec that its pod was created from, as serialized by [`crate::Spec::recipe`].
    pub recipe: Option<String>,
    pub created_at: Timestamp,
    pub deleting: bool,
    /// Its pod cannot share a node with another copy of its shard that has the same requirement.
    pub own_node_required: bool,
    /// A restart was requested, as by `kubectl rollout restart`.
    pub restart_requested: bool,
    /// Its `replicas` was changed to a value other than 1.
    pub is_scaled: bool,
}

impl StatefulSet {
    /// A StatefulSet that was created just now.
    #[must_use]
    pub fn created(uid: String, spec: &Spec, new: &NewMember, now: Timestamp) -> Self {
        let spec = new.spec(spec);
        Self {
            uid,
            template: spec.template.0.clone(),
            recipe: Some(spec.recipe()),
            created_at: now,
            deleting: false,
            own_node_required: new.own_node_required,
            restart_requested: false,
            is_scaled: false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub uid: String,
    /// The node that it was scheduled to. A pod never leaves its node.
    pub node: Option<String>,
    /// When the grace period ends and the process is killed. `None` unless the pod is being deleted.
    pub killed_at: Option<Timestamp>,
    /// The grace period: the seconds between the deletion and `killed_at`.
    pub grace_s: i64,
    pub restarts: u32,
    /// When the pod became ready. `None` while it is not ready.
    pub ready_since: Option<Timestamp>,
    /// The operator has marked the pod as not ready, and its kubelet has not reported since.
    pub is_withdrawn: bool,
    /// Since when the pod has been scheduled but without a container. `None` once the container is created.
    pub starting_since: Option<Timestamp>,
    /// The problem that keeps the pod from starting.
    pub problem: Option<PodProblem>,
    /// The kubelet reports that the container never started. Its reports lag, so the process may be running by now.
    pub never_ran: bool,
    /// The memory limit of the member's container in the pod's spec. The kubelet may not have applied it yet.
    pub memory_limit: Option<Bytes>,
    /// When the member's container was OOMKilled, by its node's clock. None if it last ended for another reason.
    pub oom_killed_at: Option<Timestamp>,
    /// It has no owner, as after `kubectl delete statefulset --cascade=orphan`.
    pub is_orphan: bool,
    /// The value of its PriorityClass.
    pub priority: i32,
}

impl Pod {
    /// A pod that was created just now.
    #[must_use]
    pub fn created(uid: String) -> Self {
        Self {
            uid,
            node: None,
            killed_at: None,
            grace_s: 0,
            restarts: 0,
            ready_since: None,
            is_withdrawn: false,
            starting_since: None,
            problem: None,
            never_ran: false,
            memory_limit: None,
            oom_killed_at: None,
            is_orphan: false,
            priority: 0,
        }
    }

    /// Starts a graceful termination, as `kubectl delete pod` does.
    pub fn delete(&mut self, now: Timestamp) {
        if !self.is_deleting() {
            self.delete_within(GRACE_S, now);
        }
    }

    /// Deletes it with this grace period.
    pub fn delete_within(&mut self, grace_s: i64, now: Timestamp) {
        self.killed_at = Timestamp::from_second(now.as_second().saturating_add(grace_s)).ok();
        self.grace_s = grace_s;
    }

    #[must_use]
    pub fn is_deleting(&self) -> bool {
        self.killed_at.is_some()
    }

    /// Whether the process has started and the pod is not terminating.
    #[must_use]
    pub fn is_running(&self) -> bool {
        let can_start = self.problem.as_ref().is_none_or(|problem| problem.reason == crate::names::SIDECAR_NOT_READY);
        let is_created = self.node.is_some() && self.starting_since.is_none() && can_start;
        is_created && !self.is_deleting()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodProblem {
    /// A CamelCase reason from Kubernetes, such as `Unschedulable` or `ImagePullBackOff`.
    pub reason: String,
    pub message: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    /// Cordoned.
    pub unschedulable: bool,
    pub ready: bool,
    pub deleting: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Taint {
    pub key: String,
    pub value: String,
    pub effect: String,
}

/// The taint of a cordoned node.
const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";

pub const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// The taint with which administrators declare that a node is shut down and runs nothing.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

const KARPENTER_TAINT: &str = "karpenter.sh/disrupted";
/// Karpenter sets this label on every node that it provisions.
const KARPENTER_LABEL: &str = "karpenter.sh/nodepool";

/// EKS puts this taint on all old nodes of a group at once, and then drains them one after another.
const EKS_UPDATE_TAINT: &str = "eks.amazonaws.com/nodegroup";

/// AKS sets this label on all of its nodes.
const AKS_LABEL: &str = "kubernetes.azure.com/cluster";

/// OpenShift sets this label on all of its nodes.
const OPENSHIFT_LABEL: &str = "node.openshift.io/os_id";

/// Taints with which autoscalers, clouds and administrators mark a node for removal. If a value is given, only that
/// value means removal.
const REMOVAL_TAINTS: [(&str, Option<&str>); 8] = [
    ("ToBeDeletedByClusterAutoscaler", None),
    (KARPENTER_TAINT, None),
    // Karpenter before version 1.
    ("karpenter.sh/disruption", None),
    (OUT_OF_SERVICE, None),
    ("node.cloudprovider.kubernetes.io/shutdown", None),
    ("cloud.google.com/impending-node-termination", None),
    ("remediator.kubernetes.azure.com/unschedulable", None),
    (EKS_UPDATE_TAINT, Some("unschedulable")),
];

impl Taint {
    fn is_removal(&self) -> bool {
        REMOVAL_TAINTS.iter().any(|(key, value)| *key == self.key && value.is_none_or(|value| value == self.value))
    }

    fn is_tolerated(&self, rules: &crate::crd::PlacementRules) -> bool {
        rules.tolerations.iter().any(|toleration| {
            let key = toleration.key.as_deref().is_none_or(|key| key.is_empty() || key == self.key);
            let exists = toleration.operator.as_deref() == Some("Exists");
            let value = exists || toleration.value.as_deref().unwrap_or_default() == self.value;
            let effect = toleration.effect.as_deref().is_none_or(|effect| effect.is_empty() || effect == self.effect);
            key && value && effect
        })
    }
}

impl Node {
    /// Why members should leave this node, if they should.
    #[must_use]
    pub fn leave_reason(&self) -> Option<&str> {
        let tainted = self.taints.iter().find(|taint| taint.is_removal()).map(|taint| taint.key.as_str());
        match (self.unschedulable, self.deleting) {
            (true, _) => Some("cordoned"),
            (false, true) => Some("being deleted"),
            (false, false) => tainted,
        }
    }

    /// Whether this node is only marked for an update of its node group, and nothing shows that its drain has begun.
    #[must_use]
    pub fn is_drained_later(&self) -> bool {
        let mut removals = self.taints.iter().filter(|taint| taint.is_removal());
        self.leave_reason() == Some(EKS_UPDATE_TAINT) && removals.all(|taint| taint.key == EKS_UPDATE_TAINT)
    }

    /// Whether a new member with these rules may go to this node, which has this name. Only the scheduler knows whether
    /// the node has room.
    #[must_use]
    pub fn admits(&self, name: &str, rules: &crate::crd::PlacementRules) -> bool {
        self.leave_reason().is_none() && self.is_schedulable(name, rules)
    }

    /// Like [`Self::admits`], but by the scheduler's rules only. They can place a member that tolerates every taint on
    /// a node that it would have to leave.
    #[must_use]
    pub fn is_schedulable(&self, name: &str, rules: &crate::crd::PlacementRules) -> bool {
        let is_required = rules.node_affinity.as_ref();
        let fits = is_required.is_none_or(|affinity| affinity::admits(affinity, name, &self.labels));
        let selected = rules.node_selector.iter().all(|(key, value)| self.labels.get(key) == Some(value));
        // Kubernetes adds the taint some time after the cordon.
        let cordon = self.unschedulable.then(|| Taint {
            key: CORDON_TAINT.to_owned(),
            value: String::new(),
            effect: "NoSchedule".to_owned(),
        });
        let taints = self.taints.iter().chain(&cordon);
        let tolerated =
            taints.filter(|taint| taint.effect != "PreferNoSchedule").all(|taint| taint.is_tolerated(rules));
        self.ready && selected && fits && tolerated
    }

    /// Whether Karpenter provisioned this node. Karpenter adds nodes for unschedulable pods, and treats their
    /// preferences as requirements.
    #[must_use]
    pub fn is_karpenter(&self) -> bool {
        self.labels.contains_key(KARPENTER_LABEL)
    }

    #[must_use]
    pub fn is_aks(&self) -> bool {
        self.labels.contains_key(AKS_LABEL)
    }

    #[must_use]
    pub fn is_openshift(&self) -> bool {
        self.labels.contains_key(OPENSHIFT_LABEL)
    }

    /// The node's hostname label. Affinity rules exclude a node by this label, because autoscalers support no other
    /// way.
    #[must_use]
    pub fn hostname<'a>(&'a self, name: &'a str) -> &'a str {
        self.labels.get(HOSTNAME_LABEL).map_or(name, String::as_str)
    }

    /// The value of the label by which copies are spread; empty if the node has none.
    #[must_use]
    pub fn zone(&self, rules: &crate::crd::PlacementRules) -> &str {
        self.labels.get(&rules.spread).map_or("", String::as_str)
    }
}

/// Whether members with these rules tolerate the taint that Karpenter sets when it starts to remove a node. Karpenter
/// does not wait for such pods.
#[must_use]
pub(crate) fn is_ignored_by_karpenter(rules: &crate::crd::PlacementRules) -> bool {
    let taint = Taint { key: KARPENTER_TAINT.to_owned(), value: String::new(), effect: "NoSchedule".to_owned() };
    taint.is_tolerated(rules)
}

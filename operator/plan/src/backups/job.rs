//! Builds the backup and restore Jobs, and derives their state from their pods. The Jobs run the operator's binary, and
//! only they get the credentials.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::{
    Job, JobSpec, PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyOnPodConditionsPattern,
    PodFailurePolicyRule,
};
use k8s_openapi::api::core::v1::{
    Affinity, Container, ContainerStateTerminated, EnvFromSource, EnvVar, EnvVarSource, Pod, PodSpec, PodTemplateSpec,
    ResourceRequirements, SecretEnvSource, SecretKeySelector,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt};
use ringmaster_ring::{Ring, TlsUse};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::build::{MemberMemory, mount, owned, restricted_container, restricted_pod, token_volume};
use crate::crd::CacheBackup;
use crate::{Blocker, Bytes, Spec, Timestamp, names};

/// The values of `app.kubernetes.io/component`. No Service or PDB selects them.
const BACKUP: &str = "backup";
const RESTORE: &str = "restore";
/// A Job's container is named after its task.
pub const JOB_CONTAINERS: [&str; 2] = [BACKUP, RESTORE];
/// The exit code of a Job's process that has detected a permanent failure and reported the reason.
pub const EXIT_FAILED: u8 = 3;
/// The process enforces its own deadline, so that it can report how far it got. Kubernetes kills it this many seconds
/// later.
pub(super) const DEADLINE_GRACE_S: i64 = 30;
/// The memory that a Job needs in addition to the largest records: a few backup parts of two shards.
const MEMORY: Bytes = Bytes(256 << 20);
/// How long a finished Job is kept: for its logs, and in case the operator is down when it finishes.
const FINISHED_TTL_S: i32 = 86_400;
/// If a Job has had no pod for this many seconds, its pod is assumed to have been rejected.
const POD_CREATE_TIMEOUT_S: i64 = 30;
/// A restarted restore that has run for this many seconds has probably got past its previous failure.
const PAST_FAILURE_S: i64 = 30;

/// The result that a Job's process writes to its container's termination message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum JobReport {
    Done(JobStats),
    Failed { reason: String, message: String },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct JobStats {
    pub bytes: u64,
    pub keys: u64,
    /// The URL of the oldest scheduled backup within `keep`, if the older ones were deleted.
    pub oldest_kept: String,
    /// The folders beside it that stay although they are older.
    pub kept_before_drop: Vec<String>,
    /// A problem that did not affect the backup itself.
    pub warning: String,
}

/// The progress of a Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobState {
    Running,
    /// The Job's process is not running, but may still start.
    Stuck(Blocker),
    /// The operator lacks permission to read Jobs, so it does not know whether one exists.
    Forbidden(Blocker),
    /// The statistics are `None` if the Job's pod is gone.
    Done(Option<JobStats>),
    Failed(Blocker),
}

impl JobState {
    /// `stuck` is the problem that keeps one of the Job's pods from starting, if any.
    #[must_use]
    pub fn of(job: &Job, pods: &[Pod], stuck: Option<Blocker>, now: Timestamp) -> Self {
        let containers = pods.iter().filter_map(|pod| pod.status.as_ref()?.container_statuses.as_ref()).flatten();
        // Ignore the containers of injected sidecars.
        let states = containers.filter(|container| JOB_CONTAINERS.contains(&container.name.as_str()));
        let exits = states.filter_map(|container| {
            let state = container.state.as_ref()?;
            let since = state.running.as_ref().and_then(|running| running.started_at.as_ref());
            let is_past = since.is_some_and(|since| now.as_second() - since.0.as_second() > PAST_FAILURE_S);
            state
                .terminated
                .as_ref()
                .or_else(|| container.last_state.as_ref()?.terminated.as_ref().filter(|_| !is_past))
        });
        let last_exit = exits.max_by_key(|end| end.finished_at.as_ref().map(|at| at.0));
        let conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let true_condition = |kind: &str| conditions.clone().find(|it| it.type_ == kind && it.status == "True");
        let age_s = job.creation_timestamp().map_or(0, |created| now.as_second() - created.0.as_second());
        match last_exit.and_then(|end| serde_json::from_str(end.message.as_ref()?).ok()) {
            Some(JobReport::Done(stats)) => Self::Done(Some(stats)),
            Some(JobReport::Failed { reason, message }) => Self::Failed(Blocker { reason, message }),
            None if true_condition("Complete").is_some() => Self::Done(None),
            None if let Some(failed) = true_condition("Failed") => Self::Failed(Blocker {
                reason: failed.reason.clone().unwrap_or_else(|| "JobFailed".to_owned()),
                message: last_exit.map(describe_exit).or(failed.message.clone()).unwrap_or_default(),
            }),
            None if let Some(Blocker { reason, message }) = stuck => {
                let ended = last_exit.map(|end| format!("; {}", describe_exit(end))).unwrap_or_default();
                let message = format!("the pod of the Job {} cannot start: {message}{ended}", job.name_any());
                Self::Stuck(Blocker { reason, message })
            }
            None if pods.is_empty() && age_s > POD_CREATE_TIMEOUT_S => Self::Stuck(Blocker {
                reason: "PodRefused".to_owned(),
                message: format!("the Job has no pod: see `kubectl describe job {}`", job.name_any()),
            }),
            None => Self::Running,
        }
    }
}

fn describe_exit(end: &ContainerStateTerminated) -> String {
    format!("the Job's container exited with code {} ({})", end.exit_code, end.reason.as_deref().unwrap_or("Error"))
}

/// The settings that Jobs inherit from the operator.
#[derive(Clone, Debug, Default)]
pub struct JobSettings {
    pub image: String,
    pub logs_json: bool,
}

/// Builds the Jobs of one cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct JobBuilder<'a> {
    pub(super) spec: &'a Spec,
    pub(super) ring: &'a Ring,
    pub(super) settings: &'a JobSettings,
}

#[must_use]
pub fn job_name(backup: &CacheBackup) -> String {
    format!("{}-{BACKUP}-{}", backup.spec.cluster, digest(&backup.uid().unwrap_or_default()))
}

/// Selects the Jobs that restore a cluster.
#[must_use]
pub fn restore_selector(uid: &str) -> String {
    format!("app.kubernetes.io/component={RESTORE},{}={uid}", names::LABEL_CLUSTER)
}

impl JobBuilder<'_> {
    /// Builds a backup Job, owned by its `CacheBackup`. A pod that is evicted or lost is replaced.
    pub(super) fn backup(&self, backup: &CacheBackup, arguments: Vec<String>, secret: &str, left_s: i64) -> Job {
        let mut job = self.job(BACKUP, job_name(backup), arguments, secret, "Never");
        // Setting `blockOwnerDeletion` would require an extra permission on the owner.
        let owner =
            backup.controller_owner_ref(&()).map(|owner| OwnerReference { block_owner_deletion: None, ..owner });
        job.metadata.owner_references = owner.map(|owner| vec![owner]);
        let failed = PodFailurePolicyRule {
            action: "FailJob".to_owned(),
            on_exit_codes: Some(PodFailurePolicyOnExitCodesRequirement {
                container_name: None,
                operator: "In".to_owned(),
                values: vec![EXIT_FAILED.into()],
            }),
            on_pod_conditions: None,
        };
        let evicted = PodFailurePolicyRule {
            action: "Ignore".to_owned(),
            on_exit_codes: None,
            on_pod_conditions: Some(vec![PodFailurePolicyOnPodConditionsPattern {
                type_: "DisruptionTarget".to_owned(),
                status: "True".to_owned().into(),
            }]),
        };
        let spec = job.spec.get_or_insert_default();
        spec.active_deadline_seconds = Some(left_s + DEADLINE_GRACE_S);
        spec.backoff_limit = Some(2);
        spec.pod_failure_policy = Some(PodFailurePolicy { rules: vec![failed, evicted] });
        job
    }

    /// Builds a restore Job. It retries until it succeeds, and reads its Secret again on each attempt. Its name
    /// contains a hash of its definition.
    pub(super) fn restore(
        &self,
        arguments: Vec<String>,
        secret: &str,
        customize: impl FnOnce(&mut PodTemplateSpec),
    ) -> Job {
        let mut job = self.job(RESTORE, String::new(), arguments, secret, "OnFailure");
        customize(&mut job.spec.get_or_insert_default().template);
        let hash = digest(&serde_json::to_string(&job).unwrap_or_default());
        job.metadata.name = Some(format!("{}-{RESTORE}-{hash}", self.spec.name));
        job.spec.get_or_insert_default().backoff_limit = Some(i32::MAX);
        job
    }

    fn job(&self, task: &str, name: String, arguments: Vec<String>, secret: &str, restart_policy: &str) -> Job {
        let spec = self.spec;
        let mut labels = spec.pod.labels.clone();
        labels.extend(names::labels(&spec.name, &spec.uid));
        labels.insert("app.kubernetes.io/component".to_owned(), task.to_owned());
        let node_affinity = spec.placement.node_affinity.clone();
        let mut pod = PodSpec {
            containers: vec![self.container(task, arguments, secret)],
            volumes: Some(vec![token_volume(spec, self.ring.generation)]),
            restart_policy: Some(restart_policy.to_owned()),
            affinity: node_affinity.is_some().then(|| Affinity { node_affinity, ..Affinity::default() }),
            ..restricted_pod(spec)
        };
        if !spec.pod.job_service_account_name.is_empty() {
            pod.service_account_name = Some(spec.pod.job_service_account_name.clone());
        }
        let annotations = Some(spec.pod.annotations.clone()).filter(|annotations| !annotations.is_empty());
        let metadata = Some(ObjectMeta { labels: Some(labels.clone()), annotations, ..ObjectMeta::default() });
        Job {
            metadata: ObjectMeta { labels: Some(labels), ..owned(spec, name) },
            spec: Some(JobSpec {
                template: PodTemplateSpec { metadata, spec: Some(pod) },
                ttl_seconds_after_finished: Some(FINISHED_TTL_S),
                ..JobSpec::default()
            }),
            status: None,
        }
    }

    fn container(&self, task: &str, own_arguments: Vec<String>, secret: &str) -> Container {
        let spec = self.spec;
        let mut arguments = vec![
            "job".to_owned(),
            format!("--cluster={}", spec.uuid),
            format!("--members={}.{}.svc:{}", names::member_service(&spec.name), spec.namespace, names::HTTP_PORT),
            "--token-file=/etc/ringmaster/ring/token".to_owned(),
            "--report-file=/dev/termination-log".to_owned(),
        ];
        // The ring enables TLS only once every member has a certificate.
        arguments.extend((self.ring.settings.tls != TlsUse::Off).then(|| "--tls".to_owned()));
        arguments.extend(self.settings.logs_json.then(|| "--log-format=json".to_owned()));
        arguments.push(task.to_owned());
        arguments.extend(own_arguments);
        let credentials = EnvFromSource {
            secret_ref: Some(SecretEnvSource { name: secret.to_owned(), optional: None }),
            ..EnvFromSource::default()
        };
        Container {
            name: task.to_owned(),
            image: Some(self.settings.image.clone()),
            image_pull_policy: Some("IfNotPresent".to_owned()),
            args: Some(arguments),
            env: (!secret.is_empty()).then(|| regions_of(secret)),
            env_from: (!secret.is_empty()).then(|| vec![credentials]),
            resources: Some(resources(spec)),
            volume_mounts: Some(vec![mount("ring", "/etc/ringmaster/ring", true)]),
            security_context: Some(restricted_container()),
            ..Container::default()
        }
    }
}

/// EKS adds the cluster's region to `env`, which overrides `envFrom`. So the Secret's region also travels under names
/// of our own, and the cluster's remains the default.
fn regions_of(secret: &str) -> Vec<EnvVar> {
    let variable = |key: &str| {
        let from = SecretKeySelector { name: secret.to_owned(), key: key.to_owned(), optional: Some(true) };
        let from = EnvVarSource { secret_key_ref: Some(from), ..EnvVarSource::default() };
        EnvVar { name: format!("RINGMASTER_{key}"), value: None, value_from: Some(from) }
    };
    ["AWS_REGION", "AWS_DEFAULT_REGION"].map(variable).into()
}

/// A Job buffers whole records, and a record can be as large as one client's maximum request. If a quota requires a CPU
/// limit for members, it requires one for Jobs too.
fn resources(spec: &Spec) -> ResourceRequirements {
    let records = MemberMemory::of(spec.memory_max, spec.client_memory).client_buffers;
    let limit = Bytes(MEMORY.0.saturating_add(records.0.saturating_mul(2))).round_up_to_mebibytes();
    let of = |memory: Bytes, cpu: Option<String>| {
        let amounts = [("memory", Some(memory.to_string())), ("cpu", cpu)].into_iter();
        amounts.filter_map(|(name, amount)| Some((name.to_owned(), Quantity(amount?)))).collect::<BTreeMap<_, _>>()
    };
    let cpu_request = if spec.cpu_limit.is_some() { spec.cpu_request.clone() } else { Some("100m".to_owned()) };
    ResourceRequirements {
        requests: Some(of(MEMORY, cpu_request)),
        limits: Some(of(limit, spec.cpu_limit.clone())),
        claims: None,
    }
}

pub(super) fn digest(text: &str) -> String {
    hex::encode(Sha256::digest(text).split_at(4).0)
}

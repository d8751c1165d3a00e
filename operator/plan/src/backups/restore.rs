//! The Job that fills a new cluster: from a backup, from RDB files, or as the bridge from a running server.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, PodTemplateSpec, Toleration, Volume};

use super::{JOB_CONTAINERS, JobSettings, RestoreOrigin, blocker, job_builder, own_or_cluster};
use crate::build::{SOURCE_SECRET_DIR, literal, mount, source_volume};
use crate::plan::is_forwarding;
use crate::{Blocker, Observed, Spec, names};

const SPOOL: &str = "spool";
const SPOOL_DIR: &str = "/spool";
/// How long the bridge's pod tolerates a lost node. The Kubernetes default is five minutes.
const LOST_NODE_TOLERATION_S: i64 = 30;

/// What `ringmaster job restore` is asked to do, on Kubernetes and in the playground.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreTask {
    pub url: String,
    pub origin: RestoreOrigin,
    /// Empty if there is no Secret.
    pub secret_name: String,
    /// The caller adds the folders of the Secret and of the spool.
    pub arguments: Vec<String>,
}

impl RestoreTask {
    /// Returns `None` if the resource no longer names an origin.
    ///
    /// # Errors
    /// The reason why the task cannot be determined. The caller should then leave a running Job alone.
    pub fn of(observed: &Observed) -> Result<Option<Self>, Blocker> {
        let cluster = &observed.cluster;
        let ring = observed.ring.as_ref();
        let following = ring.and_then(|ring| ring.settings.following.as_ref());
        let from = cluster.spec.restore_from.as_ref();
        let (url, secret_name, skip_keys) = match (following, &cluster.spec.follow, from) {
            _ if cluster.metadata.deletion_timestamp.is_some() => return Ok(None),
            // The bridge copies from the server to which the members forward.
            (Some(following), Some(follow), _) => (&following.url, &follow.secret_name, &follow.skip_keys),
            _ if ring.is_some_and(is_forwarding) => {
                return Err(blocker("FollowRemoved", "follow was removed before the cut-over"));
            }
            (None, _, Some(from)) => (&from.url, &from.secret_name, &from.skip_keys),
            _ => return Ok(None),
        };
        let origin = url.parse::<RestoreOrigin>().map_err(|error| blocker("InvalidSpec", error.to_string()))?;
        let secret_name = match origin {
            RestoreOrigin::Bucket(_) => own_or_cluster(secret_name, cluster, |settings| &settings.secret_name),
            RestoreOrigin::Server(_) | RestoreOrigin::Local(_) => secret_name,
        };
        let mut arguments = vec![format!("--url={url}")];
        arguments.extend(skip_keys.iter().map(|pattern| format!("--skip-keys={pattern}")));
        if let Some(from) = from {
            arguments.extend(from.buckets.iter().map(|(old, new)| format!("--bucket={old}={new}")));
            arguments.extend(from.max_ttl_seconds.map(|seconds| format!("--max-ttl-seconds={seconds}")));
        }
        Ok(Some(Self { url: url.clone(), origin, secret_name: secret_name.to_owned(), arguments }))
    }
}

/// Whether the ring is waiting for data, or has cut over from a source that must still be kept fenced.
#[must_use]
pub fn needs_restore_job(observed: &Observed) -> bool {
    observed.ring.as_ref().is_some_and(|ring| ring.settings.restoring.is_some() || ring.settings.following.is_some())
}

/// The Job for the cluster's [`RestoreTask`], if it has one.
///
/// # Errors
/// The reason why the Job cannot be built now.
pub fn restore_job(observed: &Observed, settings: &JobSettings) -> Result<Option<Job>, Blocker> {
    let Some(RestoreTask { origin, secret_name, arguments, .. }) = RestoreTask::of(observed)? else { return Ok(None) };
    // The members' image is irrelevant to a Job, so any default image will do.
    let spec = Spec::of(&observed.cluster, &settings.image).ok();
    let builder = job_builder(observed, spec.as_ref(), settings)?;
    let arguments = arguments.iter().map(|argument| literal(argument)).collect();
    match origin {
        RestoreOrigin::Bucket(_) => Ok(Some(builder.restore(arguments, &secret_name, |_| {}))),
        RestoreOrigin::Server(_) => Ok(Some(builder.restore(arguments, "", |pod| configure_bridge(pod, &secret_name)))),
        RestoreOrigin::Local(_) => {
            Err(blocker("InvalidSpec", "restoreFrom.url must be a URL: only the playground reads local files"))
        }
    }
}

/// Whether two restore Jobs copy the same data with the same credentials. They may differ in their image, their log
/// format and their pods' settings.
#[must_use]
pub fn is_same_task(one: &Job, other: &Job) -> bool {
    let task = |job: &Job| {
        let pod = job.spec.as_ref()?.template.spec.as_ref()?;
        let container = pod.containers.iter().find(|container| JOB_CONTAINERS.contains(&container.name.as_str()))?;
        let arguments = container.args.iter().flatten().filter(|argument| !argument.starts_with("--log-format"));
        let mounted = pod.volumes.iter().flatten().filter_map(|volume| volume.secret.as_ref()?.secret_name.as_ref());
        let credentials = container.env_from.iter().flatten().filter_map(|from| Some(&from.secret_ref.as_ref()?.name));
        Some(arguments.chain(mounted).chain(credentials).cloned().collect::<Vec<_>>())
    };
    task(one) == task(other)
}

fn configure_bridge(template: &mut PodTemplateSpec, secret_name: &str) {
    // Without this an autoscaler never removes the bridge's node.
    let annotations = template.metadata.get_or_insert_default().annotations.get_or_insert_default();
    annotations.insert(names::ANNOTATION_SAFE_VOLUMES.to_owned(), SPOOL.to_owned());
    let pod = template.spec.get_or_insert_default();
    pod.tolerations.get_or_insert_default().extend(["not-ready", "unreachable"].map(|state| Toleration {
        key: Some(format!("node.kubernetes.io/{state}")),
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        toleration_seconds: Some(LOST_NODE_TOLERATION_S),
        value: None,
    }));
    let spool =
        Volume { name: SPOOL.to_owned(), empty_dir: Some(EmptyDirVolumeSource::default()), ..Volume::default() };
    let secret = (!secret_name.is_empty()).then(|| (source_volume(secret_name), "--secret-dir", SOURCE_SECRET_DIR));
    for (volume, option, path) in std::iter::once((spool, "--spool-dir", SPOOL_DIR)).chain(secret) {
        for container in &mut pod.containers {
            container.args.get_or_insert_default().push(format!("{option}={path}"));
            container.volume_mounts.get_or_insert_default().push(mount(&volume.name, path, volume.secret.is_some()));
        }
        pod.volumes.get_or_insert_default().push(volume);
    }
}

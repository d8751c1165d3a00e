//! The playground's buckets, which come from its manifest file. Each uses the password in the Secret with its name, or
//! a random one.

use anyhow::ensure;
use kube::ResourceExt;
use ringmaster_controller::reconcile::new_password;
use ringmaster_plan::buckets::{BucketsPlan, DesiredBucket, KEY_OF_PASSWORD, password_of, plan_buckets, status};
use ringmaster_plan::{Blocker, Observed, Timestamp};
use ringmaster_ring::Command;

use crate::loopback::HOST;
use crate::manifest::Documents;

pub(super) struct PlaygroundBuckets {
    wanted: Vec<DesiredBucket>,
    /// For each bucket, its generated password (which the user must be shown), and the last message printed about it.
    generated: Vec<Option<String>>,
    last_message: Vec<String>,
}

impl PlaygroundBuckets {
    pub(super) fn of(manifest: &Documents) -> anyhow::Result<Self> {
        let mut wanted = Vec::<DesiredBucket>::new();
        let mut generated = Vec::new();
        for mut resource in manifest.buckets.iter().cloned() {
            let name = resource.name_any();
            let cluster = manifest.cluster.name_any();
            ensure!(
                resource.spec.cluster == cluster,
                "the CacheBucket {name} refers to the cluster {}, not {cluster}",
                resource.spec.cluster
            );
            ensure!(
                wanted.iter().all(|other| other.resource.name_any() != name),
                "there are two CacheBuckets named {name}"
            );
            resource.metadata.uid = Some(format!("{:016x}", rand::random::<u64>()));
            let given = manifest.secret_value(&name, KEY_OF_PASSWORD);
            let new = given.is_none().then(new_password);
            let password = password_of(&given.or(new.clone().map(String::into_bytes)).unwrap_or_default());
            let message = format!("the key {KEY_OF_PASSWORD} of the Secret {name} is empty");
            wanted.push(DesiredBucket {
                resource,
                password: password.ok_or(Blocker { reason: "PasswordMissing".to_owned(), message }),
            });
            generated.push(new);
        }
        Ok(Self { last_message: vec![String::new(); wanted.len()], wanted, generated })
    }

    /// Returns the ring change that is due, and any new messages for the user. `ports` are the proxy port and one
    /// member's memcached port.
    pub(super) fn reconcile(
        &mut self,
        observed: &Observed,
        ports: Option<(u16, u16)>,
        now: Timestamp,
    ) -> (Option<Command>, Vec<String>) {
        let BucketsPlan { change, verdicts } = plan_buckets(observed, &self.wanted, &[], now);
        let mut messages = Vec::new();
        for (((bucket, verdict), generated), last_message) in
            self.wanted.iter().zip(verdicts).zip(&self.generated).zip(&mut self.last_message)
        {
            let name = bucket.resource.name_any();
            let line = match ports {
                _ if verdict.is_pending() || observed.ring.is_none() => continue,
                None if verdict.refusal.is_none() => continue,
                Some((port, memcached)) if verdict.refusal.is_none() => {
                    let open = verdict.applied.as_ref().filter(|bucket| bucket.is_open);
                    let open = open.map(|bucket| memcached.saturating_add(bucket.db.into()));
                    let open =
                        open.map(|port| format!("\nOpen bucket {name}: memcached without a password at {HOST}:{port}"));
                    let password = generated.as_deref().unwrap_or("PASSWORD");
                    let open = open.unwrap_or_default();
                    format!("Bucket {name}: redis://{name}:{password}@{HOST}:{port}{open}")
                }
                _ => format!("Bucket {name} was rejected: {}", status(&bucket.resource, &verdict, None, now).message),
            };
            if *last_message != line {
                last_message.clone_from(&line);
                messages.extend(line.lines().map(str::to_owned));
            }
        }
        (change, messages)
    }
}

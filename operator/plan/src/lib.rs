//! What the operator decides, without any client.
//!
//! Owns: the `CacheCluster` resource ([`crd`]), its validation ([`spec`]), what is known when a plan is made
//! ([`observed`]), the plan itself ([`plan()`]), and how a member looks as Kubernetes objects ([`build`]). In: an
//! [`Observed`] and the time. Out: a [`Plan`], which is steps to take now and the status to show. Pure and total:
//! nothing is remembered between two plans but the status that the last one wrote, and that may be lost. So an operator
//! may be killed at any instruction.

pub mod backups;
pub mod buckets;
pub mod build;
pub mod connection;
pub mod crd;
pub mod names;
pub mod observed;
pub mod persistence;
mod plan;
mod quantity;
pub mod spec;
mod template;
mod window;
mod words;

pub use observed::Observed;
pub use plan::{
    AT_ONCE_MAX, Blocker, CAUGHT_UP, Guards, KILL_GRACE_S, NewMember, Note, OOM_KILLED, PERSISTENT, Plan, RESTING,
    RESTORED, ROLL_ABORTED, Recovery, RecoveryStep, SETTLED, StaleCopies, Step, VolumeChange, VolumeStep, is_same_loss,
    oom_report, plan, plan_refused, progress, recover, standstill,
};
pub use quantity::{Bytes, QuantityError};
pub use spec::{Spec, SpecProblem, parse_uid};
pub use template::TemplateHash;
pub use window::MaintenanceWindow;
pub use words::counted;

/// Wall time, as the caller read it.
pub use k8s_openapi::jiff::Timestamp;

//! The operator's decision logic, without any Kubernetes client or I/O.
//!
//! Owns: the `CacheCluster` resource ([`crd`]), its validation ([`spec`]), the planner's input ([`observed`]), the
//! planner ([`plan()`]), and the rendering of members as Kubernetes objects ([`build`]). In: an [`Observed`] and the
//! time. Out: a [`Plan`], with the steps to take now and the status to write. Planning is pure and total. The only
//! state carried between two plans is the last status, and even that may be lost, so the operator may be killed at any
//! instruction.

pub mod accepted;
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
pub mod sidecar;
pub mod spec;
mod template;
mod window;
mod words;

pub use observed::Observed;
pub use plan::{
    Blocker, CAUGHT_UP, IDLE_REASONS, INVALID_SPEC, KILL_GRACE_S, NewMember, NodeInterest, OOM_KILLED, PERSISTENT,
    PdbTargets, Plan, PlannedStep, RESTORED, ROLL_ABORTED, Recovery, RecoveryStep, SETTLED, StaleCopies, Step, UNKNOWN,
    URGENT_MAX, VolumeChange, VolumeStep, blocked_status, is_same_loss, oom_report, plan, plan_refused, progress,
    recover,
};
pub use quantity::{Bytes, QuantityError};
pub use spec::{Spec, SpecProblem, parse_uid};
pub use template::TemplateHash;
pub use window::MaintenanceWindow;
pub use words::counted;

/// Wall-clock time, supplied by the caller.
pub use k8s_openapi::jiff::Timestamp;

//! The programs that run in the pods of the Helm chart.
//!
//! A [`Release`] has objects that Helm does not manage, so that an upgrade, a rollback or an
//! uninstall cannot change them. [`certificates`] creates them. The [`controller`] owns the size of
//! the StatefulSet and the membership of the cluster. The [`node`] pods use the Kubernetes API
//! only to read the public keys for [`WorkloadIdentity`].
//!
//! The templates belong in `charts/haltgate`, and the arguments of `haltgate kubernetes` in `cli`.
//! Anything that a node also does outside Kubernetes belongs in `server`.

#![deny(missing_docs)]

mod api;
pub mod certificates;
pub mod controller;
mod error;
pub mod node;
mod plan;
mod release;
mod workload_identity;

pub use error::{CaError, KubernetesError};
pub use release::Release;
pub use workload_identity::WorkloadIdentity;

//! `haltgate kubernetes`: the programs that run in the pods of the Helm chart.
//!
//! A release has four objects that Helm does not manage, so that an upgrade, a rollback or an
//! uninstall cannot change them. [`certificates`] creates them, and [`release`] lists their names.
//! The [`controller`] owns the size of the StatefulSet and the membership of the cluster. The
//! [`node`] pods have no access to the Kubernetes API.

mod api;
mod certificates;
mod controller;
mod node;
mod plan;
mod release;

use crate::args::Kubernetes;
use crate::error::CliError;

pub async fn run(command: Kubernetes) -> Result<(), CliError> {
    match command {
        Kubernetes::Prepare {
            certificates,
            config,
            external_certificates,
        } => certificates::prepare(&certificates, &config, external_certificates).await,
        Kubernetes::Renew(args) => certificates::renew(&args).await,
        Kubernetes::Controller(args) => Box::pin(controller::run(args)).await,
        Kubernetes::Node(args) => Box::pin(node::run(args)).await,
    }
}

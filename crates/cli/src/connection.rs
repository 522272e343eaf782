//! Turns command-line arguments into connections and into values for requests.

use std::path::PathBuf;

use haltgate_client::remote::{APPROVER_CERT_VARIABLE, APPROVER_KEY_VARIABLE, Remote, RemoteOptions};
use haltgate_client::{Client, Credentials};
use haltgate_decision::{NanoUsd, OrganizationId};
use haltgate_local_node::local_node;
use haltgate_server::identity::Identity;
use haltgate_state_machine::Owner;

use crate::args::{OwnerArgs, RemoteArgs};
use crate::error::CliError;

impl RemoteArgs {
    /// Creates a connection pool for all nodes in `--endpoints`.
    pub fn connect(&self) -> Result<Remote, CliError> {
        Ok(self.options().connect()?)
    }

    /// Like [`Self::connect`], but with [`Self::approver_credentials`].
    pub fn connect_as_approver(&self) -> Result<Remote, CliError> {
        let options = RemoteOptions {
            credentials: self.approver_credentials(),
            ..self.options()
        };
        Ok(options.connect()?)
    }

    /// Like [`Self::credentials`], but an approver's certificate in the environment replaces the one
    /// in `HALTGATE_CERT`. It does not replace another certificate that was given with `--cert`.
    /// The admin of the local node is always its approver too.
    pub fn approver_credentials(&self) -> Credentials {
        if let Some(approver) = local_node::approver_for(&self.cert) {
            return approver;
        }
        let path = |name| std::env::var_os(name).map(PathBuf::from);
        let mut credentials = self.credentials();
        if path("HALTGATE_CERT").as_ref() == Some(&self.cert)
            && let (Some(cert), Some(key)) = (path(APPROVER_CERT_VARIABLE), path(APPROVER_KEY_VARIABLE))
        {
            (credentials.cert, credentials.key) = (cert, key);
        }
        credentials
    }

    /// Creates a client for the RPCs that an agent makes.
    pub fn agent_client(&self) -> Result<Client, CliError> {
        Ok(Client::open(&self.endpoints, &self.credentials())?.timeout(self.timeout))
    }

    /// Returns the endpoints, credentials and timeout.
    pub fn options(&self) -> RemoteOptions {
        RemoteOptions {
            endpoints: self.endpoints.clone(),
            credentials: self.credentials(),
            timeout: self.timeout,
        }
    }

    /// Returns the user's organization, or `None` for a cluster-wide role.
    pub fn own_organization(&self) -> Option<OrganizationId> {
        let (_, user) = self.credentials().name().ok()?;
        Identity::parse_user(&user).ok()?.organization().cloned()
    }

    pub fn credentials(&self) -> Credentials {
        Credentials {
            ca: self.ca.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
        }
    }
}

impl OwnerArgs {
    /// Returns the owner that `--owner` names, or else that of the user.
    pub fn resolve(&self, remote: &RemoteArgs) -> Owner {
        self.owner.unwrap_or_else(|| {
            remote
                .own_organization()
                .map_or(Owner::Cluster, |_| Owner::Organization)
        })
    }
}

/// Returns the error for a command whose connection options are all missing.
pub fn no_certificate() -> CliError {
    CliError::usage("no client certificate was given")
        .with_hint("pass --ca, --cert and --key, start a node with `haltgate dev`, or add `--context local`")
}

/// Parses a positive amount of US dollars, and returns it in nano-USD for use in a request.
pub fn dollars_to_nanos(text: &str) -> Result<i64, CliError> {
    let error = match text.parse::<NanoUsd>() {
        Ok(amount) if amount > NanoUsd::ZERO => return Ok(amount.nanos()),
        Ok(_) => CliError::usage("it must be greater than zero"),
        Err(error) => {
            CliError::usage(error).with_hint("give US dollars without a currency sign, such as 2.50")
        }
    };
    Err(error.context(format!("invalid amount {text:?}")))
}

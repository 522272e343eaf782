//! Turns command-line arguments into connections and into values for requests.

use std::path::PathBuf;

use haltgate_client::Credentials;
use haltgate_client::remote::{
    APPROVER_CERT_VARIABLE, APPROVER_KEY_VARIABLE, Authentication, Remote, RemoteOptions,
};
use haltgate_connection::local_node;
use haltgate_decision::identity::parse_user;
use haltgate_decision::{NanoUsd, OrganizationId};
use haltgate_state_machine::Owner;
use haltgate_terminal::CliError;

use crate::args::{OwnerArgs, RemoteArgs};

/// The role that every signed-in user has.
const MEMBER: &str = "member";

impl RemoteArgs {
    /// Creates a connection pool for all nodes in `--endpoints`.
    pub fn connect(&self) -> Result<Remote, CliError> {
        Ok(self.options()?.connect()?)
    }

    /// Like [`Self::connect`], but with [`Self::approver_credentials`].
    pub fn connect_as_approver(&self) -> Result<Remote, CliError> {
        let mut options = self.options()?;
        if let Authentication::Certificate(credentials) = &mut options.authentication {
            *credentials = self.approver_credentials()?;
        }
        Ok(options.connect()?)
    }

    /// Like [`Self::credentials`], but an approver's certificate in the environment replaces the one
    /// in `HALTGATE_CERT`. It does not replace another certificate that was given with `--cert`.
    /// The admin of the local node is always its approver too.
    pub fn approver_credentials(&self) -> Result<Credentials, CliError> {
        let mut credentials = self.credentials()?;
        if let Some(approver) = local_node::approver_for(&credentials.cert) {
            return Ok(approver);
        }
        let path = |name| std::env::var_os(name).map(PathBuf::from);
        if path("HALTGATE_CERT") == self.cert
            && let (Some(cert), Some(key)) = (path(APPROVER_CERT_VARIABLE), path(APPROVER_KEY_VARIABLE))
        {
            (credentials.cert, credentials.key) = (cert, key);
        }
        Ok(credentials)
    }

    /// Returns the endpoints, credentials and timeout.
    pub fn options(&self) -> Result<RemoteOptions, CliError> {
        let authentication = match self.login.clone() {
            Some(login) => Authentication::Login {
                ca: login.ca.clone(),
                tokens: login,
            },
            None => Authentication::Certificate(self.credentials()?),
        };
        Ok(RemoteOptions {
            endpoints: self.endpoints.clone(),
            authentication,
            timeout: self.timeout,
        })
    }

    /// Returns the identity that determines a command's defaults. For a login with several roles,
    /// one that can make changes comes first, and then a cluster-wide one. A node ranks the roles
    /// for each RPC instead, but the defaults are needed before the RPC is known.
    pub fn identity(&self) -> Option<String> {
        let Some(login) = &self.login else {
            return Some(self.credentials().ok()?.name().ok()?.1);
        };
        let rank = |identity: &&String| {
            let role = role(identity);
            (
                matches!(role, "admin" | "operator"),
                identity.starts_with("cluster/"),
                role != MEMBER,
            )
        };
        login.profile.identities.iter().max_by_key(rank).cloned()
    }

    /// Returns the user's organization, or `None` for a cluster-wide role.
    pub fn own_organization(&self) -> Option<OrganizationId> {
        let identity = self.identity()?;
        OrganizationId::parse(parse_user(&identity)?.0?).ok()
    }

    /// Returns whether the user has signed in, but has no role.
    pub fn is_only_member(&self) -> bool {
        self.login.is_some() && self.identity().is_some_and(|identity| role(&identity) == MEMBER)
    }

    /// Returns whether the user acts as the admin of the local node.
    pub fn is_local_admin(&self) -> bool {
        self.login.is_none() && self.cert.as_deref().is_some_and(local_node::is_admin_certificate)
    }

    /// Returns whether an option, a variable or a context has supplied a certificate or a login.
    pub const fn has_credentials(&self) -> bool {
        self.cert.is_some() || self.login.is_some()
    }

    /// Returns the user's certificate, and fails for a login.
    pub fn credentials(&self) -> Result<Credentials, CliError> {
        if self.login.is_some() {
            return Err(
                CliError::usage("this command needs a client certificate, and cannot use a login").with_hint(
                    "pass --endpoints, --ca, --cert and --key, or choose another context with --context",
                ),
            );
        }
        match (self.ca.clone(), self.cert.clone(), self.key.clone()) {
            (Some(ca), Some(cert), Some(key)) => Ok(Credentials { ca, cert, key }),
            _ => Err(no_certificate()),
        }
    }
}

/// Returns the role in `org/ORG/ROLE/NAME` or `cluster/ROLE/NAME`.
fn role(identity: &str) -> &str {
    parse_user(identity).map_or("", |(_, role)| role)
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
        .with_hint("run `haltgate login URL`, pass --ca, --cert and --key, start a node with `haltgate dev`, or add `--context local`")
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

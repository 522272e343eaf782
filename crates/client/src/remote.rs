//! The gRPC connection to a cluster, with helpers for paginated lists and streams.

use std::path::PathBuf;
use std::time::Duration;

use haltgate_client::{Client, Credentials, Pool, request_id};
use haltgate_decision::NanoUsd;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::shackle::v1::SessionState;
use haltgate_wire::rpc::{Rpc, ServerStreaming, Unary};
use tonic::Streaming;

use crate::args::RemoteArgs;
use crate::error::CliError;

/// The number of items to request per page.
const PAGE_SIZE: u32 = 500;
/// A guard can have 32 KiB, and a page must fit in a gRPC message of 4 MiB.
const GUARD_PAGE_SIZE: u32 = 64;
/// The variables with a second certificate and its key, for the commands that an approver runs.
pub const APPROVER_CERT_VARIABLE: &str = "HALTGATE_APPROVER_CERT";
pub const APPROVER_KEY_VARIABLE: &str = "HALTGATE_APPROVER_KEY";
/// The variables with the LLM proxy's own certificate and its key.
pub const PROXY_CERT_VARIABLE: &str = "HALTGATE_PROXY_CERT";
pub const PROXY_KEY_VARIABLE: &str = "HALTGATE_PROXY_KEY";

/// A connection pool for a cluster's nodes, and the timeout for each request.
pub struct Remote {
    pub pool: Pool,
    pub timeout: Duration,
}

impl RemoteArgs {
    /// Creates a connection pool for all nodes in `--endpoints`.
    pub fn connect(&self) -> Result<Remote, CliError> {
        Remote::new(&self.endpoints, &self.credentials(), self.timeout)
    }

    /// Like [`Self::connect`], but with [`Self::approver_credentials`].
    pub fn connect_as_approver(&self) -> Result<Remote, CliError> {
        Remote::new(&self.endpoints, &self.approver_credentials(), self.timeout)
    }

    /// Like [`Self::credentials`], but an approver's certificate in the environment replaces the one
    /// in `HALTGATE_CERT`. It does not replace another certificate that was given with `--cert`.
    pub fn approver_credentials(&self) -> Credentials {
        let path = |name| std::env::var_os(name).map(PathBuf::from);
        let mut credentials = self.credentials();
        if path("HALTGATE_CERT").as_ref() == Some(&self.cert)
            && let (Some(cert), Some(key)) = (path(APPROVER_CERT_VARIABLE), path(APPROVER_KEY_VARIABLE))
        {
            (credentials.cert, credentials.key) = (cert, key);
        }
        credentials
    }

    /// Creates a connection pool for a single node.
    pub fn connect_to(&self, endpoint: &str) -> Result<Remote, CliError> {
        Remote::new(&[endpoint.to_owned()], &self.credentials(), self.timeout)
    }

    /// Creates a client for the RPCs that an agent makes.
    pub fn agent_client(&self) -> Result<Client, CliError> {
        Ok(Client::open(&self.endpoints, &self.credentials())?.timeout(self.timeout))
    }

    pub fn credentials(&self) -> Credentials {
        Credentials {
            ca: self.ca.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
        }
    }
}

impl Remote {
    pub fn new(endpoints: &[String], credentials: &Credentials, timeout: Duration) -> Result<Self, CliError> {
        let pool = Pool::open(endpoints, credentials)?;
        Ok(Self { pool, timeout })
    }

    /// Sends a request, retrying until a node responds. The request ID makes retries idempotent.
    pub async fn call<M: Unary>(&self, message: M) -> Result<M::Reply, CliError> {
        Ok(self.pool.call(&message, self.timeout).await?)
    }

    /// Returns the status of the first node that responds.
    pub async fn status(&self) -> Result<admin::ClusterStatusResponse, CliError> {
        self.call(admin::ClusterStatusRequest::default()).await
    }

    /// Sets the spending limit of an account to an amount in nano-USD.
    pub async fn set_budget(&self, scope: &str, nanos: i64, justification: &str) -> Result<(), CliError> {
        let request = admin::BudgetsSetRequest {
            request_id: request_id(),
            scope: scope.to_owned(),
            limit: Some(admin::budgets_set_request::Limit::AmountNanos(nanos)),
            justification: justification.to_owned(),
        };
        self.call(request).await.map(drop)
    }

    /// Returns the items on all pages of a list.
    pub async fn list<M: Paginated>(&self, request: M) -> Result<Vec<M::Item>, CliError> {
        let pages = self.pages(request).await?;
        Ok(pages.into_iter().flat_map(M::items).collect())
    }

    /// Returns the response for each page of a list.
    pub async fn pages<M: Paginated>(&self, request: M) -> Result<Vec<M::Reply>, CliError> {
        let (mut pages, mut token) = (Vec::new(), String::new());
        loop {
            let page = self.call(request.clone().page(token)).await?;
            token = M::next_token(&page);
            pages.push(page);
            if token.is_empty() {
                return Ok(pages);
            }
        }
    }

    /// Opens a server stream, retrying until a node responds.
    pub async fn subscribe<M: ServerStreaming>(&self, message: M) -> Result<Streaming<M::Reply>, CliError> {
        Ok(self.pool.subscribe(&message, self.timeout).await?)
    }
}

/// A request for a paginated list.
pub trait Paginated: Unary + Clone {
    type Item;

    /// Returns this request for the page that `token` identifies.
    fn page(self, token: String) -> Self;

    /// Returns the token of the next page, which is empty after the last page.
    fn next_token(page: &Self::Reply) -> String;

    /// Returns the items of a page.
    fn items(page: Self::Reply) -> Vec<Self::Item>;
}

/// Implements [`Paginated`] for each `Request: response_field of ItemType;` line.
macro_rules! paginated {
    ($($request:ident: $field:ident of $item:ty;)*) => {$(
        impl Paginated for admin::$request {
            type Item = $item;

            fn page(mut self, page_token: String) -> Self {
                let size = if Self::RPC == Rpc::GuardsList { GUARD_PAGE_SIZE } else { PAGE_SIZE };
                (self.page_size, self.page_token) = (size, page_token);
                self
            }

            fn next_token(page: &Self::Reply) -> String {
                page.next_page_token.clone()
            }

            fn items(page: Self::Reply) -> Vec<$item> {
                page.$field
            }
        }
    )*};
}

paginated! {
    ApprovalsListRequest: approvals of admin::Approval;
    BudgetsListRequest: accounts of admin::Account;
    CredentialsListRequest: credentials of admin::Credential;
    DetectorsListRequest: requirements of admin::CheckInRequirement;
    TokensListRequest: tokens of admin::ServiceToken;
    GuardsListRequest: guards of admin::Guard;
    HaltsListRequest: halts of admin::Halt;
    IdentitiesListRequest: identities of admin::RevokedIdentity;
    SessionsListRequest: sessions of SessionState;
    SessionsListRunsRequest: runs of admin::Run;
    SessionsListCallsRequest: calls of admin::OpenCall;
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

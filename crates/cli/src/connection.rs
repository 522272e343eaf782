//! The gRPC connection to a cluster, with helpers for paginated lists and streams.

use std::time::Duration;

use client::{Credentials, Pool};
use decision::NanoUsd;
use tonic::Streaming;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1::SessionState;
use wire::rpc::{ServerStreaming, Unary};

use crate::args;
use crate::error::CliError;

/// The number of items to request per page.
const PAGE_SIZE: u32 = 500;

/// A connection pool for a cluster's nodes, and the timeout for each request.
pub struct Remote {
    pub pool: Pool,
    pub timeout: Duration,
}

impl Remote {
    pub fn open(args: &args::RemoteArgs) -> Result<Self, CliError> {
        Ok(Self {
            pool: Pool::open(&args.endpoints, &credentials(args))?,
            timeout: args.timeout,
        })
    }

    /// Sends a request, retrying until a node responds. The request ID makes retries idempotent.
    pub async fn call<M: Unary>(&self, message: M) -> Result<M::Reply, CliError> {
        Ok(self.pool.call(&message, self.timeout).await?)
    }

    /// Fetches all pages of a list.
    pub async fn list<M: Paginated>(&self, request: M) -> Result<Vec<M::Item>, CliError> {
        self.pages(|token| request.clone().page(token), M::items).await
    }

    /// Fetches all pages of a list. `page` builds the request for a page token, and `rows` extracts
    /// the items and the next token from a response.
    pub async fn pages<M: Unary, T>(
        &self,
        page: impl Fn(String) -> M,
        mut rows: impl FnMut(M::Reply) -> (Vec<T>, String),
    ) -> Result<Vec<T>, CliError> {
        let mut all = Vec::new();
        let mut token = String::new();
        loop {
            let (items, next) = rows(self.call(page(token)).await?);
            all.extend(items);
            if next.is_empty() {
                return Ok(all);
            }
            token = next;
        }
    }

    /// Opens a server stream, retrying until a node responds.
    pub async fn follow<M: ServerStreaming>(&self, message: M) -> Result<Streaming<M::Reply>, CliError> {
        Ok(self.pool.subscribe(&message, self.timeout).await?)
    }
}

/// A request for a paginated list.
pub trait Paginated: Unary + Clone {
    type Item;

    /// Returns this request for the page that `token` identifies.
    fn page(self, token: String) -> Self;

    /// Returns the items of a page and the token of the next page, which is empty after the last.
    fn items(page: Self::Reply) -> (Vec<Self::Item>, String);
}

/// Implements [`Paginated`] for each `Request: response_field of ItemType;` line.
macro_rules! paginated {
    ($($request:ident: $field:ident of $item:ty;)*) => {$(
        impl Paginated for admin::$request {
            type Item = $item;

            fn page(mut self, page_token: String) -> Self {
                (self.page_size, self.page_token) = (PAGE_SIZE, page_token);
                self
            }

            fn items(page: Self::Reply) -> (Vec<$item>, String) {
                (page.$field, page.next_page_token)
            }
        }
    )*};
}

paginated! {
    ApprovalsListRequest: approvals of admin::Approval;
    BudgetsListRequest: accounts of admin::Account;
    CredentialsListRequest: credentials of admin::Credential;
    GuardsListRequest: guards of admin::Guard;
    HaltsListRequest: halts of admin::Halt;
    IdentitiesListRequest: identities of admin::RevokedIdentity;
    SessionsListRequest: sessions of SessionState;
}

pub fn credentials(args: &args::RemoteArgs) -> Credentials {
    Credentials {
        ca: args.ca.clone(),
        cert: args.cert.clone(),
        key: args.key.clone(),
    }
}

/// Parses a positive amount of US dollars.
pub fn parse_dollars(text: &str) -> Result<NanoUsd, CliError> {
    match text.parse::<NanoUsd>() {
        Ok(amount) if amount > NanoUsd::ZERO => Ok(amount),
        Ok(_) => Err(CliError::usage(format!(
            "invalid amount {text:?}: it must be greater than zero"
        ))),
        Err(error) => Err(CliError::usage(format!("invalid amount {text:?}: {error}"))
            .with_hint("give US dollars without a currency sign, such as 2.50")),
    }
}

//! A cluster that commands talk to.

use std::time::Duration;

use client::{Credentials, Pool};
use decision::NanoUsd;
use tonic::Streaming;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1::SessionState;
use wire::rpc::{ServerStreaming, Unary};

use crate::args;
use crate::error::CliError;

/// Rows of one page of a list.
const PAGE: u32 = 500;

/// A pool of its nodes, and the time a command may take.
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

    /// Asks until a node answers; the request id makes repetitions one.
    pub async fn call<M: Unary>(&self, message: M) -> Result<M::Reply, CliError> {
        Ok(self.pool.call(&message, self.timeout).await?)
    }

    /// Asks for a whole list.
    pub async fn list<M: Listed>(&self, wanted: M) -> Result<Vec<M::Item>, CliError> {
        self.pages(|token| wanted.clone().page(token), M::items).await
    }

    /// Asks for a list, page by page. `page` makes the request for a token, `rows` gives an answer's rows and the next.
    pub async fn pages<M: Unary, T>(
        &self,
        page: impl Fn(String) -> M,
        mut rows: impl FnMut(M::Reply) -> (Vec<T>, String),
    ) -> Result<Vec<T>, CliError> {
        let mut all = Vec::new();
        let mut token = String::new();
        loop {
            let (some, next) = rows(self.call(page(token)).await?);
            all.extend(some);
            if next.is_empty() {
                return Ok(all);
            }
            token = next;
        }
    }

    /// Asks for a stream until a node answers.
    pub async fn follow<M: ServerStreaming>(&self, message: M) -> Result<Streaming<M::Reply>, CliError> {
        Ok(self.pool.follow(&message, self.timeout).await?)
    }
}

/// A request for a list that comes in pages.
pub trait Listed: Unary + Clone {
    type Item;

    fn page(self, token: String) -> Self;

    /// What a page lists, and the token of the next one.
    fn items(page: Self::Reply) -> (Vec<Self::Item>, String);
}

/// A row reads: the request, the field of its answer that is the list, what that has.
macro_rules! listed {
    ($($request:ident: $field:ident of $item:ty;)*) => {$(
        impl Listed for admin::$request {
            type Item = $item;

            fn page(mut self, page_token: String) -> Self {
                (self.page_size, self.page_token) = (PAGE, page_token);
                self
            }

            fn items(page: Self::Reply) -> (Vec<$item>, String) {
                (page.$field, page.next_page_token)
            }
        }
    )*};
}

listed! {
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

/// Reads dollars above zero.
pub fn dollars(text: &str) -> Result<NanoUsd, CliError> {
    match text.parse::<NanoUsd>() {
        Ok(amount) if amount > NanoUsd::ZERO => Ok(amount),
        Ok(_) => Err(CliError::usage(format!("{text:?} is not above zero"))),
        Err(error) => Err(CliError::usage(format!("{text:?}: {error}"))),
    }
}

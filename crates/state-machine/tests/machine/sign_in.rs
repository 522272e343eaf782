//! Tests of issuers, workloads, sign-ins and personal keys.

pub mod fixture;
mod issuers;
mod users;

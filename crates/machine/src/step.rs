//! Moves that several commands share. Each uses only those above it in this list.

pub(crate) mod credential;

pub(crate) mod guard_audit;

pub(crate) mod meters;

pub(crate) mod accounts;

pub(crate) mod dedup;

pub(crate) mod counters;

pub(crate) mod labels;

pub(crate) mod facts;

pub(crate) mod signature;
pub(crate) mod verdict;

pub(crate) mod retry;

pub(crate) mod hold_expiry;

pub(crate) mod approval;

pub(crate) mod halts;

pub(crate) mod session;

//! Finds the [budgets](crate::row::Budget) and [balances](crate::row::Balance) of a call, without
//! changing them.

pub mod argument_amounts;
pub(crate) mod balance_view;
pub(crate) mod matching;
pub(crate) mod session_balances;

pub use balance_view::BalanceView;

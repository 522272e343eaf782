//! The replicated state machine: commands in; replies, changed rows, audit entries and events out.
//!
//! ```text
//!   Batch{proposed, seed, commands}        Rows (RocksDB, a map, a test)
//!                 │                          │ read, scan
//!                 ▼                          ▼
//!   apply ─ one match ─► op/ ─ a file a command ─► step/ ─ shared moves ─► turn ─ rows, due work, audit, retries
//!                 │                                                             │
//!                 ▼                                                             ▼
//!   Applied{replies, entries, events}          +          changes of the rows, written as one
//! ```
//!
//! In floors, each using only those below it: `apply`, `op/`, `step/`, `turn`, what is read of several tables
//! (`guard_path`, `above`, `content`, `stops`, `ticket`), `order`, `command`, `working`, `row/`, names. `query` and `check` only read.
//! `tests/tests/floors.rs` holds that.
//!
//! Pure: no clock, no randomness, no I/O. The same log gives the same bytes on every replica.

mod active_halts;
mod apply;
mod breaker_sim;
pub mod command;
mod context;
mod encoding;
mod event;
pub mod guard;
pub mod invariants;
mod op;
mod overlay;
mod principal;
pub mod query;
pub mod restore;
pub mod row;
mod scope;
pub mod signed_command;
mod step;
pub mod ticket_check;
pub mod version;

pub use active_halts::{ActiveHalts, scope_of};
pub use apply::{Applied, apply};
pub use breaker_sim::Replay;
pub use command::{Batch, Command};
pub use context::{ApplyInput, Entries, Position};
pub use event::Event;
pub use guard::ancestors::lint_warnings;
pub use guard::path::GuardPath;
pub use overlay::{Change, Overlay};
pub use query::is_due;
pub use row::reply::{self, Refusal, Reply};
pub use row::{BudgetScope, Guard, LatchScope, PauseScope, ToolLimit, TripPolicy, Unsettled, Window};
pub use scope::{AccountId, GuardScope, InvalidScope, Scope};
pub use version::VERSION;

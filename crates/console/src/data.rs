//! Loads the data that several pages share, and renders the sections that show it.

pub(crate) mod arguments;
pub(crate) mod blocked;
pub(crate) mod budgets;
pub(crate) mod search;
pub(crate) mod shadow;
pub(crate) mod time_range;
pub(crate) mod usage;
pub(crate) mod verification;

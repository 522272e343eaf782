pub(crate) mod approvals;
pub(crate) mod calls;
pub(crate) mod events;
pub(crate) mod sessions;
pub(crate) mod tickets;

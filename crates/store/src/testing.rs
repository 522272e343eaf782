pub(crate) mod failpoint;
pub(crate) mod injected_bugs;

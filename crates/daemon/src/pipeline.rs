pub(crate) mod evaluate;
pub(crate) mod offline;
pub(crate) mod pre_exec;

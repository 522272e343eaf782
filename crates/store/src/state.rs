pub(crate) mod current;
pub(crate) mod key_filter;
pub(crate) mod reader;
pub(crate) mod row_cache;
pub(crate) mod rows;
pub(crate) mod timer_cache;

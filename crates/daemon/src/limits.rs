pub(crate) mod admin_rate;
pub(crate) mod fair_scheduler;
pub(crate) mod load_shed;
pub(crate) mod request_body;
pub(crate) mod response_body;
pub(crate) mod token_bucket;

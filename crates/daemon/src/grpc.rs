pub(crate) mod dispatch;
pub(crate) mod middleware;
pub(crate) mod service;
pub(crate) mod subscription;

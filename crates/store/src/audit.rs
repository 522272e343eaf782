pub(crate) mod archive;
pub(crate) mod reader;

pub(crate) mod ancestors;
pub mod evaluate;
pub mod path;

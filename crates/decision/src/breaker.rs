pub mod limits;
pub mod loops;
pub mod patterns;

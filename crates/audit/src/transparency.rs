pub mod checkpoint;
pub mod merkle;
pub mod signed_note;
pub mod witness;

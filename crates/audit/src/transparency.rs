//! Transparency log support, which protects against truncated and rewritten audit logs.
//!
//! Signatures alone cannot show that a log is complete, and anyone who holds the signing keys can
//! sign a different history. The entry hashes therefore also form a [`merkle`] tree, and the nodes
//! sign its root in a [`checkpoint`]. An auditor who stores a checkpoint outside the cluster can
//! detect any later change to the entries that it covers. An external [`witness`] automates this by
//! cosigning a checkpoint only if it extends the previous one.
//!
//! The tree follows RFC 6962, and the text formats, such as the [`signed_note`], follow the
//! [C2SP](https://c2sp.org) specifications.

pub mod checkpoint;
pub mod merkle;
pub mod signed_note;
pub mod witness;

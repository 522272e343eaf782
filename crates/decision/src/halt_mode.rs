//! The modes of the kill switch.

crate::string_enum! {
    /// How much an engaged kill switch blocks, from weakest to strongest.
    ///
    /// If the same scope is engaged twice, the stronger mode applies.
    pub enum HaltMode {
        /// New sessions are rejected.
        0 Drain "drain",
        /// Every call that would otherwise be allowed requires approval.
        1 Pause "pause",
        /// Every call is denied.
        2 Halt "halt",
    }
}

//! How hard a kill switch stops.

crate::string_enum! {
    /// A stronger mode takes the place of a weaker one.
    pub enum HaltMode {
        /// No new sessions.
        0 Drain "drain",
        /// Whatever would be allowed is asked for.
        1 Pause "pause",
        /// Nothing is allowed.
        2 Halt "halt",
    }
}

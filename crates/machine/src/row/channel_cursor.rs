//! What people were told outside of the console.

decision::stored! {
    /// An approval channel of the nodes' settings, by its name.
    pub struct Channel {
        /// It was told of the audit entries up to this sequence.
        0 told_to: u64,
    }
}

//! The delivery progress of notification channels.

haltgate_decision::stored! {
    /// The position of one notification channel in the audit log. Its key is the channel's name in
    /// the node configuration, or the ID of a stored channel.
    pub struct ChannelCursor {
        /// The sequence number of the audit entry up to which notifications have been delivered.
        0 delivered_to: u64,
    }
}

//! The kinds of events that an audit entry can record.

haltgate_decision::string_enum! {
    /// The kind of event that an entry records. The numbers are hashed and stored, so they must
    /// never be reused.
    pub enum Kind {
        /// The first entry of a chain.
        1 Genesis "genesis",
        /// A tool call received a verdict.
        2 Verdict "verdict",
        /// The budget that was reserved for a call (its hold) was replaced with the actual cost.
        3 Settlement "settlement",
        /// A hold was closed without a report from the agent.
        4 HoldExpired "hold_expired",
        /// An agent opened a session.
        5 SessionRegistered "session_registered",
        /// An agent reconnected to an existing session.
        6 SessionResumed "session_resumed",
        /// A session ended.
        8 SessionEnded "session_ended",
        /// An operator paused a session.
        9 SessionPaused "session_paused",
        /// An operator resumed a paused session.
        10 SessionUnpaused "session_unpaused",
        /// An operator reset a session's circuit breaker.
        11 CircuitReset "circuit_reset",
        /// A budget was created, changed, overridden or added to.
        12 BudgetSet "budget_set",
        /// A guard was created or updated.
        14 GuardPut "guard_put",
        /// The kill switch was engaged for a scope.
        15 HaltEngaged "halt_engaged",
        /// A halt was released.
        16 HaltReleased "halt_released",
        /// A node's public key was added to the key ring.
        17 KeyRegistered "key_registered",
        /// The cluster's membership changed.
        19 MembershipChanged "membership_changed",
        /// A request failed authentication or authorization.
        20 AccessDenied "access_denied",
        /// Test, demo or benchmark data was loaded. Tool calls never produce this kind.
        21 Fixture "fixture",
        /// A new state machine version was activated.
        22 VersionActivated "version_activated",
        /// A node's public key was retired and may not sign later entries. `detail` is the key ID.
        23 KeyRetired "key_retired",
        /// A tripped circuit breaker that applies to a whole agent or guard was reset. `detail` is
        /// the scope.
        24 LatchReset "latch_reset",
        /// The body of an existing guard was recorded because this chain did not contain it yet, as
        /// happens after a restore.
        25 GuardRecorded "guard_recorded",
        /// The secret parameters of a call were revealed to an approver.
        32 ApprovalShown "approval_shown",
        /// An approver decided an approval request.
        33 ApprovalDecided "approval_decided",
        /// An approval request expired.
        34 ApprovalExpired "approval_expired",
        /// An approver approved a request that still needs more approvers.
        35 ApprovalVoted "approval_voted",
        /// An approver allowed programs or an MCP tool for a project.
        36 AnswerRemembered "answer_remembered",
        /// A remembered answer was removed before it expired.
        37 AnswerForgotten "answer_forgotten",
        // The numbers 38–47 are reserved for approvals.
        /// The first of two users requested the release of a halt under the two-person rule.
        48 ReleaseRequested "release_requested",
        /// The time limit of a halt in drain mode expired. That mode rejects only new sessions.
        49 HaltExpired "halt_expired",
        /// An operator corrected the spend.
        50 Correction "correction",
        /// A ticket was redeemed.
        51 TicketRedeemed "ticket_redeemed",
        /// An API key was issued. `detail` contains its ID, owner and expiry time.
        52 CredentialIssued "credential_issued",
        /// An API key was revoked.
        53 CredentialRevoked "credential_revoked",
        /// An identity or certificate was revoked. `detail` is its revocation key.
        54 IdentityRevoked "identity_revoked",
        /// A revoked identity or certificate was reinstated.
        55 IdentityReinstated "identity_reinstated",
        /// The first of two users requested a reinstatement under the two-person rule.
        56 ReinstateRequested "reinstate_requested",
        /// A user signed in to the console. `detail` contains the console session's ID and latest
        /// expiry time.
        57 ConsoleSignedIn "console_signed_in",
        /// The price table was replaced. `detail` contains the new table's digest and date.
        60 PriceTableSet "price_table_set",
        /// An operator cleared labels from a session and its agent. `detail` lists the labels and
        /// their counts.
        66 LabelsCleared "labels_cleared",
        /// A reported cost was far above its hold, or was not charged because the caller is not trusted.
        68 CostAlert "cost_alert",
        /// A balance needs attention. `reason` is a percentage such as `80%`, `exhausted` or
        /// `too many balances`.
        69 BudgetAlert "budget_alert",
        /// A period of a budget that has a single balance has ended.
        70 PeriodClosed "period_closed",
        /// A guard was deleted.
        72 GuardDeleted "guard_deleted",
        /// A budget was deleted.
        73 BudgetDeleted "budget_deleted",
        /// A session's circuit breaker tripped. `reason` is the cause.
        76 CircuitTripped "circuit_tripped",
        /// A registration set or tightened the limits of its run. `facts` contains them as the body
        /// of a guard.
        77 LimitsSet "limits_set",
        /// A user viewed recorded arguments. `detail` lists the sessions and call numbers.
        80 ArgumentsViewed "arguments_viewed",
        /// Recorded arguments were erased. `detail` contains the scope and the minimum age.
        81 ArgumentsErased "arguments_erased",
        /// Old entries are being deleted from the nodes. `reason` is `archived` or `discarded`, and
        /// `detail` contains their range.
        90 AuditPruned "audit_pruned",
        /// A node placed a legal hold, which stops the pruning of the audit log.
        91 LegalHoldPlaced "legal_hold_placed",
        /// A node released its legal hold.
        92 LegalHoldReleased "legal_hold_released",
        /// The outcome of a call with side effects is unknown. `reason` is the cause.
        130 CallUnresolved "call_unresolved",
        /// An operator established the outcome of a call. `detail` contains the outcome.
        131 CallReconciled "call_reconciled",
        /// An operator or a deadline aborted a call.
        132 CallAborted "call_aborted",
        /// The attempt that ran an unresolved call reported its outcome after all.
        133 CallResolved "call_resolved",
        /// A detector sent a report. `detail` contains the scope and the severity.
        140 DetectorReport "detector_report",
        /// A detector's check-in requirement was set or removed. `detail` contains the scope, the
        /// detector, and the period, if any.
        141 CheckInChanged "check_in_changed",
        /// A notification channel was created, changed or deleted.
        193 ChannelChanged "channel_changed",
        /// An issuer was created or changed.
        230 IssuerSet "issuer_set",
        /// The first of two admins requested a change to an issuer.
        231 IssuerProposed "issuer_proposed",
        /// An issuer was deleted.
        232 IssuerDeleted "issuer_deleted",
        /// A restore removed the roles of an issuer.
        233 IssuerRolesRemoved "issuer_roles_removed",
        /// A person signed in with an issuer, or refreshed a login.
        234 SignedIn "signed_in",
        /// Logins of a user ended.
        235 SignedOut "signed_out",
    }
}

//! The table of all RPCs that clients can call, with their routes, messages, roles and priorities.
//!
//! Code that must handle every RPC passes a macro to [`rpcs!`](crate::rpcs), which invokes that
//! macro with the table. This generates [`Rpc`] and the message traits in this module, and the role
//! checks and the calls to the handlers in the server crate.
//!
//! To add an RPC, add a row to the table and a handler to the server. The server does not compile
//! if a row has no handler, and a test compares the table with the `.proto` files.

pub use crate::proto::haltgate::admin::v1 as admin_v1;
pub use crate::proto::haltgate::audit::v1 as audit_v1;
pub use crate::proto::shackle::v1 as shackle_v1;

/// The response header that a node adds unless it is a leader that can serve requests. A client
/// that receives it can save a network hop by using another of its endpoints.
pub const NOT_LEADER_HEADER: &str = "haltgate-not-leader";
/// The ALPN protocol for HTTP/2 that only a node's HTTPS port selects. A client can therefore tell
/// the node from a reverse proxy, which may accept HTTP/2 without being able to forward gRPC.
pub const NODE_ALPN: &[u8] = b"h2-haltgate";

/// The request header with the number of calls that the client has given up on. A node that has
/// recorded the number repeats the header in its response.
pub const UNANSWERED_CALLS_HEADER: &str = "haltgate-unanswered-calls";
/// The largest value of [`UNANSWERED_CALLS_HEADER`]. It limits the effect of a lost response, after
/// which the same calls are counted again.
pub const UNANSWERED_CALLS_MAX: u32 = 100;

/// Invokes the given macro with the table of RPCs.
///
/// The header of each service consists of its full protobuf name, the module of its messages,
/// the server module that contains its handlers, and the priority of its commands.
///
/// The row of each RPC consists of:
///
/// 1. Its [`Rpc`] variant.
/// 2. Its method name within the service.
/// 3. Its handler function and request type.
/// 4. Its response type.
/// 5. The roles that may call it, as a constant in the server's `auth::rbac` module.
/// 6. Its kind: `one` (unary), `many` (server streaming) or `both` (bidirectional streaming).
#[macro_export]
macro_rules! rpcs {
    ($read:ident) => {
        $read! {
            "shackle.v1.ShackleDaemon" = shackle_v1, agent, Call {
                Register              Register            register(RegisterRequest)                        RegisterResponse              AGENTS          one
                PreExec               PreExec             pre_exec(PreExecRequest)                         PreExecResponse               AGENTS          one
                Multiplex             Multiplex           multiplex(MultiplexRequest)                      MultiplexResponse             SETTLE          both
                PostExec              PostExec            post_exec(PostExecNotification)                  Empty                         SETTLE          one
                Heartbeat             Heartbeat           heartbeat(Heartbeat)                             HeartbeatAck                  SETTLE          one
                GetSessionState       GetSessionState     get_session_state(GetSessionStateRequest)        SessionState                  AGENTS          one
                ListBalances          ListBalances        list_balances(ListBalancesRequest)               ListBalancesResponse          AGENTS          one
                EndSession            EndSession          end_session(EndSessionRequest)                   EndSessionResponse            AGENTS          one
                Delegate              Delegate            delegate(DelegateRequest)                        DelegateResponse              AGENTS          one
                WaitApproval          WaitApproval        wait_approval(WaitApprovalRequest)               WaitApprovalResponse          AGENTS          many
                WatchControl          WatchControl        watch_control(WatchControlRequest)               WatchControlResponse          AGENTS          many
                UpdateWatch           UpdateWatch         update_watch(UpdateWatchRequest)                 UpdateWatchResponse           AGENTS          one
                Redeem                Redeem              redeem(RedeemRequest)                            RedeemResponse                AGENTS          one
                VerifyAuthorization   VerifyAuthorization verify_authorization(VerifyAuthorizationRequest) VerifyAuthorizationResponse   AGENTS          one
            }
            "haltgate.admin.v1.Halts" = admin_v1, halts, Urgent {
                HaltsEngage           Engage              engage(HaltsEngageRequest)                       HaltsEngageResponse           OPERATE         one
                HaltsRelease          Release             release(HaltsReleaseRequest)                     HaltsReleaseResponse          RELEASE         one
                HaltsList             List                list(HaltsListRequest)                           HaltsListResponse             READ            one
                HaltsDrill            Drill               drill(HaltsDrillRequest)                         HaltsDrillResponse            CLUSTER_OPERATE one
            }
            "haltgate.admin.v1.Detectors" = admin_v1, detectors, Urgent {
                DetectorsReport       Report              report(DetectorsReportRequest)                   DetectorsReportResponse       DETECT          one
                DetectorsCheckIn      CheckIn             check_in(DetectorsCheckInRequest)                DetectorsCheckInResponse      DETECT          one
                DetectorsRequire      Require             require(DetectorsRequireRequest)                 DetectorsRequireResponse      RELEASE         one
                DetectorsList         List                list(DetectorsListRequest)                       DetectorsListResponse         MONITOR         one
                DetectorsGetIntegrity GetIntegrity        get_integrity(DetectorsGetIntegrityRequest)      DetectorsGetIntegrityResponse MONITOR         one
            }
            "haltgate.admin.v1.Budgets" = admin_v1, budgets, Urgent {
                BudgetsSet            Set                 set(BudgetsSetRequest)                           BudgetsSetResponse            OPERATE         one
                BudgetsGet            Get                 get(BudgetsGetRequest)                           BudgetsGetResponse            READ            one
                BudgetsList           List                list(BudgetsListRequest)                         BudgetsListResponse           READ            one
                BudgetsDelete         Delete              delete(BudgetsDeleteRequest)                     BudgetsDeleteResponse         OPERATE         one
                BudgetsOverride       Override            r#override(BudgetsOverrideRequest)               BudgetsOverrideResponse       OPERATE         one
                BudgetsListOverrides  ListOverrides       list_overrides(BudgetsListOverridesRequest)      BudgetsListOverridesResponse  READ            one
                BudgetsAdd            Add                 add(BudgetsAddRequest)                           BudgetsAddResponse            OPERATE         one
                BudgetsCorrect        Correct             correct(BudgetsCorrectRequest)                   BudgetsCorrectResponse        OPERATE         one
            }
            "haltgate.admin.v1.Usage" = admin_v1, usage, Urgent {
                UsageGet              Get                 get(UsageGetRequest)                             UsageGetResponse              READ            one
            }
            "haltgate.admin.v1.Channels" = admin_v1, channels, Urgent {
                ChannelsSet           Set                 set(ChannelsSetRequest)                          ChannelsSetResponse           OPERATE         one
                ChannelsList          List                list(ChannelsListRequest)                        ChannelsListResponse          READ            one
                ChannelsTest          Test                test(ChannelsTestRequest)                        ChannelsTestResponse          OPERATE         one
                ChannelsDelete        Delete              delete(ChannelsDeleteRequest)                    ChannelsDeleteResponse        OPERATE         one
            }
            "haltgate.admin.v1.Guards" = admin_v1, guards, Urgent {
                GuardsPut             Put                 put(GuardsPutRequest)                            GuardsPutResponse             PUT_GUARD       one
                GuardsPutBundle       PutBundle           put_bundle(GuardsPutBundleRequest)               GuardsPutBundleResponse       OPERATE         one
                GuardsDelete          Delete              delete(GuardsDeleteRequest)                      GuardsDeleteResponse          OPERATE         one
                GuardsPreview         Preview             preview(GuardsPreviewRequest)                    GuardsPreviewResponse         READ            one
                GuardsGet             Get                 get(GuardsGetRequest)                            GuardsGetResponse             READ            one
                GuardsList            List                list(GuardsListRequest)                          GuardsListResponse            READ            one
                GuardsCheck           Check               check(GuardsCheckRequest)                        GuardsCheckResponse           READ            one
                GuardsSimulate        Simulate            simulate(GuardsSimulateRequest)                  GuardsSimulateResponse        READ            one
            }
            "haltgate.admin.v1.Approvals" = admin_v1, approvals, Urgent {
                ApprovalsList         List                list(ApprovalsListRequest)                       ApprovalsListResponse         READ            one
                ApprovalsGet          Get                 get(ApprovalsGetRequest)                         ApprovalsGetResponse          READ            one
                ApprovalsDecide       Decide              decide(ApprovalsDecideRequest)                   ApprovalsDecideResponse       APPROVE         one
                ApprovalsWatch        Watch               watch(ApprovalsWatchRequest)                     ApprovalsWatchResponse        READ            many
                ApprovalsListAnswers  ListAnswers         list_answers(ApprovalsListAnswersRequest)        ApprovalsListAnswersResponse  READ            one
                ApprovalsForgetAnswer ForgetAnswer        forget_answer(ApprovalsForgetAnswerRequest)      ApprovalsForgetAnswerResponse FORGET_ANSWER   one
            }
            "haltgate.admin.v1.Arguments" = admin_v1, arguments, Urgent {
                ArgumentsGet          Get                 get(ArgumentsGetRequest)                         ArgumentsGetResponse          VIEW_ARGUMENTS  one
                ArgumentsErase        Erase               erase(ArgumentsEraseRequest)                     ArgumentsEraseResponse        ERASE_ARGUMENTS one
            }
            "haltgate.admin.v1.Sessions" = admin_v1, sessions, Urgent {
                SessionsList          List                list(SessionsListRequest)                        SessionsListResponse          READ            one
                SessionsListBlocked   ListBlocked         list_blocked(SessionsListBlockedRequest)         SessionsListBlockedResponse   READ            one
                SessionsListRuns      ListRuns            list_runs(SessionsListRunsRequest)               SessionsListRunsResponse      READ            one
                SessionsGet           Get                 get(SessionsGetRequest)                          SessionsGetResponse           READ            one
                SessionsResetCircuit  ResetCircuit        reset_circuit(SessionsResetCircuitRequest)       SessionsResetCircuitResponse  OPERATE         one
                SessionsPause         Pause               pause(SessionsPauseRequest)                      SessionsPauseResponse         OPERATE         one
                SessionsResume        Resume              resume(SessionsResumeRequest)                    SessionsResumeResponse        OPERATE         one
                SessionsTerminate     Terminate           terminate(SessionsTerminateRequest)              SessionsTerminateResponse     OPERATE         one
                SessionsClearLabels   ClearLabels         clear_labels(SessionsClearLabelsRequest)         SessionsClearLabelsResponse   OPERATE         one
                SessionsListCalls     ListCalls           list_calls(SessionsListCallsRequest)             SessionsListCallsResponse     READ            one
                SessionsAbortCall     AbortCall           abort_call(SessionsAbortCallRequest)             SessionsAbortCallResponse     OPERATE         one
                SessionsReconcileCall ReconcileCall       reconcile_call(SessionsReconcileCallRequest)     SessionsReconcileCallResponse OPERATE         one
            }
            "haltgate.admin.v1.Cluster" = admin_v1, cluster, Urgent {
                ClusterInit           Init                init(ClusterInitRequest)                         ClusterInitResponse           CLUSTER_INIT    one
                ClusterStatus         Status              status(ClusterStatusRequest)                     ClusterStatusResponse         CLUSTER_READ    one
                ClusterMembers        Members             members(ClusterMembersRequest)                   ClusterMembersResponse        CLUSTER_READ    one
                ClusterAddLearner     AddLearner          add_learner(ClusterAddLearnerRequest)            ClusterAddLearnerResponse     CLUSTER_OPERATE one
                ClusterPromote        Promote             promote(ClusterPromoteRequest)                   ClusterPromoteResponse        CLUSTER_OPERATE one
                ClusterRemove         Remove              remove(ClusterRemoveRequest)                     ClusterRemoveResponse         CLUSTER_OPERATE one
                ClusterTransferLeader TransferLeader      transfer_leader(ClusterTransferLeaderRequest)    ClusterTransferLeaderResponse CLUSTER_OPERATE one
                ClusterSnapshot       Snapshot            snapshot(ClusterSnapshotRequest)                 ClusterSnapshotResponse       CLUSTER_OPERATE one
                ClusterBackup         Backup              backup(ClusterBackupRequest)                     ClusterBackupResponse         CLUSTER_AUDIT   many
                ClusterConfirmBackup  ConfirmBackup       confirm_backup(ClusterConfirmBackupRequest)      ClusterConfirmBackupResponse  CLUSTER_AUDIT   one
                ClusterActivateVersion ActivateVersion    activate_version(ClusterActivateVersionRequest)  ClusterActivateVersionResponse CLUSTER_OPERATE one
                ClusterRetireKey      RetireKey           retire_key(ClusterRetireKeyRequest)              ClusterRetireKeyResponse      CLUSTER_ADMIN   one
                ClusterSetPriceTable  SetPriceTable       set_price_table(ClusterSetPriceTableRequest)     ClusterSetPriceTableResponse  CLUSTER_ADMIN   one
            }
            "haltgate.admin.v1.Identities" = admin_v1, identities, Urgent {
                IdentitiesRevoke      Revoke              revoke(IdentitiesRevokeRequest)                  IdentitiesRevokeResponse      RELEASE         one
                IdentitiesReinstate     Reinstate           reinstate(IdentitiesReinstateRequest)                IdentitiesReinstateResponse     RELEASE         one
                IdentitiesList        List                list(IdentitiesListRequest)                      IdentitiesListResponse        READ            one
            }
            "haltgate.admin.v1.Issuers" = admin_v1, issuers, Urgent {
                IssuersSet            Set                 set(IssuersSetRequest)                           IssuersSetResponse            CLUSTER_ADMIN   one
                IssuersList           List                list(IssuersListRequest)                         IssuersListResponse           CLUSTER_USERS   one
                IssuersDelete         Delete              delete(IssuersDeleteRequest)                     IssuersDeleteResponse         CLUSTER_ADMIN   one
            }
            "haltgate.admin.v1.Credentials" = admin_v1, credentials, Urgent {
                CredentialsIssue      Issue               issue(CredentialsIssueRequest)                   CredentialsIssueResponse      ALL_USERS       one
                CredentialsList       List                list(CredentialsListRequest)                     CredentialsListResponse       ALL_USERS       one
                CredentialsRevoke     Revoke              revoke(CredentialsRevokeRequest)                 CredentialsRevokeResponse     ALL_USERS       one
                CredentialsOpenConsole OpenConsole        open_console(CredentialsOpenConsoleRequest)      CredentialsOpenConsoleResponse ALL_USERS      one
                CredentialsSignOut    SignOut             sign_out(CredentialsSignOutRequest)              CredentialsSignOutResponse    ALL_USERS       one
            }
            "haltgate.admin.v1.Account" = admin_v1, account, Call {
                AccountGet            Get                 get(AccountGetRequest)                           AccountGetResponse            MEMBERS         one
            }
            "haltgate.audit.v1.Audit" = audit_v1, audit, Urgent {
                AuditStream           Stream              stream(AuditStreamRequest)                       AuditStreamResponse           AUDIT           many
                AuditGetEntry         GetEntry            get_entry(AuditGetEntryRequest)                  AuditGetEntryResponse         AUDIT           one
                AuditGetCheckpoint    GetCheckpoint       get_checkpoint(AuditGetCheckpointRequest)        AuditGetCheckpointResponse    AUDIT           one
                AuditListKeys         ListKeys            list_keys(AuditListKeysRequest)                  AuditListKeysResponse         AUDIT           one
                AuditSearch           Search              search(AuditSearchRequest)                       AuditSearchResponse           MONITOR         one
                AuditCountDenials     CountDenials        count_denials(AuditCountDenialsRequest)          AuditCountDenialsResponse     MONITOR         one
                AuditFindSessions     FindSessions        find_sessions(AuditFindSessionsRequest)          AuditFindSessionsResponse     MONITOR         one
            }
        }
    };
}

/// The request message of a unary RPC.
pub trait Unary: prost::Message + Clone + Default + 'static {
    /// The RPC that takes this request.
    const RPC: Rpc;
    /// The response message.
    type Reply: prost::Message + Default + 'static;
}

/// The request message of a server-streaming RPC.
pub trait ServerStreaming: prost::Message + Clone + Default + 'static {
    /// The RPC that takes this request.
    const RPC: Rpc;
    /// The type of the messages in the response stream.
    type Reply: prost::Message + Default + 'static;
}

/// Generates the `Rpc` enum, its routes and the message trait implementations from the table.
macro_rules! declare {
    ($($path:literal = $package:ident, $file:ident, $priority:ident {
        $($rpc:ident $name:ident $function:ident($request:ident) $reply:ident $roles:ident $kind:ident)*
    })*) => {
        /// An RPC that clients can call.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Rpc { $($(#[doc = concat!("`", $path, "/", stringify!($name), "`")] $rpc,)*)* }

        impl Rpc {
            /// All RPCs, in the order of the table.
            pub const ALL: &[Self] = &[$($(Self::$rpc,)*)*];

            /// Returns whether the RPC has exactly one request and one response.
            pub fn is_unary(self) -> bool {
                let kind = match self { $($(Self::$rpc => stringify!($kind),)*)* };
                kind == "one"
            }

            /// Returns the gRPC route, in the form `/package.Service/Method`.
            pub const fn route(self) -> &'static str {
                match self { $($(Self::$rpc => concat!("/", $path, "/", stringify!($name)),)*)* }
            }
        }

        $($(message! { $kind $rpc $package::$request => $package::$reply })*)*
    };
}

/// Implements [`Unary`] or [`ServerStreaming`] for a request message. It does nothing for a
/// bidirectional stream.
macro_rules! message {
    (one $rpc:ident $request:path => $reply:path) => {
        impl Unary for $request {
            const RPC: Rpc = Rpc::$rpc;
            type Reply = $reply;
        }
    };
    (many $rpc:ident $request:path => $reply:path) => {
        impl ServerStreaming for $request {
            const RPC: Rpc = Rpc::$rpc;
            type Reply = $reply;
        }
    };
    (both $rpc:ident $request:path => $reply:path) => {};
}

rpcs!(declare);

impl Rpc {
    /// Returns whether a failure of this unary RPC leaves an agent's call without a verdict.
    pub const fn leads_to_verdict(self) -> bool {
        matches!(self, Self::Register | Self::PreExec)
    }

    /// Returns the route without its leading slash. Metrics and the audit log use this name.
    pub fn path(self) -> &'static str {
        self.route().trim_start_matches('/')
    }

    /// Returns whether the RPC belongs to the API for agents.
    pub fn is_agent_rpc(self) -> bool {
        self.path().starts_with("shackle.v1.")
    }

    /// Returns whether the RPC only stops or revokes something. Such RPCs are idempotent and must
    /// not be delayed by other requests.
    pub const fn is_stop(self) -> bool {
        matches!(
            self,
            Self::HaltsEngage
                | Self::DetectorsReport
                | Self::SessionsPause
                | Self::SessionsTerminate
                | Self::SessionsAbortCall
                | Self::IdentitiesRevoke
                | Self::IssuersDelete
                | Self::CredentialsRevoke
                | Self::CredentialsSignOut
        )
    }

    /// Returns the RPC that has the given route, if there is one.
    pub fn from_route(route: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|rpc| rpc.route() == route)
    }
}

//! Conversion of the enums in guards, sessions and verdicts.

use haltgate_decision::ReasonClass;
use haltgate_decision::facts::Mode;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::ValidationError;
use haltgate_state_machine::row::outcome::UnresolvedPolicy;
use haltgate_state_machine::row::{RecordArguments, SessionStatus};
use haltgate_state_machine::{BudgetScope, LatchScope, PauseScope, TripPolicy, Unsettled};

use crate::guard_config::setting::Setting;

/// Defines the conversions of [`haltgate_protocol::map_enums`] and a [`Setting`] for each enum.
macro_rules! map_settings {
    ($($write:ident $read:ident $domain:ident $message:ident $variants:tt)*) => {$(
        haltgate_protocol::map_enums!($write $read $domain $message $variants);

        // This implementation allows the enum to be a field of a guard (a set of limits and rules).
        impl Setting<i32> for $domain {
            fn read(field: &'static str, wire: i32, _: Self) -> Result<Self, ValidationError> {
                $read(field, wire)
            }

            fn write(&self) -> i32 {
                $write(*self).into()
            }
        }
    )*};
}

/// Converts a [`ReasonClass`] to its protobuf value.
pub const fn reason_class(class: ReasonClass) -> proto::ReasonClass {
    match class {
        ReasonClass::Allowed => proto::ReasonClass::Allowed,
        ReasonClass::Pending => proto::ReasonClass::Pending,
        ReasonClass::Stopped => proto::ReasonClass::Stopped,
        ReasonClass::Exhausted => proto::ReasonClass::Exhausted,
        ReasonClass::Unaffordable => proto::ReasonClass::Unaffordable,
        ReasonClass::Temporary => proto::ReasonClass::Temporary,
        ReasonClass::Duplicate => proto::ReasonClass::Duplicate,
        ReasonClass::Forbidden => proto::ReasonClass::Forbidden,
        ReasonClass::Refused => proto::ReasonClass::Refused,
    }
}

// Each entry is: to_protobuf from_protobuf DomainEnum ProtobufEnum { Domain = Protobuf, ... }
map_settings! {
    session_status read_session_status SessionStatus SessionStatus {
        Active = Active, Paused = Paused, Terminated = Terminated, Stale = Stale
    }
    budget_scope read_budget_scope BudgetScope BudgetScope {
        Session = PerSession, Agent = PerAgent, Organization = PerOrganization
    }
    unsettled read_unsettled Unsettled UnsettledPolicy { Charge = Charge, Release = Release }
    trip_policy read_trip_policy TripPolicy TripPolicy { Behavior = Behavior, EveryDenial = EveryDenial, Never = Never }
    pause_scope read_pause_scope PauseScope PauseScope { Session = Session, Call = Call }
    latch_scope read_latch_scope LatchScope LatchScope { Session = Session, Agent = Agent }
    unresolved read_unresolved UnresolvedPolicy UnresolvedPolicy { Ignore = Ignore, Block = Block, Serialize = Serialize }
    record_arguments read_record_arguments RecordArguments RecordArguments {
        None = None, Approvals = Approvals, Denials = Denials, All = All
    }
    guard_mode read_guard_mode Mode GuardMode { Enforce = Enforce, Observe = Observe, Shadow = Shadow }
}

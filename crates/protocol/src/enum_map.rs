//! Conversion between domain enums and the protobuf enums that have the same variants.
//!
//! Both directions use an exhaustive `match`, so adding a variant to only one side is a compile
//! error.

use haltgate_decision::DenyReason;

use crate::proto::shackle::v1 as proto;

/// Defines both conversions for each enum. An entry consists of the names of the two functions, the
/// domain enum, the protobuf enum, and the pairs of corresponding variants.
#[macro_export]
macro_rules! map_enums {
    ($($write:ident $read:ident $domain:ident $message:ident { $($domain_variant:ident = $message_variant:ident),* })*) => {$(
        #[doc = concat!("Converts a [`", stringify!($domain), "`] to its protobuf value.")]
        pub const fn $write(value: $domain) -> proto::$message {
            match value { $($domain::$domain_variant => proto::$message::$message_variant,)* }
        }

        #[doc = concat!("Parses a [`", stringify!($domain), "`]. Fails if the protobuf value is unknown.")]
        pub fn $read(field: &'static str, value: i32) -> Result<$domain, $crate::validate::ValidationError> {
            Ok(match $crate::validate::parse_enum(field, value)? { $(proto::$message::$message_variant => $domain::$domain_variant,)* })
        }
    )*};
}

map_enums! {
    deny_reason read_deny_reason DenyReason DenyReason {
        Unspecified = Unspecified, BudgetExhausted = BudgetExhausted, MaxRepeatExceeded = MaxRepeatExceeded,
        CircuitOpen = CircuitOpen, WindowExceeded = WindowExceeded, GlobalLimit = GlobalLimit,
        PolicyViolation = PolicyViolation, AuthFailed = AuthFailed,
        OrganizationQuotaExceeded = OrganizationQuotaExceeded, ParentGuardDenied = ParentGuardDenied,
        RunHalted = RunHalted, BudgetOverrun = BudgetOverrun
    }
}

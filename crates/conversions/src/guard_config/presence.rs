//! Distinguishes the fields that a guard's author set from those that the author omitted.
//!
//! A [guard](haltgate_state_machine::Guard) inherits an omitted setting, whereas a setting that is
//! present applies even if it has the default value.

use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{ValidationError, reject};

/// A field of a guard message, or a pair of fields that form one setting.
pub(super) trait Field {
    /// The type that a `Setting` implementation converts.
    type Value;

    /// Returns whether the message sets the field.
    fn is_present(&self) -> bool;

    /// Returns the field's value, which is zero if the field is absent.
    fn value(self) -> Self::Value;

    /// Returns a field that is set to `value`.
    fn present(value: Self::Value) -> Self;
}

/// Implements [`Field`] for optional numbers and enums.
macro_rules! optional_fields {
    ($($type:ty),*) => {$(
        impl Field for Option<$type> {
            type Value = $type;

            fn is_present(&self) -> bool {
                self.is_some()
            }

            fn value(self) -> $type {
                self.unwrap_or_default()
            }

            fn present(value: $type) -> Self {
                Some(value)
            }
        }
    )*};
}

optional_fields!(u32, u64, i32, f64);

/// Implements [`Field`] for types that are converted as they are, and are absent if they are empty.
macro_rules! plain_fields {
    ($($type:ty),*) => {$(
        impl Field for $type {
            type Value = Self;

            fn is_present(&self) -> bool {
                *self != Self::default()
            }

            fn value(self) -> Self {
                self
            }

            fn present(value: Self) -> Self {
                value
            }
        }
    )*};
}

plain_fields!(
    u64,
    String,
    Option<bool>,
    Option<proto::ToolList>,
    Option<proto::ModelList>,
    Option<proto::RuleList>
);

impl<T> Field for Vec<T> {
    type Value = Self;

    fn is_present(&self) -> bool {
        !self.is_empty()
    }

    fn value(self) -> Self {
        self
    }

    fn present(value: Self) -> Self {
        value
    }
}

/// A parameter and the main field that it belongs to. The parameter is left out if it is zero.
impl<T: Default + PartialEq, Main: Field> Field for (Option<T>, Main) {
    type Value = (T, Main::Value);

    fn is_present(&self) -> bool {
        self.1.is_present()
    }

    fn value(self) -> Self::Value {
        (self.0.unwrap_or_default(), self.1.value())
    }

    fn present((parameter, main): Self::Value) -> Self {
        (
            Some(parameter).filter(|parameter| *parameter != T::default()),
            Main::present(main),
        )
    }
}

/// Rejects a parameter whose main field is absent. The two are inherited together, so the parameter
/// would be ignored.
pub(super) fn require(
    name: &'static str,
    parameter: &impl Field,
    main_name: &str,
    main: &impl Field,
) -> Result<(), ValidationError> {
    if parameter.is_present() && !main.is_present() {
        return reject(
            name,
            format!("has no effect unless the same guard sets {main_name}; set both or neither"),
        );
    }
    Ok(())
}

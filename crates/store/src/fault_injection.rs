//! Fault injection: failpoints that kill the process, and bugs that the test suites must detect.
//!
//! Both exist only with the Cargo feature `fault-injection`. Other code refers to them through the
//! macros below, which expand to nothing or to `false` in every other build.

#[cfg(feature = "fault-injection")]
pub(crate) mod failpoint;
#[cfg(feature = "fault-injection")]
pub(crate) mod injected_bugs;

/// Kills the process if `HALTGATE_CRASH` selects the named variant of `Failpoint`.
#[cfg(feature = "fault-injection")]
#[macro_export]
macro_rules! fail_point {
    ($name:ident) => {
        $crate::Failpoint::$name.hit()
    };
}

/// Does nothing, because this build does not have the `fault-injection` feature.
#[cfg(not(feature = "fault-injection"))]
#[macro_export]
macro_rules! fail_point {
    ($name:ident) => {};
}

/// Evaluates to `true` if `HALTGATE_BUG` selects the named variant of [`Bug`](crate::Bug).
#[cfg(feature = "fault-injection")]
#[macro_export]
macro_rules! injected_bug {
    ($name:ident) => {
        $crate::Bug::$name.is_enabled()
    };
}

/// Evaluates to `false`, because this build does not have the `fault-injection` feature.
#[cfg(not(feature = "fault-injection"))]
#[macro_export]
macro_rules! injected_bug {
    ($name:ident) => {
        false
    };
}

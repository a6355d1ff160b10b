//! One macro for each level: `log_warn!(log, "Account fetch failed: {error}")`.
//!
//! The first argument is anything with a method `at_level`: the server's logger, or a client or a
//! link, which prefixes the line with its label. The other arguments are the same as for `format!`.
//! They are always evaluated, but formatted only if the level is switched on.
//!
//! The higher crates import all macros with `#[macro_use]`.

/// Logs a notice (`INF`).
#[macro_export]
macro_rules! log_notice {
    ($log:expr, $($message:tt)+) => {
        $log.at_level($crate::logging::Level::Notice, format_args!($($message)+))
    };
}

/// Logs a warning.
#[macro_export]
macro_rules! log_warn {
    ($log:expr, $($message:tt)+) => {
        $log.at_level($crate::logging::Level::Warn, format_args!($($message)+))
    };
}

/// Logs an error.
#[macro_export]
macro_rules! log_error {
    ($log:expr, $($message:tt)+) => {
        $log.at_level($crate::logging::Level::Error, format_args!($($message)+))
    };
}

/// Logs a fatal error. The caller ends the process.
#[macro_export]
macro_rules! log_fatal {
    ($log:expr, $($message:tt)+) => {
        $log.at_level($crate::logging::Level::Fatal, format_args!($($message)+))
    };
}

/// Logs a debug line if the switch is on.
#[macro_export]
macro_rules! log_debug {
    ($log:expr, $($message:tt)+) => {
        $log.at_level($crate::logging::Level::Debug, format_args!($($message)+))
    };
}

/// Logs a trace line if the switch is on.
#[macro_export]
macro_rules! log_trace {
    ($log:expr, $($message:tt)+) => {
        $log.at_level($crate::logging::Level::Trace, format_args!($($message)+))
    };
}

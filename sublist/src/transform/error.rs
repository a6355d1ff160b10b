//! Subject transform errors, with the Go server's texts.

use std::fmt;

/// The reason why a transform cannot be created or applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransformError {
    /// The source, the destination or the subject to transform is not valid for its role.
    InvalidSubject,
    /// The subject does not match the source.
    NoMatchingTransform,
    /// The result would exceed [`MAX_RESULT_BYTES`](super::MAX_RESULT_BYTES), or the transform's
    /// functions would read more than eight times that many bytes.
    ResultTooLong,
    /// The destination is wrong.
    Destination {
        /// The offending token, as the error text shows it; empty if there is none.
        token: String,
        /// The fault in that token.
        fault: DestinationFault,
    },
}

/// A fault in the destination of a transform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DestinationFault {
    /// An empty token, a token after `>`, or white space.
    InvalidTransform,
    /// A token in double braces that is not a mapping function.
    UnknownFunction,
    /// A function refers to a wildcard that the source does not have.
    IndexOutOfRange,
    /// A function lacks arguments.
    NotEnoughArguments,
    /// A function has more arguments than it takes.
    TooManyArguments,
    /// An argument is not a number, out of range, or a delimiter with a space or a dot.
    InvalidArgument,
    /// A strict transform leaves a wildcard of the source unused.
    NotUsingAllWildcards,
    /// A strict transform uses wildcards more than 64 times.
    TooManyWildcards,
    /// A strict transform uses a function that cannot be reversed.
    NotSupportedForImport,
}

impl TransformError {
    pub(super) fn at(token: &[u8], fault: DestinationFault) -> Self {
        Self::Destination { token: String::from_utf8_lossy(token).into_owned(), fault }
    }
}

impl fmt::Display for TransformError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidSubject => f.write_str("invalid subject"),
            Self::NoMatchingTransform => f.write_str("no matching transforms available"),
            Self::ResultTooLong => f.write_str("transformed subject is too long"),
            Self::Destination { token, fault } if token.is_empty() => fault.fmt(f),
            Self::Destination { token, fault } => write!(f, "{fault} in {token}"),
        }
    }
}

impl std::error::Error for TransformError {}

impl fmt::Display for DestinationFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self {
            Self::InvalidTransform => "invalid transform",
            Self::UnknownFunction => "unknown function",
            Self::IndexOutOfRange => "wildcard index out of range",
            Self::NotEnoughArguments => "not enough arguments passed to the function",
            Self::TooManyArguments => "too many arguments passed to the function",
            Self::InvalidArgument => "function argument is invalid or in the wrong format",
            Self::NotUsingAllWildcards => "not using all of the token wildcard(s)",
            Self::TooManyWildcards => "too many wildcards",
            Self::NotSupportedForImport => {
                "the only mapping function allowed for import transforms is {{Wildcard()}}"
            }
        };
        write!(f, "invalid mapping destination: {what}")
    }
}

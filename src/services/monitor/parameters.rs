//! Typed query parameters, and the error texts for invalid values.
//!
//! An absent or empty parameter is false or zero. The error text is the body of a 400 answer.

use nats_base::http::query::Query;
use parser::compat::quote::quoted;
use std::num::{IntErrorKind, ParseIntError};

/// An invalid parameter of a request. The text is the body of the 400 response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParameterError {
    /// The value is not a boolean.
    #[error(
        "Error decoding boolean for '{name}': strconv.ParseBool: parsing {}: invalid syntax",
        quoted(.value)
    )]
    Bool {
        /// The parameter's name.
        name: String,
        /// The invalid value.
        value: String,
    },
    /// The value is not a signed 64-bit integer.
    #[error(
        "Error decoding int for '{name}': strconv.Atoi: parsing {}: {}",
        quoted(.value),
        number_problem(.source)
    )]
    Int {
        /// The parameter's name.
        name: String,
        /// The invalid value.
        value: String,
        /// The error from parsing the value.
        source: ParseIntError,
    },
    /// The value is not an unsigned 64-bit integer.
    #[error(
        "Error decoding uint64 for '{name}': strconv.ParseUint: parsing {}: {}",
        quoted(.value),
        number_problem(.source)
    )]
    Uint64 {
        /// The parameter's name.
        name: String,
        /// The invalid value.
        value: String,
        /// The error from parsing the value.
        source: ParseIntError,
    },
    /// A filter subject is too long.
    #[error("subject is longer than {MAX_FILTER_BYTES} bytes")]
    FilterTooLong,
}

/// The endpoints pass the body of a 400 response around as a string.
impl From<ParameterError> for String {
    fn from(error: ParameterError) -> String {
        error.to_string()
    }
}

/// The maximum length of a filter subject.
const MAX_FILTER_BYTES: usize = 1024;

/// Whether `subs` asks for no subscriptions, a list, or details.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Subscriptions {
    /// Omit the subscriptions.
    #[default]
    No,
    /// List their subjects.
    List,
    /// Show each subscription with all its fields.
    Detail,
}

/// Parses a boolean parameter.
///
/// # Errors
/// The value is invalid.
pub fn bool(query: &Query, name: &str) -> Result<bool, ParameterError> {
    match query.get(name) {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
        "" | "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
        value => Err(ParameterError::Bool { name: name.to_owned(), value: value.to_owned() }),
    }
}

/// Parses a signed integer parameter.
///
/// # Errors
/// The value is invalid.
pub fn int(query: &Query, name: &str) -> Result<i64, ParameterError> {
    match query.get(name) {
        "" => Ok(0),
        value => value.parse().map_err(|source| ParameterError::Int {
            name: name.to_owned(),
            value: value.to_owned(),
            source,
        }),
    }
}

/// Parses an unsigned integer parameter.
///
/// # Errors
/// The value is invalid.
pub fn uint64(query: &Query, name: &str) -> Result<u64, ParameterError> {
    let value = query.get(name);
    if value.is_empty() {
        return Ok(0);
    }
    // Unlike a signed parameter, an unsigned parameter must not have a sign.
    let parsed = if value.starts_with('+') { "+".parse() } else { value.parse() };
    parsed.map_err(|source| ParameterError::Uint64 {
        name: name.to_owned(),
        value: value.to_owned(),
        source,
    })
}

/// Parses the `subs` parameter of endpoints that also accept `detail`.
///
/// # Errors
/// The value is invalid.
pub fn subscriptions(query: &Query) -> Result<Subscriptions, ParameterError> {
    if query.get("subs").eq_ignore_ascii_case("detail") {
        return Ok(Subscriptions::Detail);
    }
    Ok(if bool(query, "subs")? { Subscriptions::List } else { Subscriptions::No })
}

fn number_problem(error: &ParseIntError) -> &'static str {
    match error.kind() {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
        _ => "invalid syntax",
    }
}

/// Checks the length of a filter subject, which will be compared with every subscription.
///
/// # Errors
/// The subject is too long.
pub(crate) fn check_filter(subject: &str) -> Result<(), ParameterError> {
    if subject.len() > MAX_FILTER_BYTES {
        return Err(ParameterError::FilterTooLong);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_and_empty_parameters_are_zero() {
        let query = Query::parse("b=&n=&u=");
        assert_eq!(bool(&query, "b"), Ok(false));
        assert_eq!(int(&query, "n"), Ok(0));
        assert_eq!(uint64(&query, "u"), Ok(0));
        assert_eq!(bool(&query, "absent"), Ok(false));
        assert_eq!(subscriptions(&query), Ok(Subscriptions::No));
    }

    #[test]
    fn boolean_integer_and_subs_parameters_are_parsed() {
        let query = Query::parse("b=True&n=-5&p=%2B5&u=18446744073709551615&subs=DeTail");
        assert_eq!(bool(&query, "b"), Ok(true));
        assert_eq!(int(&query, "n"), Ok(-5));
        assert_eq!(int(&query, "p"), Ok(5));
        assert_eq!(uint64(&query, "u"), Ok(u64::MAX));
        assert_eq!(subscriptions(&query), Ok(Subscriptions::Detail));
        assert_eq!(subscriptions(&Query::parse("subs=1")), Ok(Subscriptions::List));
    }

    #[test]
    fn bad_values_are_answered_with_the_go_servers_text() {
        let query = Query::parse("b=yes&n=x&big=99999999999999999999&u=-1&plus=%2B1&subs=some");
        let boolean = |name: &str, value: &str| {
            Err(format!(
                "Error decoding boolean for '{name}': strconv.ParseBool: \
                 parsing \"{value}\": invalid syntax"
            ))
        };
        assert_eq!(bool(&query, "b").map_err(String::from), boolean("b", "yes"));
        assert_eq!(
            subscriptions(&query).map_err(String::from),
            boolean("subs", "some").map(|_: bool| Subscriptions::No)
        );
        let errors = [
            int(&query, "n").map(drop),
            int(&query, "big").map(drop),
            uint64(&query, "u").map(drop),
            uint64(&query, "plus").map(drop),
        ];
        let expected = [
            "Error decoding int for 'n': strconv.Atoi: parsing \"x\": invalid syntax",
            "Error decoding int for 'big': strconv.Atoi: parsing \"99999999999999999999\": \
             value out of range",
            "Error decoding uint64 for 'u': strconv.ParseUint: parsing \"-1\": invalid syntax",
            "Error decoding uint64 for 'plus': strconv.ParseUint: parsing \"+1\": invalid syntax",
        ];
        for (error, expected) in errors.into_iter().zip(expected) {
            assert_eq!(error.map_err(String::from), Err(expected.to_owned()));
        }
    }
}

//! Limits in which zero or a negative number has a meaning of its own.
//!
//! Monitoring, the log and other servers show a limit as it was configured. Each type therefore
//! keeps the exact number, even if it is a negative number that means the same as -1.

/// A limit of an account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Limit {
    /// Not configured, or -1.
    #[default]
    Unlimited,
    /// Any other number.
    AtMost(i64),
}

impl Limit {
    /// Interprets a configured number.
    pub fn new(number: impl Into<i64>) -> Limit {
        match number.into() {
            -1 => Limit::Unlimited,
            number => Limit::AtMost(number),
        }
    }

    /// Returns the limit as JWTs and the JetStream API write it.
    pub fn number(self) -> i64 {
        match self {
            Limit::Unlimited => -1,
            Limit::AtMost(number) => number,
        }
    }
}

/// How much JetStream may store in memory or in files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StorageLimit {
    /// Not configured, so the limit is derived from the size of the machine.
    #[default]
    Unset,
    /// Configured as -1, so the limit is derived from the size of the machine.
    Dynamic,
    /// Any other number.
    Bytes(i64),
}

impl StorageLimit {
    /// Interprets a configured number.
    pub fn new(number: i64) -> StorageLimit {
        if number == -1 { StorageLimit::Dynamic } else { StorageLimit::Bytes(number) }
    }

    /// Whether the configuration has the key.
    pub fn is_configured(self) -> bool {
        self != StorageLimit::Unset
    }

    /// Returns the limit as the log shows it.
    pub fn number(self) -> i64 {
        match self {
            StorageLimit::Unset | StorageLimit::Dynamic => -1,
            StorageLimit::Bytes(bytes) => bytes,
        }
    }

    /// Returns the limit to enforce, or `None` if the limit is derived from the size of the
    /// machine.
    pub fn bytes(self) -> Option<i64> {
        match self {
            StorageLimit::Bytes(bytes) if bytes >= 0 => Some(bytes),
            _ => None,
        }
    }
}

/// `max_connections` of the server. The default value stands for "not configured".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionLimit(i64);

impl ConnectionLimit {
    /// Interprets a configured number. Zero and negative numbers refuse all clients.
    pub fn new(number: i64) -> ConnectionLimit {
        ConnectionLimit(if number == 0 { -1 } else { number })
    }

    /// Returns how many clients may be connected.
    pub fn allowed(self) -> usize {
        usize::try_from(self.0).unwrap_or(0)
    }

    /// Returns the limit as `/varz` and the log show it.
    pub fn number(self) -> i64 {
        self.0
    }
}

/// `pool_size` of a cluster. The default value stands for "not configured".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolSize(i64);

impl PoolSize {
    /// Interprets a configured number. Zero asks for the default, a negative number for no pool.
    pub fn new(number: i64) -> PoolSize {
        PoolSize(number)
    }

    /// Returns the number of pooled connections to each server, or `None` without a pool.
    pub fn connections(self) -> Option<i64> {
        (self.0 > 0).then_some(self.0)
    }

    /// Whether the configuration turns pooling off.
    pub fn is_disabled(self) -> bool {
        self.0 < 0
    }

    /// Returns the size as `/varz` shows it.
    pub fn number(self) -> i64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_type_interprets_zero_and_negative_numbers() {
        let numbers = [-2_i64, -1, 0, 7];
        assert_eq!(numbers.map(|n| Limit::new(n).number()), numbers);
        assert_eq!(numbers.map(|n| StorageLimit::new(n).bytes()), [None, None, Some(0), Some(7)]);
        assert_eq!(numbers.map(|n| ConnectionLimit::new(n).allowed()), [0, 0, 0, 7]);
        assert_eq!(numbers.map(|n| ConnectionLimit::new(n).number()), [-2, -1, -1, 7]);
        assert_eq!(numbers.map(|n| PoolSize::new(n).connections()), [None, None, None, Some(7)]);
    }
}

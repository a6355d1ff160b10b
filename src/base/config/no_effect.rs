//! Settings of the Go server that this server accepts but ignores (docs/compatibility.md).
//!
//! They are logged as warnings instead of being added to the [`Report`](super::report::Report),
//! because `-t` fails on the report's warnings: a file that passes the Go server's check must also
//! pass this server's check.

use super::environment::Environment;
use super::report::KeyPositions;
use std::fmt;

/// A setting without effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoEffect {
    /// The key as [`KeyPositions::find`] takes it, or the variable.
    pub key: &'static str,
    reason: &'static str,
}

const CERTIFICATE_STORE: &str = "it is for the certificate store of Windows";

/// Keys of the configuration.
pub const KEYS: [NoEffect; 9] = [
    NoEffect { key: "prof_block_rate", reason: "waits for locks are not recorded" },
    NoEffect {
        key: "jetstream.max_concurrent_io",
        reason: "the threads of each shard bound its disk operations",
    },
    NoEffect {
        key: "jetstream.meta_compact_sync",
        reason: "snapshots are always written in the background",
    },
    TPM_WITHOUT_FILE,
    NoEffect {
        key: "feature_flags.js_raft_delete_range",
        reason: "gaps in a mirror are always replicated as ranges, which Go servers read from 2.14 on",
    },
    NoEffect { key: "*.cert_match", reason: CERTIFICATE_STORE },
    NoEffect { key: "*.cert_match_by", reason: CERTIFICATE_STORE },
    NoEffect { key: "*.cert_match_skip_invalid", reason: CERTIFICATE_STORE },
    NoEffect { key: "*.ca_certs_match", reason: CERTIFICATE_STORE },
];

/// A `tpm` block that names no `keys_file`.
pub(crate) const TPM_WITHOUT_FILE: NoEffect =
    NoEffect { key: "jetstream.tpm", reason: "the TPM is used only with a `keys_file`" };

/// `GOMEMLIMIT`, on a server that does not derive its cache budget from that variable.
pub const GO_MEMORY_LIMIT: NoEffect = NoEffect {
    key: "GOMEMLIMIT",
    reason: "it only sets the default of JetStream's `max_cache_memory`",
};

/// Variables of Go's runtime, each with the text that its value must contain for the variable to be
/// reported.
pub const VARIABLES: [(NoEffect, &str); 3] = [
    (NoEffect { key: "GOMAXPROCS", reason: "limit the processors with a cgroup or taskset" }, ""),
    (GO_MEMORY_LIMIT, ""),
    // `fips140=on` and `fips140=only`.
    (NoEffect { key: "GODEBUG", reason: "there is no FIPS 140 mode" }, "fips140=on"),
];

impl NoEffect {
    /// The keys without effect that a configuration has.
    pub(crate) fn in_configuration(places: &KeyPositions) -> Vec<NoEffect> {
        KEYS.into_iter().filter(|setting| places.find(setting.key).is_some()).collect()
    }

    /// The variables without effect that are set in the environment.
    pub fn in_environment(environment: &dyn Environment) -> Vec<NoEffect> {
        let is_set = |(setting, text): &(NoEffect, &str)| {
            let value = environment.variable(setting.key);
            value.is_some_and(|value| String::from_utf8_lossy(&value).contains(text))
        };
        VARIABLES.into_iter().filter(is_set).map(|(setting, _)| setting).collect()
    }

    /// The key without its block.
    pub fn name(&self) -> &'static str {
        self.key.rsplit('.').next().unwrap_or(self.key)
    }
}

impl fmt::Display for NoEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` has no effect: {}", self.name(), self.reason)
    }
}

//! Profiles, as `go tool pprof` reads them. [`service`] serves them on a port of their
//! own.
//!
//! The CPU profile comes from samples ([`sampler`]), which are taken only while it is being made.
//! [`runtime_profiles`] makes the profiles that are instant snapshots.

mod builder;
pub(crate) mod runtime_profiles;
mod sampler;
pub mod service;

use builder::ProfileBuilder;
use flate2::Compression;
use flate2::write::GzEncoder;
use sampler::{FREQUENCY, Sampler};
use std::io::Write as _;
use std::time::SystemTime;

/// A CPU profile in progress. Only one can run at a time.
pub(crate) struct CpuProfile {
    sampler: Sampler,
    begun: SystemTime,
}

impl CpuProfile {
    /// Starts sampling all threads except the calling thread.
    ///
    /// # Errors
    /// Another profile is in progress, or the operating system does not allow sampling.
    pub(crate) fn start() -> Result<CpuProfile, String> {
        Ok(CpuProfile { sampler: Sampler::start()?, begun: SystemTime::now() })
    }

    /// Stops sampling and returns the profile as a compressed protocol buffer.
    ///
    /// # Errors
    /// The profile cannot be compressed.
    pub(crate) fn finish(self) -> Result<Vec<u8>, String> {
        const NANOS: u64 = 1_000_000_000 / FREQUENCY.unsigned_abs();
        let samples = self.sampler.finish();
        let taken = self.begun.elapsed().unwrap_or_default();
        let mut builder = ProfileBuilder::default();
        builder.types(&[("samples", "count"), ("cpu", "nanoseconds")]);
        builder.period("cpu", "nanoseconds", NANOS);
        for (stack, count) in samples {
            let name = platform::thread_name(stack.thread);
            // A thread that has ended is named by its id.
            let name = name.unwrap_or_else(|| stack.thread.to_string());
            let values = [count, count.saturating_mul(NANOS)];
            builder.sample_of_thread(&name, &stack.frames, &values);
        }
        let profile = builder.finish(self.begun, taken);
        // Free the program's symbol table, which takes some hundred megabytes.
        backtrace::clear_symbol_cache();
        compressed(&profile)
    }
}

fn compressed(profile: &[u8]) -> Result<Vec<u8>, String> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let written = encoder.write_all(profile);
    written.and_then(|()| encoder.finish()).map_err(|e| e.to_string())
}

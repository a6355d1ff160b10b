//! `rate_limit {}` of users and accounts, which the Go server does not have (docs/extensions.md).

use crate::config::lang::Value;
use crate::config::load::{Loader, table};
use crate::config::report::Diagnostic;
use jetstream_api::rate_limit::RateLimit;
use std::num::NonZeroU64;

impl Loader<'_> {
    pub(super) fn rate_limit(&mut self, block: &Value) -> Result<RateLimit, Diagnostic> {
        self.extension("rate_limit", block);
        let mut limit = RateLimit::default();
        for (key, value) in table(block)?.iter() {
            let field = match key.to_lowercase().as_str() {
                "msgs" | "messages" => &mut limit.messages,
                "bytes" => &mut limit.bytes,
                _ => {
                    self.unknown(key, value);
                    continue;
                }
            };
            *field = u64::try_from(self.size(value)?).ok().and_then(NonZeroU64::new);
            if field.is_none() {
                self.error(value, format!("rate_limit {key} must be a positive number"));
            }
        }
        Ok(limit)
    }
}

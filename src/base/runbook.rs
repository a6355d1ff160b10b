//! docs/runbook.md as a web page, which the monitoring port and the console serve. Each problem can
//! therefore link to its section, even if the repository is not accessible.
//!
//! The root package embeds the page, so that an edit of the runbook recompiles no other crate.

use std::sync::OnceLock;

static PAGE: OnceLock<&str> = OnceLock::new();

/// Makes all servers of the process serve `html`. Only the first call has an effect.
pub fn install(html: &'static str) {
    PAGE.get_or_init(|| html);
}

/// Returns the HTML of the runbook, which is empty before [`install`] is called.
pub fn page() -> &'static str {
    PAGE.get().copied().unwrap_or("")
}

//! Migrates the stores of servers before 2.2.3, which kept account directories next to the
//! `jetstream` directory.

use super::StartError;
use nats_base::nkey::{KeyType, is_public};
use nats_core::server::ServerCore;
use std::path::Path;

/// If `dir` is empty, moves its sibling directories that look like account directories into it.
///
/// # Errors
/// A directory cannot be moved.
pub(super) fn relocate_accounts(server: &ServerCore, dir: &Path) -> Result<(), StartError> {
    let is_empty = std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    if !is_empty {
        return Ok(());
    }
    let Some(parent) = dir.parent() else { return Ok(()) };
    let Ok(entries) = std::fs::read_dir(parent) else { return Ok(()) };

    for entry in entries.flatten() {
        let old = entry.path();
        let name = entry.file_name();
        let Some(account) = name.to_str() else { continue };
        if old == dir || !is_account(server, account) {
            continue;
        }

        let new = dir.join(account);
        let (from, to) = (old.display().to_string(), new.display().to_string());
        log_notice!(server.log, "JetStream relocated account {from:?} to {to:?}");
        std::fs::rename(&old, &new).map_err(|error| {
            let text = nats_base::process::errno::error_text(&error);
            StartError(format!("rename {from} {to}: {text}"))
        })?;
    }
    Ok(())
}

/// Whether a directory of that name belongs to an account of this server. With a resolver, the
/// account need not be known yet.
fn is_account(server: &ServerCore, name: &str) -> bool {
    server.account(name).is_some()
        || (server.options().account_resolver.is_some() && is_public(KeyType::Account, name))
}

//! Reports the restrictions that apply to the traffic of leafnode remotes.

use nats_base::config::options::leafnode::RemoteLeafOptions;
use nats_base::credentials::credentials;
use nats_base::jwt::decode_user;
use nats_base::jwt::user::Permissions;
use nats_core::server::ServerCore;

/// Logs the restrictions on the traffic of a new remote, because JetStream fails silently if its
/// subjects are denied. A file that cannot be used is reported when the remote is dialed.
pub(super) fn log_restrictions(server: &ServerCore, remote: &RemoteLeafOptions) {
    let is_system = remote.local_account == server.system_account_name();
    for (direction, denied) in [("export", &remote.deny_exports), ("import", &remote.deny_imports)]
    {
        if is_system && !denied.is_empty() {
            log_notice!(
                server.log,
                "Remote for System Account uses restricted {direction} permissions"
            );
        }
    }

    let path = &remote.credentials;
    let content = nats_base::files::read_text(path).unwrap_or_default();
    let claims = credentials(&content).and_then(|(token, _)| decode_user(token).ok());
    if claims.is_some_and(|claims| claims.user.permissions != Permissions::default()) {
        let account = if is_system {
            "System Account".to_owned()
        } else {
            format!("Account {}", remote.local_account)
        };
        log_notice!(
            server.log,
            "LeafNode Remote for {account} uses credentials file {path:?} with restricted permissions"
        );
    }
}

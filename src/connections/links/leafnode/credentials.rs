//! The credentials files of remotes, and the restrictions that remotes have.

use nats_base::config::options::leafnode::RemoteLeafOptions;
use nats_base::jwt::decode_user;
use nats_base::jwt::user::Permissions;
use nats_core::server::ServerCore;

/// Extracts the JWT and the seed from a credentials file.
pub fn credentials(content: &str) -> Option<(&str, &str)> {
    let mut found = content.lines().scan(false, |behind_title, line| {
        let was =
            std::mem::replace(behind_title, line.starts_with("---") && line.contains("BEGIN"));
        Some((was, line.trim()))
    });
    let mut next = || {
        found.find(|(was, line)| *was && !line.is_empty() && !line.starts_with("---")).map(|f| f.1)
    };
    Some((next()?, next()?))
}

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
    let content = std::fs::read_to_string(path).unwrap_or_default();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_found_between_their_titles() {
        let file = "-----BEGIN NATS USER JWT-----\r\neyJ0.a.b\r\n------END NATS USER JWT------\r\n\r\n\
                    *** IMPORTANT ***\n\n-----BEGIN USER NKEY SEED-----\nSUAX\n\
                    ------END USER NKEY SEED------\n";
        assert_eq!(credentials(file), Some(("eyJ0.a.b", "SUAX")));
        assert_eq!(credentials("eyJ0.a.b"), None);
        assert_eq!(credentials("-----BEGIN NATS USER JWT-----\neyJ\n------END------\n"), None);
    }
}

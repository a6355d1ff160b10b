//! The response to `$SYS.REQ.USER.INFO`.

use crate::monitor::links::subject_lists;
use nats_base::config::options::auth::Permissions;
use nats_base::format::{is_default, nanos};
use nats_core::peers::ClientShared;
use nats_core::server::ServerCore;
use parser::compat::json_read::SubjectLists;
use serde::Serialize;
use std::time::{Duration, SystemTime};

#[derive(Serialize)]
struct ResponseLimits {
    max: i64,
    /// Nanoseconds.
    ttl: i64,
}

#[derive(Serialize)]
struct ShownPermissions {
    publish: SubjectLists,
    subscribe: SubjectLists,
    #[serde(skip_serializing_if = "Option::is_none")]
    responses: Option<ResponseLimits>,
}

impl ShownPermissions {
    fn of(permissions: &Permissions) -> ShownPermissions {
        let responses = permissions.responses.map(|responses| ResponseLimits {
            max: responses.max_messages,
            ttl: responses.expires.map_or(-1, nanos),
        });
        ShownPermissions {
            publish: permissions.publish.as_ref().map(subject_lists).unwrap_or_default(),
            subscribe: permissions.subscribe.as_ref().map(subject_lists).unwrap_or_default(),
            responses,
        }
    }
}

/// The reply to `$SYS.REQ.USER.INFO`.
#[derive(Serialize)]
pub(super) struct UserInfo {
    user: String,
    account: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    account_name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    user_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    permissions: Option<ShownPermissions>,
    /// In nanoseconds, but always a whole number of seconds.
    #[serde(skip_serializing_if = "is_default")]
    expires: i64,
}

impl UserInfo {
    /// Describes the user of a connection.
    pub(super) fn of(server: &ServerCore, client: &ClientShared) -> UserInfo {
        let details = client.details();
        let token = details.token.unwrap_or_default();
        let left = token.expires.and_then(|at| at.duration_since(SystemTime::now()).ok());
        let account = server.account(&details.account);
        UserInfo {
            user: details.user,
            account_name: account.map(|account| account.name_tag()).unwrap_or_default(),
            account: details.account,
            user_name: token.shown.name_tag,
            permissions: client.permissions().map(|p| ShownPermissions::of(p.configured())),
            expires: left.map_or(0, |left| nanos(Duration::from_secs(left.as_secs()))),
        }
    }
}

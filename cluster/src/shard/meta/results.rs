//! Assignments that a server could not carry out.
//!
//! The server reports the failure to the meta leader. The meta leader answers the client, and removes the asset if it
//! was only just created, so that a failed request leaves nothing behind. A new stream that found no room is first
//! retried in the clusters farther from its client.

use crate::meta::assignment::StreamAssignment;
use crate::meta::convergence::Asset;
use crate::meta::op::Op;
use crate::raft::Time;
use crate::shard::assets::Reply;
use crate::shard::{ClusterContext, ClusterState};
use bytes::Bytes;
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::shard::{Announcement, Level};
use jetstream::util::time::DateTime;
use serde::Deserialize;
use serde_json::{Value, json};

/// An asset that fails within this time after its creation is removed.
const NEW_FOR: Time = Time::from_secs(5);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Report {
    account: String,
    stream: String,
    consumer: String,
    #[serde(alias = "create_response", alias = "restore_response")]
    response: Option<Value>,
    is_update: bool,
    /// The group of the stream that failed. The reference does not send it.
    group: String,
}

impl Report {
    fn lacks_room(&self) -> bool {
        let code = self.response.as_ref().and_then(|response| response.pointer("/error/err_code"));
        [
            ErrorKind::InsufficientResources,
            ErrorKind::MemoryResourcesExceeded,
            ErrorKind::StorageResourcesExceeded,
        ]
        .into_iter()
        .any(|kind| code == json!(ApiError::from(kind)).get("err_code"))
    }
}

impl ClusterState {
    /// Logs a failure, and reports it to the meta leader if a client waits.
    pub(crate) fn report_failure(
        &mut self,
        asset: &Asset,
        error: ApiError,
        reply: Option<Reply>,
        cx: &mut ClusterContext<'_>,
    ) {
        cx.out.log(Level::Warn, &format!("JetStream cluster could not run {asset}: {error}"));
        self.control.failures.insert(asset.clone(), error.to_string());
        let Some(reply) = reply else { return };
        let is_update = reply.announcement != Announcement::Created;
        let mut report = json!({ "account": asset.account, "stream": asset.stream });
        let (kind, field, subject) = match &asset.consumer {
            None => ("stream", "create_response", "$SYS.JSC.STREAM.ASSIGNMENT.RESULT"),
            Some(name) => {
                report["consumer"] = name.as_str().into();
                ("consumer", "response", "$SYS.JSC.CONSUMER.ASSIGNMENT.RESULT")
            }
        };
        let kind = format!("io.nats.jetstream.api.v1.{kind}_create_response");
        report[field] = json!({ "type": kind, "error": error });
        report["is_update"] = is_update.into();
        report["group"] = reply.group.into();
        cx.out.send_system(subject, report.to_string().as_bytes());
    }

    /// Handles a failure report on the meta leader.
    pub(crate) fn assignment_failed(&mut self, report: &[u8], cx: &mut ClusterContext<'_>) {
        let Ok(report) = serde_json::from_slice::<Report>(report) else { return };
        let Some(stream) = self.meta.planned().stream(&report.account, &report.stream) else {
            return;
        };
        let now = cx.now;
        let is_new = |created: DateTime| {
            !report.is_update && now.saturating_since(created.to_timestamp()) < NEW_FOR
        };
        let (reply, removal) = if report.consumer.is_empty() {
            let failed = &stream.assignment.clone();
            // Each peer reports, also when the stream has been placed anew in the meantime.
            let committed = self.meta.assignments().stream(&report.account, &report.stream);
            let group = match committed {
                Some(committed) if report.group.is_empty() => &committed.assignment.group.name,
                _ => &report.group,
            };
            if !report.is_update && !group.is_empty() && *group != failed.group.name {
                return;
            }
            if is_new(failed.created) && report.lacks_room() && self.place_farther(failed, cx) {
                return;
            }
            // A restore can take any time, and clients cannot use its stream before it ends.
            let removes = is_new(failed.created) || failed.restore_state.is_some();
            let removal = StreamAssignment { reply: String::new(), ..(**failed).clone() };
            (failed.reply.clone(), removes.then_some(Op::RemoveStream(removal)))
        } else {
            let Some(failed) = stream.consumers.get(&report.consumer) else { return };
            let mut removal = (**failed).clone();
            let reply = std::mem::take(&mut removal.reply);
            (reply, is_new(failed.created).then_some(Op::RemoveConsumer(removal)))
        };
        if let Some(response) = report.response {
            self.send_response(&Bytes::from(reply), response.to_string().as_bytes(), cx);
        }
        self.propose_ops(removal.into_iter().collect(), cx);
    }

    /// Places a new stream again, in a cluster farther from its client. Returns whether one was found.
    fn place_farther(&mut self, failed: &StreamAssignment, cx: &mut ClusterContext<'_>) -> bool {
        let (config, full) = (&failed.stream.config, &failed.group.cluster);
        if config.placement.as_ref().is_some_and(|placement| !placement.cluster.is_empty()) {
            return false;
        }
        let nearest = self.nearest_clusters(&failed.client).into_iter();
        let farther: Vec<String> =
            nearest.skip_while(|other| other != full).filter(|other| other != full).collect();
        let Ok(group) = self.plan(|planner, _| planner.stream_group(config, &farther)) else {
            return false;
        };
        let text = format!(
            "Retrying cluster placement for stream '{} > {}' due to insufficient resources in cluster {full:?}",
            failed.account(),
            failed.name(),
        );
        cx.out.log(Level::Warn, &text);
        let removal = StreamAssignment { reply: String::new(), ..failed.clone() };
        let retry = StreamAssignment { group, created: cx.now.to_date_time(), ..failed.clone() };
        self.propose_ops(vec![Op::RemoveStream(removal), Op::AssignStream(retry)], cx);
        true
    }
}

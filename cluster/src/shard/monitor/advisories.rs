//! Advisories about leaders, quorums and members.

use super::info::ClusterView;
use crate::shard::ClusterContext;
use crate::shard::assets::Assets;
use jetstream::shard::{ClientId, GroupId, Outgoing};
use serde_json::{Value, json};

/// The kind of an advisory, and its subject below `$JS.EVENT.ADVISORY`.
struct Advisory<'a> {
    subject: &'a str,
    kind: &'a str,
}

impl Advisory<'_> {
    /// Publishes it in an account if the subject has interest. `fields` is called only then.
    fn publish(
        &self,
        account: &str,
        fields: impl FnOnce(&ClusterContext<'_>) -> Value,
        cx: &mut ClusterContext<'_>,
    ) {
        let Advisory { subject, kind } = self;
        let subject = format!("$JS.EVENT.ADVISORY.{subject}");
        if !cx.out.has_interest(account, subject.as_bytes()) {
            return;
        }
        let Value::Object(mut advisory) = fields(cx) else { return };
        advisory.insert("type".to_owned(), format!("io.nats.jetstream.advisory.v1.{kind}").into());
        advisory.insert("id".to_owned(), cx.random.id().into());
        advisory.insert("timestamp".to_owned(), json!(cx.now));
        if !cx.settings.domain.is_empty() {
            advisory.insert("domain".to_owned(), cx.settings.domain.clone().into());
        }
        let json = Value::Object(advisory).to_string();
        cx.out.send(account, ClientId::API, Outgoing::plain(subject.as_bytes(), json.as_bytes()));
    }
}

/// Publishes an advisory in the system account.
pub(crate) fn system(subject: &str, kind: &str, fields: Value, cx: &mut ClusterContext<'_>) {
    Advisory { subject, kind }.publish(&cx.settings.system_account, |_| fields, cx);
}

pub(crate) fn meta_leader_elected(assets: &Assets, cx: &mut ClusterContext<'_>) {
    let replicas = ClusterView::of(assets, cx).replica_infos(cx.meta.id(), cx.meta_members());
    let (leader, cluster) = (cx.own.to_string(), &cx.settings.cluster);
    let fields = json!({ "leader": leader, "replicas": replicas, "cluster": cluster });
    system("DOMAIN.LEADER_ELECTED", "domain_leader_elected", fields, cx);
}

pub(crate) fn leader_elected(id: GroupId, assets: &Assets, cx: &mut ClusterContext<'_>) {
    let leader = json!({ "leader": cx.settings.server_name });
    advise_group(id, "leader_elected", &leader, assets, cx);
}

pub(crate) fn quorum_lost(id: GroupId, assets: &Assets, cx: &mut ClusterContext<'_>) {
    advise_group(id, "quorum_lost", &json!({}), assets, cx);
}

/// Publishes an advisory about a group in its own account and in the system account.
fn advise_group(
    id: GroupId,
    event: &str,
    extra: &Value,
    assets: &Assets,
    cx: &mut ClusterContext<'_>,
) {
    let Some(asset) = assets.registry().get(id).map(|group| &group.asset) else {
        return;
    };
    let (token, stream) = (event.to_uppercase(), &asset.stream);
    let (subject, kind) = match &asset.consumer {
        None => (format!("STREAM.{token}.{stream}"), format!("stream_{event}")),
        Some(name) => (format!("CONSUMER.{token}.{stream}.{name}"), format!("consumer_{event}")),
    };
    let system = &cx.settings.system_account;
    for account in [&asset.account, system] {
        let fields = |cx: &ClusterContext<'_>| {
            let peers = cx.groups.raft(id).map_or(&[][..], |raft| &raft.members().peers);
            let mut fields = extra.clone();
            fields["stream"] = stream.as_str().into();
            fields["replicas"] = json!(ClusterView::of(assets, cx).replica_infos(id, peers));
            if let Some(name) = &asset.consumer {
                fields["consumer"] = name.as_str().into();
            }
            if account == system {
                fields["account"] = asset.account.as_str().into();
            }
            fields
        };
        Advisory { subject: &subject, kind: &kind }.publish(account, fields, cx);
    }
}

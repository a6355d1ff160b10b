//! Advisories about leaders, quorums and members.

use crate::shard::{ClusterContext, ClusterState};
use jetstream::shard::{ClientId, GroupId, Outgoing};
use serde_json::{Value, json};

impl ClusterState {
    /// Publishes an advisory in an account if the subject has interest. `fields` is called only then.
    fn advise(
        &mut self,
        account: &str,
        (subject, kind): (&str, &str),
        fields: impl FnOnce(&ClusterState) -> Value,
        cx: &mut ClusterContext<'_>,
    ) {
        let subject = format!("$JS.EVENT.ADVISORY.{subject}");
        if !cx.out.has_interest(account, subject.as_bytes()) {
            return;
        }
        let Value::Object(mut advisory) = fields(self) else { return };
        advisory.insert("type".to_owned(), format!("io.nats.jetstream.advisory.v1.{kind}").into());
        advisory.insert("id".to_owned(), self.random.id().into());
        advisory.insert("timestamp".to_owned(), json!(cx.now));
        if !self.settings.domain.is_empty() {
            advisory.insert("domain".to_owned(), self.settings.domain.clone().into());
        }
        let json = Value::Object(advisory).to_string();
        cx.out.send(account, ClientId::API, Outgoing::plain(subject.as_bytes(), json.as_bytes()));
    }

    /// Publishes an advisory in the system account.
    pub(crate) fn advise_system(
        &mut self,
        subject: &str,
        kind: &str,
        fields: Value,
        cx: &mut ClusterContext<'_>,
    ) {
        let system = self.settings.system_account.clone();
        self.advise(&system, (subject, kind), |_| fields, cx);
    }

    pub(crate) fn advise_meta_leader(&mut self, cx: &mut ClusterContext<'_>) {
        let replicas = self.replica_infos(self.meta.id, self.meta_members(), cx.time);
        let (leader, cluster) = (self.own.to_string(), &self.settings.cluster);
        let fields = json!({ "leader": leader, "replicas": replicas, "cluster": cluster });
        self.advise_system("DOMAIN.LEADER_ELECTED", "domain_leader_elected", fields, cx);
    }

    pub(crate) fn advise_leader(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let leader = json!({ "leader": self.settings.server_name });
        self.advise_group(id, "leader_elected", &leader, cx);
    }

    pub(crate) fn advise_quorum_lost(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        self.advise_group(id, "quorum_lost", &json!({}), cx);
    }

    /// Publishes an advisory about a group in its own account and in the system account.
    fn advise_group(
        &mut self,
        id: GroupId,
        event: &str,
        extra: &Value,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(asset) = self.control.assets.get(id).map(|group| group.asset.clone()) else {
            return;
        };
        let (token, stream) = (event.to_uppercase(), &asset.stream);
        let (subject, kind) = match &asset.consumer {
            None => (format!("STREAM.{token}.{stream}"), format!("stream_{event}")),
            Some(name) => {
                (format!("CONSUMER.{token}.{stream}.{name}"), format!("consumer_{event}"))
            }
        };
        let (system, now) = (self.settings.system_account.clone(), cx.time);
        for account in [&asset.account, &system] {
            let fields = |cluster: &ClusterState| {
                let peers = cluster.groups.raft(id).map_or(&[][..], |raft| &raft.members().peers);
                let mut fields = extra.clone();
                fields["stream"] = stream.as_str().into();
                fields["replicas"] = json!(cluster.replica_infos(id, peers, now));
                if let Some(name) = &asset.consumer {
                    fields["consumer"] = name.as_str().into();
                }
                if *account == system {
                    fields["account"] = asset.account.as_str().into();
                }
                fields
            };
            self.advise(account, (&subject, &kind), fields, cx);
        }
    }
}

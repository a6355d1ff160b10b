//! Deliberate differences that only clusters show.

use super::{Deliberate, Effect, filters};
use crate::comparison::context::number;
use crate::mode::Mode;
use crate::programs::{Action, Step, User};
use serde_json::{Value, json};

pub(super) const TABLE: &[Deliberate] = &[
    Deliberate {
        sentence: "a request has one audit advisory",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let is_further =
                at.path.ends_with("API/1") || at.path.ends_with("API/2") || cx.is("ACCOUNT.PURGE");
            at.has("ADVISORY.API")
                && (at.path.ends_with("/request") || (is_further && at.left.is_none()))
        },
    },
    Deliberate {
        sentence: "Followers show the state that their group has committed",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |_, at| at.has("/follower/") && at.has("state/") && at.left.is_none(),
    },
    Deliberate {
        sentence: "A publish gets the same reply in a cluster as on one server",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| cx.is("publish") && at.has("reply/0/body/error/"),
    },
    Deliberate {
        sentence: "A replicated stream recognises a duplicate before it checks expected sequences",
        effect: Effect::Shows,
        modes: &[Mode::Replicas],
        applies: |cx, at| {
            cx.is("publish")
                && at.path == "reply/0/body/error"
                && cx.right["reply"][0]["body"]["duplicate"] == true
        },
    },
    Deliberate {
        sentence: "A restored consumer has no advisory of its creation",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| cx.is("backup") && at.has("CONSUMER.CREATED") && at.left.is_none(),
    },
    Deliberate {
        sentence: "A replicated stream in memory starts anew after a restart of all its servers",
        effect: Effect::Lasts,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let is_first = at.path == "state/A/state/first_seq"
                && at.left == Some(0.into())
                && at.right == Some(1.into());
            let is_repeated = at.has("CONSUMER.CREATED.A.") && at.right.is_none();
            cx.is("restart")
                && cx.stream_config("A")["storage"] == "memory"
                && (is_first || is_repeated)
        },
    },
    Deliberate {
        sentence: "The status that ends a pull request follows its messages",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let list: Vec<_> =
                at.path.split('/').take(if at.has("messages/") { 2 } else { 1 }).collect();
            let [left, right] = [cx.left, cx.right].map(|side| pulled(side, &list.join("/")));
            left.is_some() && left == right
        },
    },
    Deliberate {
        sentence: "an update that changes nothing has no advisory",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| at.left.is_none() && at.has("STREAM.UPDATED") && cx.is_idle_update(),
    },
    Deliberate {
        sentence: "with `discard: new` refuses a message that would replace one of its subject",
        effect: Effect::Diverges,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let is_refused = at.right.as_ref().is_some_and(|error| error["err_code"] == 10077);
            let count =
                |observation: &Value| observation["state"]["A"]["state"]["messages"].as_u64();
            is_refused && at.left.is_none() && count(cx.left) <= count(cx.right)
        },
    },
    Deliberate {
        sentence: "The consumers of mirrors and sources have advisories in a cluster too",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |_, at| at.has("events/") && at.has(".JS_") && at.right.is_none(),
    },
    Deliberate {
        sentence: "A replicated consumer has no `last_active` after a restart",
        effect: Effect::Lasts,
        modes: &[Mode::GoCluster],
        applies: |cx, at| cx.is("restart") && at.has("last_active") && at.left.is_none(),
    },
    Deliberate {
        sentence: "A replicated consumer's `delivered.stream_seq` stays at its last delivery",
        effect: Effect::Lasts,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let is_at_delivered = [cx.left, cx.right].into_iter().all(|side| {
                let state = &side["state"][at.asset()];
                state["num_ack_pending"] == 0
                    && state["ack_floor"]["stream_seq"] == state["delivered"]["stream_seq"]
            });
            let is_floor = at.has("ack_floor/stream_seq")
                && (is_at_delivered || cx.config(at)["ack_policy"] == "none");
            (at.has("delivered/stream_seq") || is_floor)
                && !at.is_left_ahead()
                && !filters(cx.config(at)).is_null()
        },
    },
    Deliberate {
        sentence: "A consumer's `_nats.req.level` is the same in a cluster as on one server",
        effect: Effect::Diverges,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let timeout = cx.step.fields().and_then(|it| it.get("priority_timeout")?.as_i64());
            let pauses = cx.step.sends("pause_until")
                || cx.holder_of(at, "/metadata/")["pause_until"].is_string();
            cx.creates_consumer()
                && at.has("config/metadata/_nats.req.level")
                && (pauses || timeout.is_some_and(i64::is_negative))
        },
    },
    Deliberate {
        sentence: "Another server than an importer's notices the end of its pull subscription only if that begins with `_INBOX`",
        effect: Effect::Diverges,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            cx.is("unsubscribe")
                && cx.step.by == User::Guest
                && at.has("num_waiting")
                && at.is_left_ahead()
        },
    },
    Deliberate {
        sentence: "An update of a consumer has no advisory",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let consumer = at.asset().strip_prefix("ADVISORY.CONSUMER.CREATED.");
            let before = consumer.zip(cx.history.last()).map(|(name, it)| &it["state"][name]);
            (cx.creates_consumer() || cx.is("CONSUMER.PAUSE"))
                && at.left.is_none()
                && before.is_some_and(|it| it.is_object() && it["cluster"]["replicas"].is_null())
        },
    },
    Deliberate {
        sentence: "Deleting a stream sends an advisory for each of its consumers",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            (cx.is("STREAM.DELETE") || cx.is("backup"))
                && at.asset().starts_with("ADVISORY.CONSUMER.DELETED.")
                && at.path.ends_with(at.asset())
                && at.right.is_none()
        },
    },
    Deliberate {
        sentence: "After a reset, an acknowledgement is confirmed only once the consumer has passed its message again",
        effect: Effect::Diverges,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let has_reset = |step: &Step| {
                matches!(&step.action, Action::Api { on, .. } if on == at.asset())
                    && step.call() == "CONSUMER.RESET"
            };
            cx.is("ack")
                && at.has("ack_floor/last_active")
                && at.left.is_none()
                && cx.left["reply"].is_null()
                && cx.holder_of(at, "/ack_floor/")["delivered"]["consumer_seq"] == 0
                && cx.steps().any(has_reset)
        },
    },
    Deliberate {
        sentence: "A delivery with `ack_policy: none` does not set `ack_floor.last_active`",
        effect: Effect::Lasts,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            at.has("ack_floor/last_active")
                && at.left.is_none()
                && cx.config(at)["ack_policy"] == "none"
                && cx.stream_config("A")["retention"] == "interest"
                && cx.has_delivered_without_acks()
        },
    },
    Deliberate {
        sentence: "A replicated stream's change to `interest` retention always shows as `cluster.desired`",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            cx.is("STREAM.UPDATE")
                && !at.path.starts_with("state/")
                && at.path.ends_with("cluster/desired")
                && at.right.is_none()
                && at.left.as_ref().is_some_and(|it| it["origin"]["retention"] == "limits")
        },
    },
    Deliberate {
        sentence: "A change to `limits` retention applies at once, and cannot be cancelled",
        effect: Effect::Diverges,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            cx.is("STREAM.UPDATE")
                && at.has("desired/origin/retention")
                && at.left.is_none()
                && at.right == Some("interest".into())
        },
    },
    Deliberate {
        sentence: "A leader that is elected within a second of an update can repeat its audit advisory",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let is_update = |event: &Value| {
                event["subject"].as_str().is_some_and(|it| it.starts_with("$JS.API.STREAM.UPDATE."))
            };
            let is_last = at.right.is_none() && at.left.as_ref().is_some_and(is_update);
            // The extra advisory sorts before the step-down's own, and shifts the list. The rest
            // must be equal.
            let [ours, theirs] =
                [cx.left, cx.right].map(|side| side["events"]["ADVISORY.API"].as_array());
            let is_first = ours.zip(theirs).is_some_and(|(ours, theirs)| {
                ours.first().is_some_and(is_update) && ours.iter().skip(1).eq(theirs)
            });
            cx.is("STREAM.LEADER.STEPDOWN") && at.asset() == "ADVISORY.API" && (is_last || is_first)
        },
    },
    Deliberate {
        sentence: "A restore does not repeat a push consumer's deliveries",
        effect: Effect::Lasts,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let before = cx.history.last().map_or(&Value::Null, |it| &it["state"]["A.P"]);
            let last = before["delivered"]["stream_seq"].as_u64();
            let is_repeated = |message: &Value| {
                number(&message["reply_to"]["stream_seq"]).is_some_and(|it| Some(it) <= last)
            };
            let theirs = cx.right["messages"]["Owner push.A.P"].as_array();
            cx.is("backup")
                && at.left.is_none()
                && (at.path == "state/A.P/delivered/last_active"
                    || at.path == "messages/Owner push.A.P")
                && theirs.is_some_and(|it| it.iter().all(is_repeated))
        },
    },
    Deliberate {
        sentence: "Expired messages do not move a replicated consumer's `delivered.stream_seq`",
        effect: Effect::Lasts,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            cx.step.sends("max_age")
                && at.has("delivered/stream_seq")
                && !at.is_left_ahead()
                && cx.previous(at) == at.left.as_ref()
                && at.right.as_ref().and_then(Value::as_u64)
                    < cx.stream_numbers("A", "first_seq")[1]
        },
    },
    Deliberate {
        sentence: "A consumer that is scaled down to one replica can lose its `last_active`",
        effect: Effect::Lasts,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            cx.creates_consumer()
                && cx.step.sends("num_replicas")
                && at.path.ends_with("/last_active")
                && at.left.is_none()
                && cx.config(at)["num_replicas"] == 1
        },
    },
    Deliberate {
        sentence: "A pause has one advisory",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let Some(name) = at.asset().strip_prefix("ADVISORY.CONSUMER.PAUSE.") else {
                return false;
            };
            let before = cx.history.last().map(|it| &it["state"][name]);
            (cx.creates_consumer() || (cx.is("CONSUMER.PAUSE") && at.path.ends_with("/1")))
                && at.left.is_none()
                && before.is_some_and(|it| it.is_object() && it["cluster"]["replicas"].is_null())
        },
    },
    Deliberate {
        sentence: "The reply to a change to `limits` retention can show `cluster.desired`",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            cx.is("STREAM.UPDATE")
                && cx.step.sends("retention")
                && at.is_in_reply()
                && at.path.ends_with("cluster/desired")
                && at.right.is_none()
                && cx.left["reply"][0]["body"]["config"]["retention"] == "limits"
                && !cx.is_idle_update()
        },
    },
    Deliberate {
        sentence: "The `ack_floor` of a new replicated consumer is 0",
        effect: Effect::Lasts,
        modes: &[Mode::Replicas],
        applies: |cx, at| {
            cx.creates_consumer() && at.has("ack_floor/stream_seq") && at.right == Some(0.into())
        },
    },
    Deliberate {
        sentence: "The audit advisory of a replicated purge or message deletion lacks the request",
        effect: Effect::Shows,
        modes: &[Mode::Replicas],
        applies: |cx, at| {
            (cx.is("STREAM.PURGE") || cx.is("STREAM.MSG.DELETE"))
                && at.path.ends_with("/request")
                && at.right.is_none()
        },
    },
    Deliberate {
        sentence: "The `Nats-Request-Info` of an import does not count towards `max_msg_size` or `max_bytes`",
        effect: Effect::Diverges,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let config = cx.stream_config("A");
            let bytes = cx.left["state"]["A"]["state"]["bytes"].as_i64();
            let fits = match cx.error_codes() {
                [None, Some(10054)] => published_size(cx.step)
                    .is_some_and(|size| Some(size) <= config["max_msg_size"].as_u64()),
                [None, Some(10077)] => {
                    let [before, now, _] = cx.stream_numbers("A", "messages");
                    cx.right["reply"][0]["body"]["error"]["description"] == "maximum bytes exceeded"
                        && now > before
                        && bytes <= config["max_bytes"].as_i64()
                }
                _ => false,
            };
            cx.is("publish") && cx.step.by == User::Guest && at.path == "reply/0/body/error" && fits
        },
    },
    Deliberate {
        sentence: "The `Nats-Rollup` that a schedule gets counts towards `max_msg_size`",
        effect: Effect::Diverges,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let limit = cx.stream_config("A")["max_msg_size"].as_u64();
            let room = limit
                .zip(published_size(cx.step))
                .and_then(|(limit, size)| limit.checked_sub(size));
            cx.step.sends("Nats-Schedule")
                && at.path == "reply/0/body/error"
                && cx.error_codes() == [Some(10054), None]
                && room.is_some_and(|room| room < "Nats-Rollup: sub\r\n".len() as u64)
        },
    },
    Deliberate {
        sentence: "An update of a work queue's consumer is refused for overlapping filters first",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let theirs = cx.right["reply"][0]["body"]["error"]["description"].as_str();
            cx.creates_consumer()
                && at.is_in_reply()
                && at.has("/error/")
                && cx.error_codes() == [Some(10100), Some(10012)]
                && theirs.is_some_and(|text| text.ends_with("can not be updated"))
        },
    },
    Deliberate {
        sentence: "A consumer that a work queue has refused stays absent after a restart",
        effect: Effect::Diverges,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let mut steps = cx.earlier.iter().zip(cx.history);
            cx.is("restart")
                && at.path.strip_prefix("state/") == Some(at.asset())
                && at.left.is_none()
                && cx.previous(at).is_none()
                && steps.any(|(step, seen)| {
                    let code = seen["reply"][0]["body"]["error"]["err_code"].as_u64();
                    matches!(&step.action, Action::Consumer { on, .. } if on == at.asset())
                        && matches!(code, Some(10099 | 10100))
                })
        },
    },
    Deliberate {
        sentence: "A consumer inherits a `max_ack_pending` below -1 unchanged",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let limit = &cx.stream_config("A")["consumer_limits"]["max_ack_pending"];
            at.path.ends_with("config/max_ack_pending")
                && limit.as_i64().is_some_and(|limit| limit < -1)
                && at.left.as_ref() == Some(limit)
                && at.right == Some(json!(-1))
        },
    },
    Deliberate {
        sentence: "The reply to a stream's update counts all its consumers",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let Action::Stream { on, .. } = &cx.step.action else { return false };
            let states = cx.right["state"].as_object().into_iter().flatten();
            let consumers = states.filter(|(_, it)| it["stream_name"] == on.as_str());
            let smaller = consumers.filter(|(_, it)| it["cluster"]["replicas"] != 2).count();
            let missing = at.excess().and_then(|excess| usize::try_from(excess).ok());
            cx.is("STREAM.UPDATE")
                && at.is_in_reply()
                && at.path.ends_with("state/consumer_count")
                && missing.is_some_and(|missing| missing <= smaller)
        },
    },
    Deliberate {
        sentence: "The reply to a repeated creation of a stream has `leader_since`",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            cx.is("STREAM.CREATE")
                && at.is_in_reply()
                && at.path.ends_with("cluster/leader_since")
                && at.right.is_none()
                && cx.is_idle_update()
        },
    },
    Deliberate {
        sentence: "A source whose stream does not exist shows error 10059 at once",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            let source = cx.holder_of(at, "/error");
            let part = if at.path.starts_with("neighbour/") && source["external"].is_null() {
                "neighbour"
            } else {
                "state"
            };
            at.has("/sources/")
                && at.right.is_none()
                && at.left.as_ref().is_some_and(|error| error["err_code"] == 10059)
                && source["name"].as_str().is_some_and(|name| cx.right[part][name].is_null())
        },
    },
];

/// Returns the deliveries in a list of messages, if it also has one status.
fn pulled<'a>(observation: &'a Value, list: &str) -> Option<Vec<&'a Value>> {
    let messages = observation.pointer(&format!("/{list}"))?.as_array()?;
    let deliveries: Vec<_> = messages.iter().filter(|it| it["reply_to"].is_object()).collect();
    (!deliveries.is_empty() && deliveries.len() + 1 == messages.len()).then_some(deliveries)
}

/// Returns the size of the header block and payload that a step publishes.
fn published_size(step: &Step) -> Option<u64> {
    let Action::Publish { payload, headers, .. } = &step.action else { return None };
    let mut size = if headers.is_empty() { 0 } else { "NATS/1.0\r\n\r\n".len() };
    for (name, value) in headers {
        size += name.len() + value.as_str()?.len() + ": \r\n".len();
    }
    u64::try_from(size + payload.len()).ok()
}

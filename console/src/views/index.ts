// Which views there are, and for whom.
import type { FunctionComponent } from "preact";
import type { Session } from "../nats/session";
import { route } from "../ui/route";
import { Buckets, ObjectStores } from "./buckets/list";
import { Bucket, Key } from "./buckets/keys";
import { Objects } from "./buckets/objects";
import { Consumer } from "./consumers/consumer";
import { Connections } from "./core/connections";
import { Messaging } from "./core/messaging";
import { Services } from "./core/services";
import { MessageView } from "./messages/message";
import { Overview } from "./overview";
import { Streams } from "./streams/list";
import { Stream } from "./streams/stream";
import { Accounts } from "./system/accounts";
import { Balance } from "./system/balance";
import { Cluster } from "./system/cluster";

/** An entry of the navigation, which leads to the first of its views. */
interface Area {
  title: string;
  views: Record<string, FunctionComponent>;
}

const CORE: Area[] = [
  { title: "Messaging", views: { messaging: Messaging } },
  { title: "Services", views: { services: Services } },
  { title: "Connections", views: { connections: Connections } },
];
const TENANT: Area[] = [
  { title: "Overview", views: { "": Overview } },
  { title: "Streams", views: { streams: Streams, stream: Stream, message: MessageView, consumer: Consumer } },
  { title: "Key-value", views: { buckets: Buckets, bucket: Bucket, key: Key } },
  { title: "Objects", views: { stores: ObjectStores, objects: Objects } },
  ...CORE,
];
const SYSTEM: Area[] = [
  { title: "Cluster", views: { cluster: Cluster, "": Cluster } },
  { title: "Accounts", views: { accounts: Accounts } },
  { title: "Balancing", views: { balance: Balance } },
  ...CORE,
];

export const areasOf = (session: Session) => (session.isSystem ? SYSTEM : TENANT);

export function currentView(session: Session) {
  const [name = ""] = route().view.split("/");
  const area = areasOf(session).find((it) => Object.hasOwn(it.views, name));
  return area && { area, View: area.views[name]! };
}

import { type StreamInfo, streamInfo } from "../../nats/assets";
import { isMissing } from "../../nats/errors";
import { ago, count, size } from "../../text/format";
import { Action } from "../../ui/change";
import { Configuration } from "../../ui/editor";
import { Link, Tabs, Tile, Title, Usage } from "../../ui/layout";
import { Loaded, useQuery } from "../../ui/query";
import { parameter } from "../../ui/route";
import { Consumers } from "../consumers/list";
import { Messages } from "../messages/list";
import { Publish } from "../messages/publish";
import { Tail } from "../messages/tail";
import { DeleteStream, EditStream, PurgeStream, STREAM_SETTINGS } from "./changes";
import { StreamNotices } from "./notices";
import { Guarantees, Replicas, Sources } from "./replication";
import { Subjects } from "./subjects";

export function Stream() {
  const stream = parameter("stream");
  const query = useQuery((session) => streamInfo(session, stream), [stream]);
  const info = query.result?.value;
  const isQueue = info && info.config.retention !== "limits";
  const subject = info?.config.subjects?.[0]?.replace(/[*>].*/, "");
  return (
    <>
      <Title name={stream} path={[<Link to="streams">Streams</Link>]}>
        {info && (
          <>
            {subject !== undefined && (
              <Action label="Publish" title="Publish a message">
                <Publish stream={stream} start={{ subject }} isBound isSilent={Boolean(info.config.no_ack)} />
              </Action>
            )}
            <Action label="Edit" title={`Edit ${stream}`}>
              <EditStream original={info.config} />
            </Action>
            <Action label="Purge" title={`Purge ${stream}`} style="danger">
              <PurgeStream stream={stream} />
            </Action>
            <Action label="Delete" title={`Delete ${stream}`} style="danger">
              <DeleteStream info={info} />
            </Action>
          </>
        )}
      </Title>
      <StreamNotices stream={stream} info={info} />
      <Loaded query={query}>{(info) => <Figures {...info} />}</Loaded>
      {!isMissing(query.error) && (
        <Tabs
          keep={{ stream }}
          tabs={{
            Messages: <Messages stream={stream} isQueue={isQueue} />,
            "Live tail": <Tail stream={stream} isQueue={isQueue} />,
            Consumers: <Consumers stream={stream} />,
            Subjects: info && <Subjects info={info} />,
            Replication: info && (
              <>
                <Replicas kind="stream" names={[stream]} cluster={info.cluster} />
                <Sources info={info} />
                <Guarantees info={info} />
              </>
            ),
            Configuration: info && <Configuration config={info.config} settings={STREAM_SETTINGS} />,
          }}
        />
      )}
    </>
  );
}

function Figures({ state, config, disk_bytes: disk, remote, cluster }: StreamInfo) {
  return (
    <div class="tiles">
      <Usage title="Messages" used={state.messages} limit={config.max_msgs} show={count} />
      <Usage title="Size" used={state.bytes} limit={config.max_bytes} show={size} />
      {disk !== undefined && (
        <Tile title="On disk" value={size(disk)}>
          {cluster?.replicas ? "on its leader, " : ""}as last measured
        </Tile>
      )}
      {remote && (
        <Tile title="In remote storage" value={size(remote.bytes)}>
          blocks: {count(remote.blocks)}
          {remote.blocks > 0 && `, up to sequence ${String(remote.last_seq)}`}
        </Tile>
      )}
      <Tile title="Last message" value={ago(state.last_ts)}>
        sequence {String(state.last_seq)}
      </Tile>
      <Tile title="Consumers" value={count(state.consumer_count)}>
        {config.retention} retention
      </Tile>
    </div>
  );
}

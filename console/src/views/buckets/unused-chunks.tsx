import { QUIET_SECONDS, type Unused, findUnused, removeUnused } from "../../nats/unused-chunks";
import { nats } from "../../text/command";
import { count, localTime, many } from "../../text/format";
import { Action, Change } from "../../ui/change";
import { useShell } from "../../ui/context";
import { Card } from "../../ui/layout";
import { Loaded, ONCE, useQuery } from "../../ui/query";
import { Table } from "../../ui/table";

export function UnusedChunks({ bucket }: { bucket: string }) {
  const { refresh } = useShell();
  const query = useQuery((session, signal) => findUnused(session, bucket, signal), [bucket], ONCE);
  const quiet = query.result?.value.uploads.filter((it) => it.isQuiet) ?? [];
  const remove = quiet.length > 0 && (
    <Action label="Remove" title="Remove unused chunks" style="danger">
      <Remove bucket={bucket} uploads={quiet} />
    </Action>
  );
  return (
    <Card title="Chunks that belong to no object" aside={remove}>
      <Loaded query={query}>
        {({ total, uploads }) => (
          <>
            <Table
              rows={uploads}
              empty="Every chunk belongs to an object."
              columns={[
                ["Subject", (it) => it.subject],
                ["State", (it) => (it.isQuiet ? "Unused" : "May still be uploading")],
                ["Last chunk", (it) => localTime(it.time)],
                ["Chunks", (it) => count(it.chunks), "number"],
              ]}
            />
            <div class="foot">
              <span>
                {uploads.length < total && `These are ${count(uploads.length)} of ${many(total, "upload")}. `}
                Chunks count as unused when their upload has sent nothing for {QUIET_SECONDS} s.
              </span>
              <button type="button" class="link" onClick={refresh}>
                Refresh
              </button>
            </div>
          </>
        )}
      </Loaded>
    </Card>
  );
}

function Remove({ bucket, uploads }: { bucket: string; uploads: Unused[] }) {
  return (
    <Change
      verb="Remove"
      confirm={bucket}
      command={uploads
        .map((it) => nats("stream purge", [`OBJ_${bucket}`], `--subject=${it.subject}`))
        .join("\n")}
      run={(session, signal) => removeUnused(session, bucket, uploads, signal)}
      done={(removed) => `Removed ${many(removed, "chunk")}.`}
    >
      <p>
        This permanently removes the chunks of {many(uploads.length, "upload")}. If such an upload is only
        paused and continues later, its object will be corrupt.
      </p>
    </Change>
  );
}

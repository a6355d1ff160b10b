// Reads a stream by message get alone. It creates no consumer, so looking takes nothing from a work queue
// and holds nothing in an interest stream.
import { decode, fromBase64 } from "../text/bytes";
import type { Int } from "../text/json";
import { ApiError, NO_MESSAGE, NoResponders, Refusal } from "./errors";
import { type Stored, readHeaders } from "./message";
import { type Session, jsonDraft, readReply } from "./session";
import { pattern } from "./subjects";

interface Get {
  seq?: bigint;
  start_time?: string;
  next_by_subj?: string;
  last_by_subj?: string;
}
interface Got {
  message: { subject: string; seq: Int; time: string; hdrs?: string; data?: string };
}

/** How many neighbouring sequences are asked for at once. */
const WINDOW = 16n;
const DIRECT_HEADERS = /^Nats-(Stream|Subject|Sequence|Time-Stamp)$/;

export class Reader {
  /** Reads the messages of `stream` whose subjects match `filter`. */
  constructor(
    private session: Session,
    private stream: string,
    private filter = ">",
  ) {}

  /** The first message at or after a sequence. */
  next(seq: bigint) {
    return this.#get({ seq, next_by_subj: this.filter });
  }

  /** The first message at or after a time. */
  since(time: string) {
    return this.#get({ start_time: time, next_by_subj: this.filter });
  }

  last() {
    return this.#get({ last_by_subj: this.filter });
  }

  async at(sequence: bigint) {
    const message = await this.next(sequence);
    return message?.sequence === sequence ? message : undefined;
  }

  /** The messages from a sequence on, oldest first. */
  async *forward(from = 1n): AsyncGenerator<Stored> {
    for (let message; (message = await this.next(from));) {
      yield message;
      from = message.sequence + 1n;
      if (this.filter !== ">") continue;
      for (const neighbour of await this.#window(from, from + WINDOW - 1n)) {
        yield neighbour;
        from = neighbour.sequence + 1n;
      }
    }
  }

  /**
   * The messages from a sequence down to `floor`, newest first. The API only looks forward, so this tries
   * ever larger ranges and halves them: a gap costs requests in proportion to its logarithm.
   */
  async *backward(from?: bigint, floor = 1n): AsyncGenerator<Stored> {
    const first = await this.next(floor);
    const last = first && (await this.last());
    if (!first || !last) return;
    let high = from !== undefined && from < last.sequence ? from : last.sequence;
    for (let span = WINDOW; high >= first.sequence; span *= 2n) {
      const low = high - span < first.sequence ? first.sequence : high - span + 1n;
      yield* this.#descend(low, high);
      high = low - 1n;
    }
  }

  async *#descend(low: bigint, high: bigint): AsyncGenerator<Stored> {
    if (high - low < WINDOW) return yield* (await this.#window(low, high)).reverse();
    const first = await this.next(low);
    if (!first || first.sequence > high) return;
    const middle = (first.sequence + high) / 2n;
    yield* this.#descend(middle + 1n, high);
    yield* this.#descend(first.sequence + 1n, middle);
    yield first;
  }

  /** The messages of a short range, oldest first. */
  async #window(low: bigint, high: bigint): Promise<Stored[]> {
    if (this.filter === ">") {
      const gets = Array.from({ length: Number(high - low) + 1 }, (_, n) =>
        this.#get({ seq: low + BigInt(n) }),
      );
      return (await Promise.all(gets)).filter((message) => message !== undefined);
    }
    const found = [];
    while (low <= high) {
      const message = await this.next(low);
      if (!message || message.sequence > high) break;
      found.push(message);
      low = message.sequence + 1n;
    }
    return found;
  }

  /** Asks the leader, or any replica if the login may only use direct gets. */
  async #get(request: Get): Promise<Stored | undefined> {
    pattern(this.filter);
    try {
      const { message } = await this.session.api<Got>("STREAM.MSG.GET", [this.stream], request);
      const data = fromBase64(message.data ?? "");
      const headers = readHeaders(
        decode(fromBase64(message.hdrs ?? ""))
          .split("\r\n")
          .slice(1),
      );
      return {
        subject: message.subject,
        sequence: BigInt(message.seq),
        time: message.time,
        headers,
        data,
        size: data.length,
      };
    } catch (error) {
      if (error instanceof ApiError && error.code === NO_MESSAGE) return undefined;
      if (!(error instanceof Refusal)) throw error;
      return this.#getDirect(request).catch((second) => {
        const isUnavailable =
          second instanceof NoResponders || (second instanceof Refusal && second.operation === "publish");
        throw isUnavailable ? error : second;
      });
    }
  }

  async #getDirect(request: Get): Promise<Stored | undefined> {
    const subject = `$JS.API.DIRECT.GET.${this.stream}`;
    const isOneSubject = request.last_by_subj && !/[*>]/.test(this.filter);
    const [reply] = await this.session.requests.send(
      isOneSubject ? jsonDraft(`${subject}.${this.filter}`) : jsonDraft(subject, request),
    );
    if (reply.status === 404) return undefined;
    if (reply.status === 403)
      throw Refusal.of("subscribe", this.filter, ". Enter a subject that it may read.");

    // The server adds its headers after those of the publisher, who could forge them.
    const added = (name: string) => reply.headers.findLast(([it]) => it === `Nats-${name}`)?.[1] ?? "";
    if (!added("Sequence")) {
      if (reply.status === 0 && reply.headers.length === 0) readReply(reply);
      throw new Error(`The reply on ${subject} cannot be read (status ${reply.status}).`);
    }
    const headers = reply.headers.filter(([name]) => !DIRECT_HEADERS.test(name));
    return {
      ...reply,
      headers,
      subject: added("Subject"),
      sequence: BigInt(added("Sequence")),
      time: added("Time-Stamp"),
    };
  }
}

// A subscription that a busy subject cannot flood. A browser cannot slow a WebSocket down, so the server
// is told to end the subscription after a number of messages, and that allowance is renewed each second.
import type { Subscription } from "@nats-io/nats-core";
import { Refusal } from "./errors";
import { type Message, abridged, fromWire } from "./message";
import type { Session } from "./session";
import { sendable } from "./subjects";

export const MAX_PER_SECOND = 200;
export const MAX_KEPT = 100;

export class Tap {
  /** The latest messages, newest first, each with its number. */
  kept: (Message & { number: number })[] = [];
  received = 0;
  /** For how long it has not listened, because the allowance was spent or the connection was down. */
  skippedMs = 0;
  error?: Error;
  isStopped = false;
  /** Called once a second, and when the tap stops. */
  onChange = () => {};
  #subscription: Subscription;
  #timer: number;
  #deafSince?: number;

  constructor(
    private session: Session,
    readonly subject: string,
  ) {
    this.#subscription = this.#subscribe();
    this.#timer = setInterval(() => {
      if (this.error || session.state === "closed") return this.stop();
      this.#renew();
      this.onChange();
    }, 1000);
  }

  stop() {
    this.isStopped = true;
    clearInterval(this.#timer);
    this.#unsubscribe();
    this.onChange();
  }

  /** Renews the allowance. */
  #renew() {
    const now = performance.now();
    this.skippedMs += now - (this.#deafSince ?? now);
    if (this.session.state !== "connected") {
      // The client library would subscribe again without the allowance.
      this.#unsubscribe();
      this.#deafSince = now;
      return;
    }

    this.#deafSince = undefined;
    const subscription = this.#subscription;
    if (subscription.isClosed()) {
      this.#subscription = this.#subscribe();
      return;
    }

    // If the old allowance is spent by the time the server confirms the new one, it may have come too late.
    const old = subscription.getMax()!;
    subscription.unsubscribe(subscription.getReceived() + MAX_PER_SECOND);
    const giveUp = () => {
      if (subscription.isClosed()) return;
      subscription.unsubscribe();
      this.#deafSince = now;
    };
    this.session.connection.flush().then(() => subscription.getReceived() >= old && giveUp(), giveUp);
  }

  #unsubscribe() {
    if (!this.#subscription.isClosed()) this.#subscription.unsubscribe();
  }

  #subscribe(): Subscription {
    return this.session.connection.subscribe(sendable(this.subject), {
      max: MAX_PER_SECOND,
      callback: (error, msg) => {
        if (error) {
          this.error = Refusal.of("subscribe", this.subject);
          return;
        }
        if (this.#subscription.getReceived() === this.#subscription.getMax())
          this.#deafSince = performance.now();
        this.received += 1;
        this.kept = [
          { ...abridged(fromWire(msg)), number: this.received },
          ...this.kept.slice(0, MAX_KEPT - 1),
        ];
      },
    });
  }
}

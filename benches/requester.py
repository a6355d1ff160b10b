"""Blocking requests with retries for the scripts beside this file, on the official client nats-py.

The scripts leave the bulk of their load to `loadgen`, because Python would take the servers' processors.
"""

import asyncio
import collections
import contextlib
import json
import time
from collections.abc import Callable, Iterable
from typing import Any, Self

try:
    import nats
    from nats.aio.msg import Msg
except ModuleNotFoundError:
    raise SystemExit("this script needs nats-py: pip install -r tests/clients/python/requirements.txt") from None

PROGRESS_SECONDS = 10
# So that a server which refuses at once is not asked in a tight loop.
PAUSE_AFTER_REFUSAL_SECONDS = 0.1
# What a connection raises if its server is gone, or has closed it.
ERRORS = (OSError, nats.errors.Error)


def api_result(message: Msg) -> Any:
    """The body of a reply of JetStream, or None if that is a status or an error."""
    result = None if message.headers else json.loads(message.data)
    return None if result is None or "error" in result else result


class Connection:
    """A connection to one server, which does not reconnect. Replies are told apart by a number, the last token of their subject.

    Connecting, and `for_each`, fail after `timeout` seconds. Only one thread at a time may use a connection.
    """

    def __init__(self, address: str, timeout: float, user: str | None = None, password: str | None = None) -> None:
        self.timeout, self.loop, self.client = timeout, asyncio.new_event_loop(), nats.NATS()
        self.inbox = self.client.new_inbox()
        self.queued: list[tuple[str, bytes, str, dict[str, str] | None]] = []
        self.received: list[Msg] = []
        self.has_received = asyncio.Event()
        try:
            self.loop.run_until_complete(self._connect(address, user, password))
        except ERRORS:
            self.close()
            raise

    async def _connect(self, address: str, user: str | None, password: str | None) -> None:
        async def collect(message: Msg) -> None:
            self.received.append(message)
            self.has_received.set()

        async def ignore(_: Exception) -> None:
            """The next call raises an error of its own."""

        options = {"allow_reconnect": False, "max_reconnect_attempts": 1, "reconnect_time_wait": 0, "connect_timeout": self.timeout}
        await self.client.connect(f"nats://{address}", user=user, password=password, error_cb=ignore, **options)
        await self.client.subscribe(f"{self.inbox}.*", cb=collect)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        async def close() -> None:
            # A client that has never connected has nothing to close.
            if self.client.is_connected:
                with contextlib.suppress(*ERRORS):
                    await asyncio.wait_for(self.client.close(), self.timeout)
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)

        self.loop.run_until_complete(close())
        self.loop.close()

    def publish(
        self, subject: str, body: bytes | dict[str, Any] = b"", number: int | None = None, message_id: object = None, ttl: str | None = None
    ) -> None:
        """Queues a message, which is a request if it has a number. A dictionary is sent as JSON."""
        payload = json.dumps(body).encode() if isinstance(body, dict) else body
        headers = {name: str(value) for name, value in (("Nats-Msg-Id", message_id), ("Nats-TTL", ttl)) if value is not None}
        self.queued.append((subject, payload, "" if number is None else f"{self.inbox}.{number}", headers or None))

    async def _send(self) -> None:
        if self.client.is_closed:
            raise nats.errors.ConnectionClosedError
        queued, self.queued = self.queued, []
        for subject, payload, reply, headers in queued:
            await self.client.publish(subject, payload, reply, headers)

    def flush(self) -> None:
        """Returns when the server has read what is queued."""
        self.loop.run_until_complete(self._send())
        self.loop.run_until_complete(self.client.flush(self.timeout))

    def receive(self, seconds: float) -> list[Msg]:
        """Sends what is queued, waits up to `seconds` for a message, and returns all messages that have arrived."""

        async def exchange() -> None:
            await self._send()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.has_received.wait(), seconds)

        self.loop.run_until_complete(exchange())
        messages, self.received = self.received, []
        self.has_received.clear()
        return messages

    def for_each(
        self,
        what: str,
        numbers: Iterable[int],
        send: Callable[[int], None],
        accepts: Callable[[Msg], object] = api_result,
        in_flight: int = 256,
        patience: float = 10,
    ) -> tuple[float, int]:
        """Calls `send` for each number until `accepts` a reply: again after a refusal, or `patience` seconds of silence.

        Returns the seconds that this took, and how many requests were repeated.
        """
        waiting, repeated, refusal = collections.deque(numbers), 0, None
        due: dict[int, float] = {}
        total = len(waiting)
        began = reported = scanned = time.monotonic()
        while waiting or due:
            now = time.monotonic()
            while waiting and len(due) < in_flight:
                due[waiting[0]] = now + patience
                send(waiting.popleft())
            if now - scanned > 0.02:
                scanned = now
                for number in [number for number, when in due.items() if when <= now]:
                    due[number], repeated = now + patience, repeated + 1
                    send(number)
            for message in self.receive(0.02):
                number = int(message.subject.rpartition(".")[2])
                if accepts(message):
                    due.pop(number, None)
                elif number in due:
                    due[number], refusal = min(due[number], now + PAUSE_AFTER_REFUSAL_SECONDS), message
            is_late = now - began > self.timeout
            if is_late or now - reported > PROGRESS_SECONDS:
                state = f"{what}: {total - len(waiting) - len(due)} of {total} after {now - began:.0f} s, {repeated} repeated"
                state += f"; last refusal {refusal.headers or refusal.data[:200]!r}" if refusal else ""
                if is_late:
                    raise SystemExit(f"FAILED {state}; among the missing are {list(due)[:10]}")
                print(f"  {state}", flush=True)
                reported, refusal = now, None
        seconds = time.monotonic() - began
        if self.queued:
            self.flush()
        return seconds, repeated

"""A NATS client on a plain socket, for scripts that make so many requests that a library would take the servers' processors."""

import collections
import json
import select
import socket
import time
import uuid

Message = collections.namedtuple("Message", "subject reply header body")
PROGRESS_SECONDS = 10
# So that a server which refuses at once is not asked in a tight loop.
PAUSE_AFTER_REFUSAL_SECONDS = 0.1


def dial(address, timeout):
    host, port = address.split(":")
    connected = socket.create_connection((host, int(port)), timeout)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connected


def api_result(message):
    """The body of a reply of JetStream, or None if that is a status or an error."""
    result = None if message.header else json.loads(message.body)
    return None if result is None or "error" in result else result


class Connection:
    """Replies are told apart by a number, which is the last token of their subject. A wait ends the program after `timeout`."""

    def __init__(self, address, timeout, login=None):
        self.socket, self.timeout = dial(address, timeout), timeout
        self.inbox, self.received = f"_INBOX.{uuid.uuid4().hex}", b""
        connect = json.dumps({"verbose": False, "headers": True, "no_responders": True, **(login or {})})
        self.out = [f"CONNECT {connect}\r\nSUB {self.inbox}.* 1\r\n".encode()]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()

    def publish(self, subject, body=b"", number=None, message_id=None, ttl=None):
        """Queues a message, which is a request if it has a number. A dictionary is sent as JSON."""
        body = json.dumps(body).encode() if isinstance(body, dict) else body
        target = subject if number is None else f"{subject} {self.inbox}.{number}"
        if message_id is None and ttl is None:
            head = f"PUB {target} {len(body)}\r\n"
        else:
            fields = (("Nats-Msg-Id", message_id), ("Nats-TTL", ttl))
            header = "NATS/1.0\r\n" + "".join(f"{name}: {value}\r\n" for name, value in fields if value is not None) + "\r\n"
            head = f"HPUB {target} {len(header)} {len(header) + len(body)}\r\n{header}"
        self.out += (head.encode(), body, b"\r\n")

    def flush(self):
        if self.out:
            self.socket.sendall(b"".join(self.out))
            self.out.clear()

    def receive(self, seconds):
        """Sends what is queued, and returns the messages of one read."""
        self.flush()
        if not select.select([self.socket], [], [], seconds)[0]:
            return []
        if not (more := self.socket.recv(1 << 18)):
            raise SystemExit("the server has closed the connection")
        data, at, messages = self.received + more, 0, []
        while (line_end := data.find(b"\r\n", at)) >= 0:
            words, start = data[at:line_end].decode().split(), line_end + 2
            if words[0] in ("MSG", "HMSG"):
                has_header, end = words[0] == "HMSG", start + int(words[-1])
                if len(data) < end + 2:
                    break
                body = start + (int(words[-2]) if has_header else 0)
                reply = words[3] if len(words) == 5 + has_header else None
                messages.append(Message(words[1], reply, data[start:body], data[body:end]))
                start = end + 2
            elif words[0] == "PING":
                self.out.append(b"PONG\r\n")
            elif words[0] == "-ERR":
                raise SystemExit(" ".join(words))
            at = start
        self.received = data[at:]
        return messages

    def for_each(self, what, numbers, send, accepts=api_result, in_flight=256, patience=10):
        """Calls `send` for each number until `accepts` a reply: again after a refusal, or `patience` seconds of silence.

        Returns the seconds that this took, and how many requests were repeated.
        """
        waiting, due, repeated, refusal = collections.deque(numbers), {}, 0, None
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
                state += f"; last refusal {(refusal.header + refusal.body)[:200]}" if refusal else ""
                if is_late:
                    raise SystemExit(f"FAILED {state}; among the missing are {list(due)[:10]}")
                print(f"  {state}", flush=True)
                reported, refusal = now, None
        self.flush()
        return time.monotonic() - began, repeated

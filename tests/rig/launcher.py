"""Starts server processes for the checks and benches that are written in Python."""

import os
import pathlib
import re
import socket
import subprocess
import time

DEADLINE_SECONDS = 60


class ServerProcess(subprocess.Popen):
    """A running server, which appends its output to the file `log`. Leaving the context kills the server.

    `binary` is NATS_SERVER_BIN by default. `wrapper` is a command that runs the server, and `options` go to `Popen`.
    """

    def __init__(self, arguments, log, binary=None, wrapper=(), **options):
        self.log = pathlib.Path(log)
        command = [*wrapper, binary or os.environ["NATS_SERVER_BIN"], *arguments]
        with self.log.open("ab") as output:
            self._log_offset = output.tell()
            super().__init__(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, **options)

    def __exit__(self, *_):
        self.kill()
        self.wait()

    def output(self):
        """What this process has logged, without the lines of earlier processes."""
        return self.log.read_bytes()[self._log_offset :].decode(errors="replace")

    def wait_for_log(self, text):
        """Raises an error with the log if the server ends before it has logged `text`."""
        deadline = time.monotonic() + DEADLINE_SECONDS
        while text not in self.output():
            if self.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"no log line with {text!r} in:\n{self.output()}")
            time.sleep(0.01)

    def port(self, listener):
        """The port of the log line "`listener` on ADDRESS", or None if there is no such line."""
        found = re.search(rf"{listener} on \S*:(\d+)", self.output())
        return int(found[1]) if found else None


def reserve_port(stack):
    """A port of 127.0.0.1 that stays bound until `stack` ends, so that only a listener with SO_REUSEADDR gets the port."""
    holder = stack.enter_context(socket.socket())
    holder.bind(("127.0.0.1", 0))
    # Only now: some kernels give the same port to two sockets that have the option.
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return holder.getsockname()[1]

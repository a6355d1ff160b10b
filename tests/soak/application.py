"""The workloads on nats-py. application.go explains them, and clients.go what they print."""

import asyncio
import contextlib
import os
import sys
import time

import nats
import nats.micro
from nats.js import api, errors

INTERVAL = int(os.environ["SOAK_INTERVAL_MS"]) / 1000
CONTENT = b"0123456789" * 1000
WRONG_LAST_SEQUENCE = 10071


def say(*words):
    print(*words, flush=True)


async def log(error):
    print(time.strftime("%X"), repr(error), file=sys.stderr)


async def insist(attempt, *arguments):
    """Repeats a step of the set-up until it succeeds."""
    while True:
        try:
            return await attempt(*arguments)
        except Exception as error:
            await log(error)
            await asyncio.sleep(0.5)


async def connect(urls):
    return await nats.connect(urls.split(","), max_reconnect_attempts=-1, error_cb=log)


async def repeat(workload, rests, operation):
    number = int(os.environ["SOAK_FIRST"])
    while True:
        try:
            say(workload, "ok", await operation(number) or 0)
            number += 1
            await asyncio.sleep(INTERVAL * rests)
        except Exception as error:
            say(workload, "error", repr(error))
            await asyncio.sleep(INTERVAL)


class Application:
    async def run(self, tasks):
        self.tasks = tasks
        self.nc = await connect(os.environ["SOAK_HOME"])
        self.js = self.nc.jetstream()
        self.kv = await insist(self.js.key_value, "SOAK")
        self.objects = await insist(self.js.object_store, "SOAK")
        for url in os.environ["SOAK_SERVERS"].split(","):
            await insist(self.serve, await connect(url))
        stop = {workload: await insist(getattr(self, workload)) for workload in ("ordered", "watcher")}

        tasks.create_task(self.work("worker", "SOAK_EVENTS"))
        tasks.create_task(self.work("idle-worker", "SOAK_JOBS"))
        tasks.create_task(repeat("publisher", 1, self.publish))
        tasks.create_task(repeat("put", 1, lambda _: self.kv.put("py", b"value")))
        tasks.create_task(repeat("lock", 4, self.lock))
        tasks.create_task(repeat("objects", 10, self.put_and_get_object))
        tasks.create_task(repeat("service", 1, self.request))
        while workload := (await asyncio.to_thread(sys.stdin.readline)).strip():
            await stop[workload]()
            stop[workload] = await insist(getattr(self, workload))
        sys.exit()

    async def serve(self, nc):
        async def echo(request):
            await request.respond(request.data)

        service = await nats.micro.add_service(nc, name="py", version="1.0.0")
        await service.add_endpoint(name="echo", subject="soak.echo.py", handler=echo)

    async def work(self, workload, stream):
        subscription = await self.js.pull_subscribe_bind("py", stream)
        while True:
            try:
                for message in await subscription.fetch():
                    say(workload, "ok", int(message.data), message.metadata.num_delivered)
                    await message.ack()
            except TimeoutError:
                pass  # This is how the library says that there is no work.
            except Exception as error:
                say(workload, "error", repr(error))
                await asyncio.sleep(INTERVAL)

    async def ordered(self):
        reader = time.time_ns()

        async def handle(message):
            say("ordered", "ok", int(message.data), reader)

        options = {"stream": "SOAK_EVENTS", "ordered_consumer": True, "deliver_policy": api.DeliverPolicy.LAST}
        return (await self.js.subscribe("soak.events.py", cb=handle, **options)).unsubscribe

    async def watcher(self):
        entries, reader = await self.kv.watch("py"), time.time_ns()

        async def follow():
            async for entry in entries:
                if entry is not None:
                    say("watcher", "ok", entry.revision, reader)

        self.tasks.create_task(follow())
        return entries.stop

    async def publish(self, number):
        await self.js.publish("soak.events.py", b"%-1000d" % number, headers={"Nats-Msg-Id": f"py{number}"})
        return number

    async def release(self, revision):
        """Returns whether the lock still had that revision."""
        try:
            return await self.kv.delete("lock", last=revision)
        except errors.APIError as error:
            if error.err_code != WRONG_LAST_SEQUENCE:
                raise
            return False

    async def lock(self, _):
        try:
            revision = await self.kv.create("lock", b"py")
        except (errors.KeyWrongLastSequenceError, errors.KeyNotFoundError):
            with contextlib.suppress(errors.KeyNotFoundError):
                entry = await self.kv.get("lock")
                if entry.value == b"py":
                    await self.release(entry.revision)
        else:
            if not await self.release(revision):
                say("lock", "wrong", "the lock changed while it was held")

    async def put_and_get_object(self, _):
        async with asyncio.timeout(5):
            await self.objects.put("py", CONTENT)
            if (await self.objects.get("constant")).data != CONTENT:
                say("objects", "wrong", "other content")

    async def request(self, number):
        if int((await self.nc.request("soak.echo.py", b"%d" % number)).data) != number:
            say("service", "wrong", "the reply to another request")


async def main():
    async with asyncio.TaskGroup() as tasks:
        await Application().run(tasks)


asyncio.run(main())

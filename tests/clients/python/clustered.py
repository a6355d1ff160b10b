"""nats-py against a cluster of three while leaders are killed."""

import asyncio
import contextlib

import nats
from nats import errors
from nats.js import api
from nats.js import errors as js_errors

from harness import Cluster

# What a client sees while a group has no leader.
PASSING = (asyncio.TimeoutError, errors.NoRespondersError, js_errors.NoStreamResponseError,
           js_errors.ServiceUnavailableError)


async def retried(call):
    """The result of a call that is repeated while no leader answers."""
    while True:
        try:
            return await call()
        except PASSING:
            await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def connected():
    async def quiet(_):
        """Lost connections are expected."""

    async with Cluster() as cluster:
        nc = await nats.connect(cluster.url.split(","), error_cb=quiet, reconnect_time_wait=0.1,
                                max_reconnect_attempts=-1)
        try:
            yield cluster, nc.jetstream(timeout=2)
        finally:
            await nc.close()


async def cluster_stream_and_consumer_outlive_their_leaders(_):
    async with connected() as (cluster, js):
        await retried(lambda: js.add_stream(name="S", subjects=["s"], num_replicas=3))
        config = api.ConsumerConfig(ack_wait=2)
        sub = await retried(lambda: js.pull_subscribe("s", "C", stream="S", config=config))
        received = set()

        async def publish(numbers):
            for n in numbers:
                ack = await retried(lambda: js.publish("s", b"%d" % n, headers={"Nats-Msg-Id": str(n)}))
                assert ack.seq == n, f"message {n} has sequence {ack.seq}"

        async def consume(count):
            while len(received) < count:
                for message in await retried(lambda: sub.fetch(10, timeout=1)):
                    assert int(message.data) == message.metadata.sequence.stream
                    # A message whose acknowledgement was not confirmed may come again.
                    assert int(message.data) not in confirmed, f"{message.data} came after its confirmed ack"
                    received.add(int(message.data))
                    with contextlib.suppress(*PASSING):
                        await message.ack_sync()
                        confirmed.add(int(message.data))

        confirmed = set()
        for first, info in [(1, lambda: js.stream_info("S")), (41, sub.consumer_info)]:
            leader = cluster.servers[(await retried(info)).cluster.leader]
            work = asyncio.gather(publish(range(first, first + 40)), consume(first + 39))
            while len(received) < first + 10 and not work.done():
                await asyncio.sleep(0.001)
            await leader.kill()
            await work
            await leader.start()
            await cluster.healthy()
        assert received == set(range(1, 81))
        for name in cluster.servers:
            while (await cluster.monitor(name, "/jsz"))["messages"] != 80:
                await asyncio.sleep(0.1)


async def cluster_bucket_outlives_its_leader(_):
    async with connected() as (cluster, js):
        kv = await retried(lambda: js.create_key_value(bucket="B", replicas=3, history=10))
        revision = await kv.create("key", b"before")
        await cluster.servers[(await js.stream_info("KV_B")).cluster.leader].kill()
        entry = await retried(lambda: kv.get("key"))
        assert (entry.value, entry.revision) == (b"before", revision), entry
        # An update whose answer was lost fails when it is repeated; the history shows that it was stored once.
        with contextlib.suppress(js_errors.KeyWrongLastSequenceError):
            await retried(lambda: kv.update("key", b"after", last=revision))
        try:
            await kv.update("key", b"stale", last=revision)
        except js_errors.KeyWrongLastSequenceError:
            pass
        else:
            raise AssertionError("an update of an old revision was taken")
        history = await retried(lambda: kv.history("key"))
        assert [entry.value for entry in history] == [b"before", b"after"], history


SCENARIOS = [cluster_stream_and_consumer_outlive_their_leaders, cluster_bucket_outlives_its_leader]

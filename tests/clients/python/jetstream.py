"""JetStream with nats-py: streams, consumers, buckets of keys and of objects, services."""

import asyncio
import contextlib
import datetime
import io
import json
import tempfile
import time

from nats import errors
from nats.js import api
from nats.js import errors as js_errors
from nats.micro import ServiceConfig, add_service
from nats.micro.request import ServiceError
from nats.micro.service import EndpointConfig

from harness import STEP_SECONDS, Server


@contextlib.asynccontextmanager
async def jetstream(server):
    """A connection of its own with its JetStream context."""
    import checks
    nc = await checks.connect(server, reconnect_time_wait=0.1, max_reconnect_attempts=-1)
    try:
        yield nc, nc.jetstream(timeout=STEP_SECONDS)
    finally:
        await nc.close()


@contextlib.asynccontextmanager
async def kept():
    """A server of its own whose store outlives the process."""
    with tempfile.TemporaryDirectory() as store:
        async with Server("-m", "-1", "-js", "-sd", store) as server:
            yield server


async def filled(js, name, count, **config):
    """A stream of memory with messages "0", "1", ... on `name.0`, `name.1`, ..."""
    config.setdefault("storage", api.StorageType.MEMORY)
    await js.add_stream(name=name, subjects=[f"{name}.>"], **config)
    for i in range(count):
        await js.publish(f"{name}.{i}", str(i).encode())


async def refused(code, attempt):
    try:
        await attempt
    except js_errors.APIError as error:
        assert error.err_code == code, error
    else:
        raise AssertionError(f"not refused with {code}")


async def eventually(what, condition):
    end = time.monotonic() + STEP_SECONDS
    while not await condition():
        assert time.monotonic() < end, f"never happened: {what}"
        await asyncio.sleep(0.02)


def texts(messages):
    return [m.data.decode() for m in messages]


def numbers(*bounds):
    return [str(i) for i in range(*bounds)]


async def stream_create_update_delete(server):
    async with jetstream(server) as (_, js):
        info = await js.add_stream(name="CRUD", subjects=["crud.*"], description="first")
        assert info.config.description == "first" and info.state.messages == 0
        again = await js.add_stream(name="CRUD", subjects=["crud.*"], description="first")
        assert again.created == info.created
        await refused(10058, js.add_stream(name="CRUD", subjects=["other"]))
        await refused(10065, js.add_stream(name="CRUD2", subjects=["crud.a"]))
        updated = await js.update_stream(name="CRUD", subjects=["crud.*", "more"], max_msgs=5)
        assert updated.config.max_msgs == 5 and updated.config.subjects == ["crud.*", "more"]
        assert await js.find_stream_name_by_subject("more") == "CRUD"
        account = await js.account_info()
        assert account.streams >= 1 and account.limits.max_streams == -1
        assert await js.delete_stream("CRUD")
        await refused(10059, js.stream_info("CRUD"))
        await refused(10059, js.delete_stream("CRUD"))
        try:
            await js.publish("crud.a", b"")
        except js_errors.NoStreamResponseError:
            pass
        else:
            raise AssertionError("published without a stream")


async def stream_configuration_comes_back(server):
    async with jetstream(server) as (_, js):
        asked = dict(
            name="CONFIG", description="all of it", subjects=["config.>"], max_consumers=7, max_msgs=100,
            max_bytes=1 << 20, discard=api.DiscardPolicy.NEW, discard_new_per_subject=True, max_age=3600.0,
            max_msgs_per_subject=9, max_msg_size=4096, storage=api.StorageType.MEMORY, num_replicas=1,
            duplicate_window=300.0, deny_delete=True, allow_rollup_hdrs=True, first_seq=50,
            republish=api.RePublish(src=">", dest="again.>", headers_only=True),
            subject_transform=api.SubjectTransform(src="config.*", dest="config.t.{{wildcard(1)}}"),
            allow_direct=True, allow_msg_ttl=True, allow_atomic=True, subject_delete_marker_ttl=60.0,
            consumer_limits=api.StreamConsumerLimits(inactive_threshold=60.0, max_ack_pending=10))
        got = (await js.add_stream(**asked)).config
        for name, value in asked.items():
            shown = getattr(got, name)
            assert vars(shown) == vars(value) if hasattr(value, "__dict__") and not isinstance(value, str) \
                else shown == value, (name, shown, value)
        await js.delete_stream("CONFIG")


async def stream_list_is_paged(server):
    async with jetstream(server) as (_, js):
        names = [f"PAGED-{i:03}" for i in range(300)]
        for name in names:
            await js.add_stream(name=name, storage=api.StorageType.MEMORY)
        pages = [await js.streams_info(offset=offset) for offset in (0, 256)]
        listed = [info.config.name for page in pages for info in page if info.config.name.startswith("PAGED")]
        assert listed == names and len(pages[0]) == 256, len(listed)
        for name in names:
            await js.delete_stream(name)


async def stream_purge_and_delete(server):
    async with jetstream(server) as (_, js):
        await filled(js, "PURGE", 10)
        for _ in range(5):
            await js.publish("PURGE.0", b"again")
        await js.purge_stream("PURGE", subject="PURGE.0", keep=2)
        assert (await js.stream_info("PURGE")).state.messages == 11
        await js.purge_stream("PURGE", seq=5)
        assert (await js.stream_info("PURGE")).state.first_seq == 5
        await js.delete_msg("PURGE", 7)
        await refused(10037, js.get_msg("PURGE", 7))
        state = (await js.stream_info("PURGE")).state
        assert state.messages == 7 and state.num_deleted == 4, state
        await js.purge_stream("PURGE", keep=1)
        await js.purge_stream("PURGE")
        state = (await js.stream_info("PURGE")).state
        assert (state.messages, state.first_seq, state.last_seq) == (0, 16, 15), state
        await js.delete_stream("PURGE")


async def stream_get_and_direct_get(server):
    async with jetstream(server) as (_, js):
        await js.add_stream(name="GET", subjects=["get.*"], allow_direct=True)
        for i in range(6):
            await js.publish(f"get.{i % 2}", str(i).encode(), headers={"N": str(i)})
        for direct in (False, True):
            m = await js.get_msg("GET", 3, direct=direct)
            assert (m.subject, m.seq, m.data, m.headers["N"]) == ("get.0", 3, b"2", "2"), m
            assert (await js.get_last_msg("GET", "get.1", direct=direct)).data == b"5"
            assert (await js.get_msg("GET", 2, subject="get.0", next=True, direct=direct)).seq == 3
            try:
                await js.get_msg("GET", 99, direct=direct)
            except js_errors.NotFoundError:
                pass
            else:
                raise AssertionError("a message that is not there")
        info = await js.stream_info("GET", subjects_filter=">")
        assert info.state.subjects == {"get.0": 3, "get.1": 3}, info.state.subjects
        await js.delete_stream("GET")


async def stream_limits(server):
    async with jetstream(server) as (_, js):
        await js.add_stream(name="LIMITS", subjects=["limits.*"], max_msgs=3, max_msg_size=10)
        for i in range(5):
            await js.publish(f"limits.{i}", b"x")
        state = (await js.stream_info("LIMITS")).state
        assert (state.first_seq, state.last_seq) == (3, 5), state
        await refused(10054, js.publish("limits.x", b"more than ten bytes"))
        await js.update_stream(
            name="LIMITS", subjects=["limits.*"], max_msgs=3, max_msg_size=10, discard=api.DiscardPolicy.NEW)
        await refused(10077, js.publish("limits.x", b"x"))
        await js.delete_stream("LIMITS")


async def stream_retention(server):
    async with jetstream(server) as (_, js):
        await js.add_stream(name="WORK", subjects=["work"], retention=api.RetentionPolicy.WORK_QUEUE)
        await js.publish("work", b"x")
        sub = await js.pull_subscribe("work", "worker")
        await refused(10099, js.add_consumer("WORK", durable_name="second"))
        (m,) = await sub.fetch(1, timeout=STEP_SECONDS)
        await m.ack_sync(timeout=STEP_SECONDS)
        assert (await js.stream_info("WORK")).state.messages == 0
        await js.delete_stream("WORK")
        await js.add_stream(name="WANTED", subjects=["wanted"], retention=api.RetentionPolicy.INTEREST)
        await js.publish("wanted", b"nobody")
        assert (await js.stream_info("WANTED")).state.messages == 0
        await js.add_consumer("WANTED", durable_name="one")
        await js.publish("wanted", b"somebody")
        assert (await js.stream_info("WANTED")).state.messages == 1
        await js.delete_stream("WANTED")


async def stream_mirror_and_sources(server):
    async with jetstream(server) as (_, js):
        await filled(js, "ORIGIN", 10)
        await js.add_stream(name="COPY", mirror=api.StreamSource(name="ORIGIN", opt_start_seq=4))
        await js.add_stream(name="GATHERED", sources=[api.StreamSource(
            name="ORIGIN", subject_transforms=[api.SubjectTransform(src="ORIGIN.*", dest="moved.{{wildcard(1)}}")])])

        async def copied():
            return (await js.stream_info("COPY")).state.messages == 7

        async def gathered():
            return (await js.stream_info("GATHERED")).state.messages == 10
        await eventually("the mirror has all", copied)
        await eventually("the gathering stream has all", gathered)
        assert (await js.get_msg("COPY", 4)).subject == "ORIGIN.3"
        assert (await js.get_last_msg("GATHERED", "moved.9")).data == b"9"
        info = await js.stream_info("COPY")
        assert info.mirror.name == "ORIGIN" and info.mirror.lag == 0, info.mirror
        for name in ("COPY", "GATHERED", "ORIGIN"):
            await js.delete_stream(name)


async def stream_republish(server):
    async with jetstream(server) as (nc, js):
        await js.add_stream(
            name="REPUB", subjects=["first.*"], republish=api.RePublish(src="first.*", dest="second.{{wildcard(1)}}"))
        sub = await nc.subscribe("second.*")
        await nc.flush()
        await js.publish("first.a", b"hello")
        m = await sub.next_msg(timeout=STEP_SECONDS)
        assert (m.subject, m.data, m.headers["Nats-Sequence"], m.headers["Nats-Subject"]) == \
            ("second.a", b"hello", "1", "first.a"), m.headers
        await js.delete_stream("REPUB")


async def publish_expectations(server):
    async with jetstream(server) as (_, js):
        await js.add_stream(name="EXPECT", subjects=["expect.*"])

        def put(subject="expect.a", **headers):
            named = {k.replace("_", "-"): v for k, v in headers.items()}
            return js.publish(subject, b"x", headers=named)
        first = await put(Nats_Msg_Id="one")
        again = await put(Nats_Msg_Id="one")
        assert (first.seq, first.duplicate, again.seq, again.duplicate) == (1, None, 1, True)
        await put(Nats_Expected_Last_Sequence="1")
        await refused(10071, put(Nats_Expected_Last_Sequence="1"))
        await put(Nats_Expected_Last_Subject_Sequence="2")
        await refused(10071, put(Nats_Expected_Last_Subject_Sequence="2"))
        await refused(10070, put(Nats_Expected_Last_Msg_Id="other"))
        await refused(10060, js.publish("expect.a", b"", stream="OTHER"))
        await js.delete_stream("EXPECT")


async def publish_async(server):
    async with jetstream(server) as (_, js):
        await js.add_stream(name="ASYNC", subjects=["async"])
        futures = [await js.publish_async("async", str(i).encode()) for i in range(2000)]
        acks = await asyncio.wait_for(asyncio.gather(*futures), STEP_SECONDS)
        assert [ack.seq for ack in acks] == list(range(1, 2001))
        await asyncio.wait_for(js.publish_async_completed(), STEP_SECONDS)
        await js.delete_stream("ASYNC")


async def publish_ttl(server):
    async with jetstream(server) as (_, js):
        await js.add_stream(name="TTL", subjects=["ttl.*"], allow_msg_ttl=True)
        await js.publish("ttl.a", b"goes", msg_ttl=1.0)
        await js.publish("ttl.b", b"stays")

        async def gone():
            return (await js.stream_info("TTL")).state.messages == 1
        await eventually("the message is gone", gone)
        assert (await js.stream_info("TTL")).state.first_seq == 2
        await js.delete_stream("TTL")


async def publish_rollup(server):
    async with jetstream(server) as (_, js):
        await js.add_stream(name="ROLL", subjects=["roll.*"], allow_rollup_hdrs=True)
        for i in range(10):
            await js.publish(f"roll.{i % 2}", b"x")
        await js.publish("roll.0", b"sum", headers={"Nats-Rollup": "sub"})
        assert (await js.stream_info("ROLL")).state.messages == 6
        await js.publish("roll.1", b"sum", headers={"Nats-Rollup": "all"})
        assert (await js.stream_info("ROLL")).state.messages == 1
        await js.delete_stream("ROLL")


async def publish_atomic_batch(server):
    async with jetstream(server) as (nc, js):
        await js.add_stream(name="BATCH", subjects=["batch.*"], allow_atomic=True)

        async def part(sequence, **more):
            headers = {"Nats-Batch-Id": "one", "Nats-Batch-Sequence": str(sequence), **more}
            reply = await nc.request("batch.a", b"x", timeout=STEP_SECONDS, headers=headers)
            return json.loads(reply.data) if reply.data else None
        for sequence in range(1, 5):
            assert await part(sequence) is None
        assert (await js.stream_info("BATCH")).state.messages == 0
        ack = await part(5, **{"Nats-Batch-Commit": "1"})
        assert (ack["seq"], ack["batch"], ack["count"]) == (5, "one", 5), ack
        assert (await js.stream_info("BATCH")).state.messages == 5
        await js.delete_stream("BATCH")


async def consumer_create_and_list(server):
    async with jetstream(server) as (_, js):
        await filled(js, "CCRUD", 5)
        names = [f"c{i:03}" for i in range(300)]
        for name in names:
            info = await js.add_consumer("CCRUD", durable_name=name, mem_storage=True)
            assert (info.name, info.num_pending) == (name, 5), info
        listed = await js.consumers_info("CCRUD")
        listed += await js.consumers_info("CCRUD", offset=256)
        assert [info.name for info in listed] == names, len(listed)
        updated = await js.add_consumer("CCRUD", durable_name="c000", mem_storage=True, max_ack_pending=3)
        assert updated.config.max_ack_pending == 3
        await js.delete_consumer("CCRUD", "c000")
        await refused(10014, js.consumer_info("CCRUD", "c000"))
        await refused(10138, js.add_consumer("CCRUD", filter_subjects=["CCRUD.*", "CCRUD.1"]))
        await js.delete_stream("CCRUD")


async def pull_fetch(server):
    async with jetstream(server) as (_, js):
        await filled(js, "FETCH", 10)
        sub = await js.pull_subscribe("FETCH.*", "fetcher")
        messages = await sub.fetch(4, timeout=STEP_SECONDS)
        assert texts(messages) == numbers(4)
        metadata = messages[3].metadata
        assert (metadata.stream, metadata.consumer, metadata.num_pending, metadata.num_delivered) == \
            ("FETCH", "fetcher", 6, 1), metadata
        assert (metadata.sequence.stream, metadata.sequence.consumer) == (4, 4)
        for m in messages:
            await m.ack_sync(timeout=STEP_SECONDS)
        info = await sub.consumer_info()
        assert (info.ack_floor.stream_seq, info.num_pending, info.num_ack_pending) == (4, 6, 0), info
        rest = []
        while len(rest) < 6:
            rest += await sub.fetch(10, timeout=1)
        assert texts(rest) == numbers(4, 10)
        try:
            await sub.fetch(1, timeout=0.3)
        except errors.TimeoutError:
            pass
        else:
            raise AssertionError("a message too many")
        waiting = asyncio.create_task(sub.fetch(1, timeout=STEP_SECONDS, heartbeat=0.2))

        async def waits():
            return (await sub.consumer_info()).num_waiting > 0
        await eventually("the request waits", waits)
        await js.publish("FETCH.late", b"late")
        assert texts(await waiting) == ["late"]
        await js.delete_stream("FETCH")


async def push_and_queue_push(server):
    async with jetstream(server) as (nc, js):
        await filled(js, "PUSH", 20)
        got = []
        done = asyncio.Event()

        async def keep(m):
            got.append(m.data.decode())
            if len(got) == 20:
                done.set()
        sub = await js.subscribe("PUSH.*", durable="push", cb=keep)
        await asyncio.wait_for(done.wait(), STEP_SECONDS)
        assert got == numbers(20)

        async def acknowledged():
            return (await sub.consumer_info()).ack_floor.stream_seq == 20
        await eventually("all are acknowledged", acknowledged)
        assert (await sub.consumer_info()).push_bound
        counts = [0, 0, 0]

        def member(i):
            async def count(_):
                counts[i] += 1
            return count
        for i in range(3):
            await js.subscribe("PUSH.queue", "workers", cb=member(i), deliver_policy=api.DeliverPolicy.NEW)
        await nc.flush()
        for _ in range(120):
            await js.publish("PUSH.queue", b"x")

        async def all_delivered():
            return sum(counts) == 120
        await eventually("all are delivered once", all_delivered)
        assert all(counts), counts
        await js.delete_stream("PUSH")


async def ordered_consumer(server):
    async with jetstream(server) as (_, js):
        await filled(js, "ORDERED", 0)
        futures = [await js.publish_async(f"ORDERED.{i}", str(i).encode()) for i in range(1000)]
        await asyncio.gather(*futures)
        for sequence in (2, 500, 501, 999):
            await js.delete_msg("ORDERED", sequence)
        sub = await js.subscribe("ORDERED.*", ordered_consumer=True, idle_heartbeat=0.5)
        got = [int((await sub.next_msg(timeout=STEP_SECONDS)).data) for _ in range(996)]
        assert got == [i for i in range(1000) if i + 1 not in (2, 500, 501, 999)]
        await sub.unsubscribe()
        await js.delete_stream("ORDERED")


async def flow_control(server):
    async with jetstream(server) as (_, js):
        await filled(js, "FLOW", 0)
        body = b"x" * 65536
        for _ in range(200):
            await js.publish("FLOW.x", body)
        sub = await js.subscribe("FLOW.x", flow_control=True, idle_heartbeat=0.5, config=api.ConsumerConfig(
            ack_policy=api.AckPolicy.NONE))
        for _ in range(200):
            assert (await sub.next_msg(timeout=STEP_SECONDS)).data == body
        await sub.unsubscribe()
        await js.delete_stream("FLOW")


async def deliver_policies(server):
    async with jetstream(server) as (_, js):
        await filled(js, "POLICIES", 4)
        await js.publish("POLICIES.0", b"4")
        await js.publish("POLICIES.1", b"5")
        policy = api.DeliverPolicy
        for config, expected in (
            (dict(deliver_policy=policy.ALL), numbers(6)),
            (dict(deliver_policy=policy.LAST), ["5"]),
            (dict(deliver_policy=policy.NEW), []),
            (dict(deliver_policy=policy.BY_START_SEQUENCE, opt_start_seq=3), numbers(2, 6)),
            (dict(deliver_policy=policy.LAST_PER_SUBJECT, filter_subject="POLICIES.*"), ["2", "3", "4", "5"]),
            (dict(filter_subjects=["POLICIES.2", "POLICIES.0"]), ["0", "2", "4"]),
        ):
            info = await js.add_consumer("POLICIES", **config)
            assert info.num_pending == len(expected), (config, info.num_pending)
            sub = await js.pull_subscribe_bind(info.name, "POLICIES")
            got = []
            while len(got) < len(expected):
                got += texts(await sub.fetch(len(expected) - len(got), timeout=STEP_SECONDS))
            assert got == expected, (config, got)
        await js.delete_stream("POLICIES")


async def ack_verbs(server):
    async with jetstream(server) as (nc, js):
        advisories = await nc.subscribe("$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.VERBS.verbs")
        await filled(js, "VERBS", 4)
        sub = await js.pull_subscribe("VERBS.*", "verbs", config=api.ConsumerConfig(ack_wait=1.0))
        first, second, third, fourth = await sub.fetch(4, timeout=STEP_SECONDS)
        began = time.monotonic()
        await first.nak(delay=0.4)
        await second.term()
        await third.ack_sync(timeout=STEP_SECONDS)
        for _ in range(4):
            await asyncio.sleep(0.3)
            await fourth.in_progress()
        # Not acknowledged within its time, it comes again; the one in progress does not.
        (again,) = await sub.fetch(1, timeout=STEP_SECONDS)
        assert again.data == b"0" and again.metadata.num_delivered == 2
        assert time.monotonic() - began >= 0.4
        await again.ack_sync(timeout=STEP_SECONDS)
        await fourth.ack_sync(timeout=STEP_SECONDS)
        info = await sub.consumer_info()
        assert (info.ack_floor.stream_seq, info.num_ack_pending) == (4, 0), info
        event = json.loads((await advisories.next_msg(timeout=STEP_SECONDS)).data)
        assert (event["type"], event["stream_seq"]) == ("io.nats.jetstream.advisory.v1.terminated", 2), event
        await js.delete_stream("VERBS")


async def backoff_and_max_deliver(server):
    async with jetstream(server) as (nc, js):
        advisories = await nc.subscribe("$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.BACKOFF.b")
        await filled(js, "BACKOFF", 1)
        sub = await js.pull_subscribe(
            "BACKOFF.*", "b", config=api.ConsumerConfig(max_deliver=3, backoff=[0.1, 0.3]))
        times = []
        for delivery in range(1, 4):
            (m,) = await sub.fetch(1, timeout=STEP_SECONDS)
            times.append(time.monotonic())
            assert m.metadata.num_delivered == delivery
        assert times[1] - times[0] >= 0.09 and times[2] - times[1] >= 0.29, times
        waiting = asyncio.create_task(sub.fetch(1, timeout=0.8))
        event = json.loads((await advisories.next_msg(timeout=STEP_SECONDS)).data)
        assert (event["stream_seq"], event["deliveries"]) == (1, 3), event
        try:
            await waiting
        except errors.TimeoutError:
            pass
        else:
            raise AssertionError("delivered too often")
        await js.delete_stream("BACKOFF")


async def headers_only_and_inactivity(server):
    async with jetstream(server) as (_, js):
        await filled(js, "HEADERS", 0)
        await js.publish("HEADERS.x", b"twelve bytes", headers={"Own": "kept"})
        info = await js.add_consumer("HEADERS", headers_only=True, inactive_threshold=0.3)
        sub = await js.pull_subscribe_bind(info.name, "HEADERS")
        (m,) = await sub.fetch(1, timeout=STEP_SECONDS)
        assert (m.data, m.headers) == (b"", {"Own": "kept", "Nats-Msg-Size": "12"}), m.headers
        # With a message that is not acknowledged it would be active for long.
        await m.ack_sync(timeout=STEP_SECONDS)

        async def gone():
            try:
                await js.consumer_info("HEADERS", info.name)
            except js_errors.NotFoundError:
                return True
            return False
        await eventually("the idle consumer is gone", gone)
        await js.delete_stream("HEADERS")


async def pause_and_reset(server):
    async with jetstream(server) as (_, js):
        await filled(js, "PAUSE", 6)
        sub = await js.pull_subscribe("PAUSE.*", "p")
        until = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(hours=1)
        paused = await js.pause_consumer("PAUSE", "p", until.isoformat().replace("+00:00", "Z"))
        assert paused.paused, paused
        assert (await js.consumer_info("PAUSE", "p")).paused
        try:
            await sub.fetch(1, timeout=0.3)
        except errors.TimeoutError:
            pass
        else:
            raise AssertionError("delivered in a pause")
        assert not (await js.resume_consumer("PAUSE", "p")).paused
        for m in await sub.fetch(4, timeout=STEP_SECONDS):
            await m.ack_sync(timeout=STEP_SECONDS)
        reset = await js.reset_consumer("PAUSE", "p", seq=2)
        assert reset.reset_seq == 2, reset
        assert texts(await sub.fetch(2, timeout=STEP_SECONDS)) == ["1", "2"]
        await js.delete_stream("PAUSE")


async def consumers_across_restart(_):
    async with kept() as server, jetstream(server) as (nc, js):
        await js.add_stream(name="KEPT", subjects=["kept"])
        for i in range(100):
            await js.publish("kept", str(i).encode())
        pull = await js.pull_subscribe("kept", "worker")
        for m in await pull.fetch(20, timeout=STEP_SECONDS):
            await m.ack_sync(timeout=STEP_SECONDS)
        ordered = await js.subscribe("kept", ordered_consumer=True, idle_heartbeat=0.5)
        assert [(await ordered.next_msg(timeout=STEP_SECONDS)).data for _ in range(100)][99] == b"99"
        await server.stop()
        await server.start()

        async def back():
            return nc.is_connected
        await eventually("the connection is back", back)
        assert (await js.stream_info("KEPT")).state.messages == 100
        assert (await js.publish("kept", b"100")).seq == 101
        assert texts(await pull.fetch(3, timeout=STEP_SECONDS)) == ["20", "21", "22"]
        assert (await ordered.next_msg(timeout=STEP_SECONDS)).data == b"100"


async def kv_put_get_delete(server):
    async with jetstream(server) as (_, js):
        kv = await js.create_key_value(bucket="BASICS", history=3)
        assert [await kv.put("a.b", str(i).encode()) for i in range(5)] == [1, 2, 3, 4, 5]
        entry = await kv.get("a.b")
        assert (entry.value, entry.revision, entry.operation) == (b"4", 5, None), entry
        assert (await kv.get("a.b", revision=4)).value == b"3"
        await kv.delete("a.b")
        history = [(e.value, e.operation) for e in await kv.history("a.b")]
        assert history == [(b"3", None), (b"4", None), (b"", "DEL")] or \
            history == [(b"3", None), (b"4", None), (None, "DEL")], history
        try:
            await kv.get("a.b")
        except js_errors.KeyNotFoundError as error:
            assert error.op == "DEL", error
        else:
            raise AssertionError("a deleted key")
        try:
            await kv.get("never")
        except js_errors.KeyNotFoundError:
            pass
        else:
            raise AssertionError("a key that never was")
        await kv.purge("a.b")
        assert len(await kv.history("a.b")) == 1
        status = await kv.status()
        assert status.values == 1 and status.history == 3
        await js.delete_key_value("BASICS")


async def kv_create_update_races(server):
    async with jetstream(server) as (_, js):
        kv = await js.create_key_value(bucket="RACE")
        created = await asyncio.gather(
            *(kv.create("leader", str(i).encode()) for i in range(10)), return_exceptions=True)
        winners = [i for i, result in enumerate(created) if isinstance(result, int)]
        assert len(winners) == 1, created
        assert all(isinstance(r, (int, js_errors.KeyWrongLastSequenceError)) for r in created), created
        assert (await kv.get("leader")).value == str(winners[0]).encode()
        await kv.put("sum", b"0")

        async def add(rounds):
            while rounds:
                entry = await kv.get("sum")
                try:
                    await kv.update("sum", str(int(entry.value) + 1).encode(), last=entry.revision)
                    rounds -= 1
                except js_errors.KeyWrongLastSequenceError:
                    pass
        await asyncio.gather(*(add(10) for _ in range(6)))
        assert (await kv.get("sum")).value == b"60"
        await js.delete_key_value("RACE")


async def kv_watch_and_keys(server):
    async with jetstream(server) as (_, js):
        kv = await js.create_key_value(bucket="WATCH", history=5)
        for i in range(3):
            await kv.put("x.1", str(i).encode())
            await kv.put("y.1", str(i).encode())
        await kv.delete("y.1")

        async def collect(watcher):
            got = []
            while entry := await watcher.updates(timeout=STEP_SECONDS):
                got.append((entry.key, entry.value, entry.operation))
            return got, watcher
        got, watcher = await collect(await kv.watchall())
        assert [(k, o) for k, _, o in got] == [("x.1", None), ("y.1", "DEL")], got
        await kv.put("z.1", b"new")
        entry = await watcher.updates(timeout=STEP_SECONDS)
        assert (entry.key, entry.value) == ("z.1", b"new")
        await watcher.stop()
        got, _ = await collect(await kv.watch("x.*", include_history=True))
        assert [v for _, v, _ in got] == [b"0", b"1", b"2"], got
        got, _ = await collect(await kv.watchall(ignore_deletes=True))
        assert [k for k, _, _ in got] == ["x.1", "z.1"], got
        got, _ = await collect(await kv.watch("x.1", meta_only=True))
        assert [v for _, v, _ in got] == [b""], got
        assert sorted(await kv.keys()) == ["x.1", "z.1"]
        await js.delete_key_value("WATCH")


async def kv_ttl_and_markers(server):
    async with jetstream(server) as (_, js):
        kv = await js.create_key_value(bucket="AGING", ttl=0.4)
        await kv.put("k", b"x")

        async def gone():
            try:
                await kv.get("k")
            except js_errors.KeyNotFoundError:
                return True
            return False
        await eventually("the key is gone", gone)
        await js.delete_key_value("AGING")
        kv = await js.create_key_value(bucket="MARKED", limit_marker_ttl=2.0)
        await kv.create("k", b"x", msg_ttl=1.0)

        async def marked():
            try:
                m = await js.get_last_msg("KV_MARKED", "$KV.MARKED.k")
            except js_errors.NotFoundError:
                return False
            return (m.headers or {}).get("Nats-Marker-Reason") == "MaxAge"
        await eventually("a marker stands for the key", marked)
        await js.delete_key_value("MARKED")


def pattern(size):
    return (bytes(i * 7 % 251 for i in range(251)) * (size // 251 + 1))[:size]


async def object_chunks(server):
    async with jetstream(server) as (_, js):
        store = await js.create_object_store("SIZES")
        for size, chunk, chunks in ((0, None, 0), (1, None, 1), (131072, None, 1), (131073, None, 2),
                                    (3 << 20, None, 24), (1000, 10, 100)):
            data = pattern(size)
            options = api.ObjectMetaOptions(max_chunk_size=chunk) if chunk else None
            name = f"size {size} of {chunk}"
            info = await store.put(name, data, meta=api.ObjectMeta(name=name, options=options))
            assert (info.size, info.chunks) == (size, chunks), info
            assert (await store.get(name)).data == data
        await js.delete_object_store("SIZES")


async def object_lifecycle(server):
    async with jetstream(server) as (_, js):
        store = await js.create_object_store("OBJECTS")
        await store.put("o", pattern(500_000), meta=api.ObjectMeta(description="described"))
        await store.put("o", io.BytesIO(b"small"))
        into = io.BytesIO()
        await store.get("o", writeinto=into)
        assert into.getvalue() == b"small"
        assert (await store.status()).size < 1000
        watcher = await store.watch()
        assert (await watcher.updates(timeout=STEP_SECONDS)).name == "o"
        assert await watcher.updates(timeout=STEP_SECONDS) is None
        await store.put("second", b"x")
        assert (await watcher.updates(timeout=STEP_SECONDS)).name == "second"
        await store.delete("o")
        deleted = await watcher.updates(timeout=STEP_SECONDS)
        assert deleted.name == "o" and deleted.deleted
        await watcher.stop()
        try:
            await store.get("o")
        except js_errors.ObjectNotFoundError:
            pass
        else:
            raise AssertionError("a deleted object")
        assert [info.name for info in await store.list(ignore_deletes=True)] == ["second"]
        await store.update_meta("second", api.ObjectMeta(name="second", description="changed"))
        assert (await store.get_info("second")).description == "changed"
        await store.seal()
        try:
            await store.put("late", b"x")
        except (js_errors.APIError, errors.Error):
            pass
        else:
            raise AssertionError("put into a sealed bucket")
        assert (await store.status()).sealed
        assert (await store.get("second")).data == b"x"
        await js.delete_object_store("OBJECTS")


async def object_digest_mismatch(server):
    async with jetstream(server) as (_, js):
        store = await js.create_object_store("DIGEST")
        info = await store.put("broken", pattern(1000))
        chunk = f"$O.DIGEST.C.{info.nuid}"
        m = await js.get_last_msg("OBJ_DIGEST", chunk)
        await js.delete_msg("OBJ_DIGEST", m.seq)
        await js.publish(chunk, b"x" * 1000)
        try:
            await store.get("broken")
        except js_errors.DigestMismatchError:
            pass
        else:
            raise AssertionError("a broken object")
        await js.delete_object_store("DIGEST")


async def service_discovery_and_errors(server):
    async with jetstream(server) as (client, _), jetstream(server) as (one, _), jetstream(server) as (two, _):
        async def double(request):
            try:
                await request.respond(str(2 * int(request.data)).encode(), headers={"Own": "header"})
            except ValueError:
                raise ServiceError(code="400", description="not a number") from None
        services = []
        for nc in (one, two):
            service = await add_service(nc, ServiceConfig(name="Math", version="1.2.3", description="doubles"))
            group = service.add_group(name="math")
            await group.add_endpoint(EndpointConfig(name="double", handler=double))
            await nc.flush()
            services.append(service)

        async def gather(subject, count):
            inbox = client.new_inbox()
            sub = await client.subscribe(inbox)
            await client.publish(subject, b"", reply=inbox)
            return [json.loads((await sub.next_msg(timeout=STEP_SECONDS)).data) for _ in range(count)]
        pings = await gather("$SRV.PING.Math", 2)
        assert {p["id"] for p in pings} == {s.id for s in services} and pings[0]["version"] == "1.2.3", pings
        (info,) = await gather(f"$SRV.INFO.Math.{services[0].id}", 1)
        assert info["endpoints"][0]["subject"] == "math.double" and info["endpoints"][0]["queue_group"] == "q", info
        for _ in range(20):
            reply = await client.request("math.double", b"21", timeout=STEP_SECONDS)
            assert (reply.data, reply.headers["Own"]) == (b"42", "header")
        reply = await client.request("math.double", b"x", timeout=STEP_SECONDS)
        assert (reply.headers["Nats-Service-Error-Code"], reply.headers["Nats-Service-Error"]) == ("400", "not a number")
        stats = await gather("$SRV.STATS.Math", 2)
        assert sum(s["endpoints"][0]["num_requests"] for s in stats) == 21, stats
        assert sum(s["endpoints"][0]["num_errors"] for s in stats) == 1, stats
        for service in services:
            await service.stop()
        try:
            await client.request("math.double", b"1", timeout=STEP_SECONDS)
        except errors.NoRespondersError:
            pass
        else:
            raise AssertionError("a stopped service answers")


SCENARIOS = [
    stream_create_update_delete, stream_configuration_comes_back, stream_list_is_paged, stream_purge_and_delete,
    stream_get_and_direct_get, stream_limits, stream_retention, stream_mirror_and_sources, stream_republish,
    publish_expectations, publish_async, publish_ttl, publish_rollup, publish_atomic_batch,
    consumer_create_and_list, pull_fetch, push_and_queue_push, ordered_consumer, flow_control, deliver_policies,
    ack_verbs, backoff_and_max_deliver, headers_only_and_inactivity, pause_and_reset, consumers_across_restart,
    kv_put_get_delete, kv_create_update_races, kv_watch_and_keys, kv_ttl_and_markers,
    object_chunks, object_lifecycle, object_digest_mismatch, service_discovery_and_errors,
]

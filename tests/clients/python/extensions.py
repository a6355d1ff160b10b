"""What the Go server does not have (docs/extensions.md), with an unmodified nats-py."""

import asyncio
import random

from nats.js import api

from harness import STEP_SECONDS
from jetstream import eventually, filled, jetstream


async def dead_letters(server):
    async with jetstream(server) as (_, js):
        await filled(js, "jobs", 3, retention=api.RetentionPolicy.WORK_QUEUE)
        await js.add_stream(name="dead", subjects=["dead.>"])
        config = api.ConsumerConfig(max_deliver=2, metadata={"dead_letter_subject": "dead.jobs"})
        worker = await js.pull_subscribe("jobs.>", durable="worker", config=config)
        for _ in range(4):
            [message] = await worker.fetch(1, timeout=STEP_SECONDS)
            await {b"0": message.ack, b"1": message.term, b"2": message.nak}[message.data]()

        async def moved():
            return (await js.stream_info("jobs")).state.messages == 0

        await eventually("the work queue is empty", moved)
        letters = [await js.get_msg("dead", sequence) for sequence in (1, 2)]
        fields = ["Stream", "Sequence", "Deliveries", "Reason"]
        got = [(m.data, *(m.headers[f"Nats-Dead-Letter-{field}"] for field in fields)) for m in letters]
        assert got == [(b"1", "jobs", "2", "1", "terminated"), (b"2", "jobs", "3", "2", "max_deliver")], got


async def order_per_key(server):
    async with jetstream(server) as (_, js):
        await js.add_stream(name="keyed", subjects=["keyed.*"], storage=api.StorageType.MEMORY)
        done = {f"keyed.{key}": [] for key in range(5)}
        for subject in done:
            for n in range(20):
                await js.publish(subject, str(n).encode())
        busy, most_busy, tasks, chance = [], [], [], random.Random(1)

        async def work(message):
            busy.append(message.subject)
            most_busy.append(list(busy))
            await asyncio.sleep(chance.random() / 200)
            busy.remove(message.subject)
            if chance.random() < 0.2:
                return await message.nak()
            done[message.subject].append(int(message.data))
            await message.ack()

        async def start(message):
            tasks.append(asyncio.create_task(work(message)))

        config = api.ConsumerConfig(metadata={"max_ack_pending_per_subject": "1"})
        await js.subscribe("keyed.*", cb=start, manual_ack=True, config=config)

        async def finished():
            return sum(map(len, done.values())) == 100

        await eventually("all messages are processed", finished)
        assert all(numbers == list(range(20)) for numbers in done.values()), done
        assert all(len(set(subjects)) == len(subjects) for subjects in most_busy)
        assert max(map(len, most_busy)) > 1, "subjects are processed side by side"


SCENARIOS = [dead_letters, order_per_key]

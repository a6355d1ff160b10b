package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

var consumerScenarios = []scenario{
	{"consumer_create_update_delete", withJetStream(consumerCreateUpdateDelete)},
	{"consumer_configuration_comes_back", withJetStream(consumerConfiguration)},
	{"consumer_errors", withJetStream(consumerErrors)},
	{"consumer_list_is_paged", withJetStream(consumerList)},
	{"pull_fetch", withJetStream(pullFetch)},
	{"pull_fetch_bytes", withJetStream(pullFetchBytes)},
	{"pull_fetch_no_wait", withJetStream(pullNoWait)},
	{"pull_consume", withJetStream(pullConsume)},
	{"pull_messages_and_drain", withJetStream(pullMessages)},
	{"pull_heartbeats", withJetStream(pullHeartbeats)},
	{"pull_ends_when_consumer_is_deleted", withJetStream(pullDeleted)},
	{"deliver_policies", withJetStream(deliverPolicies)},
	{"filters", withJetStream(filters)},
	{"ack_all", withJetStream(ackAll)},
	{"ack_verbs", withJetStream(ackVerbs)},
	{"nak_with_delay", withJetStream(nakWithDelay)},
	{"nak_delay_grows_with_backoff", withJetStream(nakWithBackoff)},
	{"in_progress", withJetStream(inProgress)},
	{"backoff_and_max_deliver", withJetStream(backoff)},
	{"max_ack_pending", withJetStream(maxAckPending)},
	{"ephemeral_inactivity", withJetStream(inactivity)},
	{"headers_only", withJetStream(headersOnly)},
	{"pause_and_resume", withJetStream(pause)},
	{"consumer_reset", withJetStream(consumerReset)},
	{"priority_overflow", withJetStream(overflow)},
	{"priority_pinned", withJetStream(pinned)},
	{"priority_prioritized", withJetStream(prioritized)},
	{"consumer_samples_acks", withJetStream(sampling)},
	{"ordered_consumer", withJetStream(ordered)},
	{"ordered_consumer_with_gaps", withJetStream(orderedGaps)},
	{"ordered_consumer_across_restart", withStore(orderedRestart)},
	{"consume_across_restart", withStore(consumeRestart)},
}

func consumerCreateUpdateDelete(c *jsCheck) {
	stream := c.filled("CCRUD", 5)
	config := jetstream.ConsumerConfig{Durable: "worker", Description: "first"}
	c.consumer(stream, config)
	c.consumer(stream, config)
	_, err := stream.CreateConsumer(c.ctx, jetstream.ConsumerConfig{Durable: "worker", Description: "other"})
	c.that(errors.Is(err, jetstream.ErrConsumerExists), "%v", err)
	config.Description, config.MaxAckPending = "second", 3
	updated, err := stream.UpdateConsumer(c.ctx, config)
	c.ok(err)
	c.that(updated.CachedInfo().Config.MaxAckPending == 3, "%+v", updated.CachedInfo())
	_, err = stream.UpdateConsumer(c.ctx, jetstream.ConsumerConfig{Durable: "none"})
	c.that(errors.Is(err, jetstream.ErrConsumerDoesNotExist), "%v", err)
	ephemeral := c.consumer(stream, jetstream.ConsumerConfig{})
	c.that(ephemeral.CachedInfo().Config.Durable == "" && ephemeral.CachedInfo().Name != "", "%+v", ephemeral.CachedInfo())
	c.that(ephemeral.CachedInfo().Config.InactiveThreshold == 5*time.Second, "%+v", ephemeral.CachedInfo().Config)
	named := c.consumer(stream, jetstream.ConsumerConfig{Name: "named"})
	c.that(named.CachedInfo().Name == "named", "%+v", named.CachedInfo())
	c.ok(stream.DeleteConsumer(c.ctx, "worker"))
	_, err = stream.Consumer(c.ctx, "worker")
	c.hasCode(err, 10014)
	c.hasCode(stream.DeleteConsumer(c.ctx, "worker"), 10014)
	_, err = c.js.Consumer(c.ctx, "NOSTREAM", "worker")
	c.hasCode(err, 10059)
	c.ok(c.js.DeleteStream(c.ctx, "CCRUD"))
}

func consumerConfiguration(c *jsCheck) {
	stream := c.filled("CCONFIG", 5)
	start := time.Now().Add(-time.Hour).UTC().Truncate(time.Second)
	asked := jetstream.ConsumerConfig{
		Name: "full", Durable: "full", Description: "all of it",
		DeliverPolicy: jetstream.DeliverByStartTimePolicy, OptStartTime: &start,
		AckPolicy: jetstream.AckExplicitPolicy, AckWait: time.Second, MaxDeliver: 4,
		BackOff:        []time.Duration{time.Second, 2 * time.Second},
		FilterSubjects: []string{"CCONFIG.1", "CCONFIG.2"}, ReplayPolicy: jetstream.ReplayOriginalPolicy,
		SampleFrequency: "50", MaxWaiting: 9, MaxAckPending: 8, HeadersOnly: true, MaxRequestBatch: 7,
		MaxRequestExpires: time.Minute, MaxRequestMaxBytes: 4096, InactiveThreshold: time.Hour,
		Replicas: 1, MemoryStorage: true, Metadata: map[string]string{"owner": "checks"},
	}
	got := c.consumer(stream, asked).CachedInfo().Config
	got.Metadata = map[string]string{"owner": got.Metadata["owner"]}
	c.that(got.OptStartTime.Equal(start), "%v", got.OptStartTime)
	got.OptStartTime, asked.OptStartTime = nil, nil
	c.that(fmt.Sprintf("%+v", got) == fmt.Sprintf("%+v", asked), "%+v is not %+v", got, asked)
	c.ok(c.js.DeleteStream(c.ctx, "CCONFIG"))
}

func consumerErrors(c *jsCheck) {
	stream := c.filled("CERRORS", 5)
	for _, t := range []struct {
		code   int
		config jetstream.ConsumerConfig
	}{
		{10136, jetstream.ConsumerConfig{FilterSubject: "CERRORS.1", FilterSubjects: []string{"CERRORS.2"}}},
		{10138, jetstream.ConsumerConfig{FilterSubjects: []string{"CERRORS.*", "CERRORS.2"}}},
		{10139, jetstream.ConsumerConfig{FilterSubjects: []string{"CERRORS.1", ""}}},
		{10116, jetstream.ConsumerConfig{MaxDeliver: 1, BackOff: []time.Duration{time.Second, time.Second}}},
		{10094, jetstream.ConsumerConfig{OptStartSeq: 5}},
		{10094, jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverByStartSequencePolicy}},
		{10086, jetstream.ConsumerConfig{RateLimit: 1024}},
		{10074, jetstream.ConsumerConfig{Durable: "named", Name: "named", Replicas: 3}},
		{10159, jetstream.ConsumerConfig{PriorityPolicy: jetstream.PriorityPolicyPinned}},
	} {
		_, err := stream.CreateConsumer(c.ctx, t.config)
		c.that(err != nil, "accepted: %+v", t.config)
		c.hasCode(err, t.code)
	}
	c.ok(c.js.DeleteStream(c.ctx, "CERRORS"))
}

func consumerList(c *jsCheck) {
	stream := c.filled("CLIST", 0)
	var expected []string
	for i := range 600 {
		expected = append(expected, fmt.Sprintf("c%03d", i))
		c.consumer(stream, jetstream.ConsumerConfig{Durable: expected[i], MemoryStorage: true})
	}
	var names []string
	list := stream.ConsumerNames(c.ctx)
	for name := range list.Name() {
		names = append(names, name)
	}
	c.ok(list.Err())
	c.that(slices.Equal(names, expected), "%d names", len(names))
	names = nil
	infos := stream.ListConsumers(c.ctx)
	for info := range infos.Info() {
		names = append(names, info.Name)
	}
	c.ok(infos.Err())
	c.that(slices.Equal(names, expected), "%d infos", len(names))
	c.ok(c.js.DeleteStream(c.ctx, "CLIST"))
}

func pullFetch(c *jsCheck) {
	stream := c.filled("FETCH", 10)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "fetcher"})
	messages := c.fetch(consumer, 4)
	c.that(slices.Equal(texts(messages), numbers(0, 4)), "%v", texts(messages))
	metadata := c.metadata(messages[3])
	c.that(metadata.Stream == "FETCH" && metadata.Consumer == "fetcher" && metadata.NumPending == 6 &&
		metadata.NumDelivered == 1 && metadata.Sequence.Stream == 4 && metadata.Sequence.Consumer == 4 &&
		time.Since(metadata.Timestamp) < time.Minute, "%+v", metadata)
	info := c.info(consumer)
	c.that(info.NumAckPending == 4 && info.NumPending == 6 && info.Delivered.Stream == 4 && info.AckFloor.Stream == 0, "%+v", info)
	for _, m := range messages {
		c.ok(m.DoubleAck(c.ctx))
		c.that(errors.Is(m.Ack(), jetstream.ErrMsgAlreadyAckd), "acknowledged twice")
	}
	batch, err := consumer.Fetch(20, jetstream.FetchMaxWait(300*time.Millisecond))
	c.ok(err)
	count := 0
	for range batch.Messages() {
		count++
	}
	c.ok(batch.Error())
	c.that(count == 6, "%d messages until it expired", count)
	// What comes while it waits.
	go func() {
		c.holds("the request waits", func() bool { return c.info(consumer).NumWaiting == 1 })
		c.nc.Publish("FETCH.late", []byte("late"))
	}()
	m, err := consumer.Next(jetstream.FetchMaxWait(stepTime))
	c.ok(err)
	c.that(string(m.Data()) == "late", "%s", m.Data())
	_, err = consumer.Next(jetstream.FetchMaxWait(100 * time.Millisecond))
	c.that(errors.Is(err, nats.ErrTimeout), "%v", err)
	c.ok(c.js.DeleteStream(c.ctx, "FETCH"))
}

func pullFetchBytes(c *jsCheck) {
	stream := c.filled("FBYTES", 0)
	for range 10 {
		c.put("FBYTES.x", strings.Repeat("x", 1000))
	}
	consumer := c.consumer(stream, jetstream.ConsumerConfig{AckPolicy: jetstream.AckNonePolicy})
	batch, err := consumer.FetchBytes(3500, jetstream.FetchMaxWait(stepTime))
	c.ok(err)
	count := 0
	for range batch.Messages() {
		count++
	}
	c.ok(batch.Error())
	c.that(count == 3, "%d messages", count)
	batch, err = consumer.FetchBytes(500, jetstream.FetchMaxWait(stepTime))
	c.ok(err)
	for range batch.Messages() {
		c.failf("a message too large")
	}
	c.ok(c.js.DeleteStream(c.ctx, "FBYTES"))
}

func pullNoWait(c *jsCheck) {
	stream := c.filled("NOWAIT", 3)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{})
	for _, expected := range []int{2, 1, 0} {
		batch, err := consumer.FetchNoWait(2)
		c.ok(err)
		count := 0
		for range batch.Messages() {
			count++
		}
		c.ok(batch.Error())
		c.that(count == expected, "%d messages, not %d", count, expected)
	}
	c.ok(c.js.DeleteStream(c.ctx, "NOWAIT"))
}

func pullConsume(c *jsCheck) {
	stream := c.filled("CONSUME", 0)
	const count = 3000
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "consumer", MaxAckPending: 200})
	done := make(chan struct{})
	expected := 0
	wrong := ""
	consuming, err := consumer.Consume(func(m jetstream.Msg) {
		if string(m.Data()) != fmt.Sprint(expected) {
			wrong = string(m.Data())
		}
		m.Ack()
		if expected++; expected == count {
			close(done)
		}
	}, jetstream.PullMaxMessages(100))
	c.ok(err)
	for i := range count {
		_, err := c.js.PublishAsync("CONSUME.x", fmt.Append(nil, i))
		c.ok(err)
	}
	wait(c.check, "everything is consumed", done)
	consuming.Stop()
	c.that(wrong == "", "out of order: %s", wrong)
	c.holds("everything is acknowledged", func() bool {
		info := c.info(consumer)
		return info.AckFloor.Stream == count && info.NumAckPending == 0 && info.NumPending == 0
	})
	c.holds("nothing waits", func() bool { return c.info(consumer).NumWaiting == 0 })
	c.ok(c.js.DeleteStream(c.ctx, "CONSUME"))
}

func pullMessages(c *jsCheck) {
	stream := c.filled("MESSAGES", 50)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{})
	messages, err := consumer.Messages(jetstream.PullMaxMessages(10), jetstream.PullExpiry(time.Second))
	c.ok(err)
	for i := range 50 {
		m, err := messages.Next()
		c.ok(err)
		c.that(string(m.Data()) == fmt.Sprint(i), "%s", m.Data())
		c.ok(m.Ack())
	}
	messages.Drain()
	_, err = messages.Next()
	c.that(errors.Is(err, jetstream.ErrMsgIteratorClosed), "%v", err)
	limited, err := c.consumer(stream, jetstream.ConsumerConfig{}).Messages(jetstream.StopAfter(7))
	c.ok(err)
	for range 7 {
		_, err := limited.Next()
		c.ok(err)
	}
	_, err = limited.Next()
	c.that(errors.Is(err, jetstream.ErrMsgIteratorClosed), "%v", err)
	c.ok(c.js.DeleteStream(c.ctx, "MESSAGES"))
}

func pullHeartbeats(c *jsCheck) {
	stream := c.filled("BEATS", 0)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{})
	// The client reports missing heartbeats, and none are.
	batch, err := consumer.Fetch(1, jetstream.FetchMaxWait(1200*time.Millisecond), jetstream.FetchHeartbeat(200*time.Millisecond))
	c.ok(err)
	for range batch.Messages() {
		c.failf("a message")
	}
	c.ok(batch.Error())
	inbox := c.nc.NewInbox()
	sub := c.subscribe(c.nc, inbox)
	c.ok(c.nc.PublishRequest("$JS.API.CONSUMER.MSG.NEXT.BEATS."+consumer.CachedInfo().Name, inbox,
		[]byte(`{"batch":1,"expires":900000000,"idle_heartbeat":200000000}`)))
	m := c.next(sub)
	c.that(m.Header.Get("Status") == "100" && m.Header.Get("Description") == "Idle Heartbeat", "%+v", m.Header)
	for m.Header.Get("Status") == "100" {
		m = c.next(sub)
	}
	c.that(m.Header.Get("Status") == "408" && m.Header.Get("Description") == "Request Timeout" &&
		m.Header.Get("Nats-Pending-Messages") == "1" && m.Header.Get("Nats-Pending-Bytes") == "0", "%+v", m.Header)
	c.ok(c.js.DeleteStream(c.ctx, "BEATS"))
}

func pullDeleted(c *jsCheck) {
	stream := c.filled("GONE", 0)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "gone"})
	batch, err := consumer.Fetch(1, jetstream.FetchMaxWait(stepTime))
	c.ok(err)
	c.holds("the request waits", func() bool { return c.info(consumer).NumWaiting == 1 })
	c.ok(stream.DeleteConsumer(c.ctx, "gone"))
	for range batch.Messages() {
		c.failf("a message")
	}
	c.that(errors.Is(batch.Error(), jetstream.ErrConsumerDeleted), "%v", batch.Error())
	c.ok(c.js.DeleteStream(c.ctx, "GONE"))
}

func deliverPolicies(c *jsCheck) {
	stream := c.filled("POLICIES", 4)
	m, err := stream.GetMsg(c.ctx, 4)
	c.ok(err)
	between := m.Time.Add(time.Millisecond)
	time.Sleep(20 * time.Millisecond)
	c.put("POLICIES.0", "4")
	c.put("POLICIES.1", "5")
	for _, t := range []struct {
		name     string
		config   jetstream.ConsumerConfig
		expected []string
	}{
		{"all", jetstream.ConsumerConfig{}, numbers(0, 6)},
		{"last", jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverLastPolicy}, numbers(5, 6)},
		{"new", jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverNewPolicy}, nil},
		{"sequence", jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverByStartSequencePolicy, OptStartSeq: 3}, numbers(2, 6)},
		{"time", jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverByStartTimePolicy, OptStartTime: &between}, numbers(4, 6)},
		{"last per subject", jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverLastPerSubjectPolicy, FilterSubject: "POLICIES.*"}, []string{"2", "3", "4", "5"}},
	} {
		consumer := c.consumer(stream, t.config)
		c.that(int(consumer.CachedInfo().NumPending) == len(t.expected), "%s: %d pending", t.name, consumer.CachedInfo().NumPending)
		batch, err := consumer.FetchNoWait(10)
		c.ok(err)
		var got []string
		for m := range batch.Messages() {
			got = append(got, string(m.Data()))
		}
		c.that(slices.Equal(got, t.expected), "%s: %v", t.name, got)
	}
	c.ok(c.js.DeleteStream(c.ctx, "POLICIES"))
}

func filters(c *jsCheck) {
	stream := c.filled("FILTERS", 20)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "some", FilterSubjects: []string{"FILTERS.3", "FILTERS.15", "FILTERS.9"}})
	c.that(consumer.CachedInfo().NumPending == 3, "%d pending", consumer.CachedInfo().NumPending)
	c.that(slices.Equal(texts(c.fetch(consumer, 3)), []string{"3", "9", "15"}), "another order")
	// Updated to other filters it goes on where it was.
	_, err := stream.UpdateConsumer(c.ctx, jetstream.ConsumerConfig{Durable: "some", FilterSubject: "FILTERS.*"})
	c.ok(err)
	c.that(slices.Equal(texts(c.fetch(consumer, 4)), numbers(16, 20)), "another place")
	c.ok(c.js.DeleteStream(c.ctx, "FILTERS"))
}

func ackAll(c *jsCheck) {
	stream := c.filled("ACKALL", 6)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{AckPolicy: jetstream.AckAllPolicy})
	messages := c.fetch(consumer, 6)
	c.ok(messages[3].DoubleAck(c.ctx))
	info := c.info(consumer)
	c.that(info.NumAckPending == 2 && info.AckFloor.Stream == 4, "%+v", info)
	c.ok(c.js.DeleteStream(c.ctx, "ACKALL"))
}

func ackVerbs(c *jsCheck) {
	terminated := c.subscribe(c.nc, "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.VERBS.verbs")
	naked := c.subscribe(c.nc, "$JS.EVENT.ADVISORY.CONSUMER.MSG_NAKED.VERBS.verbs")
	stream := c.filled("VERBS", 4)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "verbs"})
	messages := c.fetch(consumer, 4)
	c.ok(messages[0].Nak())
	c.ok(messages[1].Term())
	c.ok(messages[2].TermWithReason("not wanted"))
	c.ok(messages[3].DoubleAck(c.ctx))
	again := c.fetch(consumer, 1)[0]
	c.that(string(again.Data()) == "0" && c.metadata(again).NumDelivered == 2, "%s", again.Data())
	info := c.info(consumer)
	c.that(info.NumAckPending == 1 && info.NumRedelivered == 1, "%+v", info)
	c.ok(again.DoubleAck(c.ctx))
	c.that(c.info(consumer).AckFloor.Stream == 4, "%+v", c.info(consumer))
	var event struct {
		Type      string `json:"type"`
		Stream    string `json:"stream"`
		Sequence  int    `json:"stream_seq"`
		Delivered int    `json:"deliveries"`
		Reason    string `json:"reason"`
	}
	c.ok(json.Unmarshal(c.next(naked).Data, &event))
	c.that(event.Type == "io.nats.jetstream.advisory.v1.nak" && event.Sequence == 1 && event.Delivered == 1, "%+v", event)
	c.ok(json.Unmarshal(c.next(terminated).Data, &event))
	c.that(event.Type == "io.nats.jetstream.advisory.v1.terminated" && event.Sequence == 2 && event.Reason == "", "%+v", event)
	c.ok(json.Unmarshal(c.next(terminated).Data, &event))
	c.that(event.Stream == "VERBS" && event.Sequence == 3 && event.Reason == "not wanted", "%+v", event)
	c.ok(c.js.DeleteStream(c.ctx, "VERBS"))
}

func nakWithDelay(c *jsCheck) {
	stream := c.filled("DELAY", 1)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{})
	began := time.Now()
	c.ok(c.fetch(consumer, 1)[0].NakWithDelay(400 * time.Millisecond))
	again := c.fetch(consumer, 1)[0]
	c.that(time.Since(began) >= 400*time.Millisecond, "after %v", time.Since(began))
	c.that(c.metadata(again).NumDelivered == 2, "delivered %d times", c.metadata(again).NumDelivered)
	c.ok(c.js.DeleteStream(c.ctx, "DELAY"))
}

func nakWithBackoff(c *jsCheck) {
	const delay, growth = 100 * time.Millisecond, 500 * time.Millisecond
	consumer := c.consumer(c.filled("GROWTH", 1), jetstream.ConsumerConfig{
		MaxDeliver: 5, BackOff: []time.Duration{time.Minute, time.Minute + growth}})
	message := c.fetch(consumer, 1)[0]
	for _, least := range []time.Duration{delay, delay + growth} {
		began := time.Now()
		c.ok(message.NakWithDelay(delay))
		message = c.fetch(consumer, 1)[0]
		c.that(time.Since(began) >= least, "after %v instead of %v", time.Since(began), least)
	}
	c.ok(c.js.DeleteStream(c.ctx, "GROWTH"))
}

func inProgress(c *jsCheck) {
	stream := c.filled("PROGRESS", 2)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{AckWait: time.Second})
	messages := c.fetch(consumer, 2)
	for range 5 {
		time.Sleep(300 * time.Millisecond)
		c.ok(messages[0].InProgress())
	}
	again := c.fetch(consumer, 1)[0]
	c.that(string(again.Data()) == "1", "%s was worked on", again.Data())
	c.ok(messages[0].DoubleAck(c.ctx))
	c.ok(again.DoubleAck(c.ctx))
	c.that(c.info(consumer).AckFloor.Stream == 2, "%+v", c.info(consumer))
	c.ok(c.js.DeleteStream(c.ctx, "PROGRESS"))
}

func backoff(c *jsCheck) {
	events := c.subscribe(c.nc, "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.BACKOFF.backoff")
	stream := c.filled("BACKOFF", 1)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{
		Durable: "backoff", MaxDeliver: 3, BackOff: []time.Duration{100 * time.Millisecond, 300 * time.Millisecond}})
	var times []time.Time
	for i := range 3 {
		m := c.fetch(consumer, 1)[0]
		times = append(times, time.Now())
		c.that(c.metadata(m).NumDelivered == uint64(i+1), "delivered %d times", c.metadata(m).NumDelivered)
	}
	c.that(times[1].Sub(times[0]) >= 90*time.Millisecond && times[2].Sub(times[1]) >= 290*time.Millisecond, "%v", times)
	_, err := consumer.Next(jetstream.FetchMaxWait(600 * time.Millisecond))
	c.that(errors.Is(err, nats.ErrTimeout), "%v", err)
	var event struct {
		Type      string `json:"type"`
		Consumer  string `json:"consumer"`
		Sequence  int    `json:"stream_seq"`
		Delivered int    `json:"deliveries"`
	}
	c.ok(json.Unmarshal(c.next(events).Data, &event))
	c.that(event.Type == "io.nats.jetstream.advisory.v1.max_deliver" && event.Sequence == 1 && event.Delivered == 3, "%+v", event)
	c.ok(c.js.DeleteStream(c.ctx, "BACKOFF"))
}

func maxAckPending(c *jsCheck) {
	stream := c.filled("PENDING", 10)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{MaxAckPending: 3})
	messages := c.fetch(consumer, 3)
	batch, err := consumer.FetchNoWait(5)
	c.ok(err)
	for range batch.Messages() {
		c.failf("more than may be pending")
	}
	// The library ends the batch before it unsubscribes, so that pull could still get the next message.
	c.holds("the unanswered pull is gone", func() bool { return c.info(consumer).NumWaiting == 0 })
	c.ok(messages[1].DoubleAck(c.ctx))
	c.that(string(c.fetch(consumer, 1)[0].Data()) == "3", "another message")
	c.ok(c.js.DeleteStream(c.ctx, "PENDING"))
}

func inactivity(c *jsCheck) {
	stream := c.filled("INACTIVE", 1)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{InactiveThreshold: 300 * time.Millisecond})
	c.that(consumer.CachedInfo().Config.InactiveThreshold == 300*time.Millisecond, "%+v", consumer.CachedInfo())
	name := consumer.CachedInfo().Name
	kept := c.consumer(stream, jetstream.ConsumerConfig{InactiveThreshold: 400 * time.Millisecond})
	batch, err := kept.Fetch(2, jetstream.FetchMaxWait(2*time.Second))
	c.ok(err)
	c.holds("the idle one is gone", func() bool {
		_, err := stream.Consumer(c.ctx, name)
		return errors.Is(err, jetstream.ErrConsumerNotFound)
	})
	for range batch.Messages() {
	}
	c.ok(batch.Error())
	c.info(kept)
	c.ok(c.js.DeleteStream(c.ctx, "INACTIVE"))
}

func headersOnly(c *jsCheck) {
	stream := c.filled("HEADERS", 0)
	_, err := c.js.PublishMsg(c.ctx, &nats.Msg{Subject: "HEADERS.x", Data: []byte("twelve bytes"), Header: nats.Header{"Own": {"kept"}}})
	c.ok(err)
	m := c.fetch(c.consumer(stream, jetstream.ConsumerConfig{HeadersOnly: true}), 1)[0]
	c.that(len(m.Data()) == 0 && m.Headers().Get("Own") == "kept" && m.Headers().Get("Nats-Msg-Size") == "12", "%+v", m.Headers())
	c.ok(c.js.DeleteStream(c.ctx, "HEADERS"))
}

func pause(c *jsCheck) {
	stream := c.filled("PAUSE", 3)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "paused"})
	until := time.Now().Add(time.Hour)
	answer, err := stream.PauseConsumer(c.ctx, "paused", until)
	c.ok(err)
	c.that(answer.Paused && answer.PauseUntil.Equal(until) && answer.PauseRemaining > 59*time.Minute, "%+v", answer)
	info := c.info(consumer)
	c.that(info.Paused && info.PauseRemaining > 59*time.Minute, "%+v", info)
	batch, err := consumer.Fetch(3, jetstream.FetchMaxWait(stepTime))
	c.ok(err)
	c.holds("the request waits", func() bool { return c.info(consumer).NumWaiting == 1 })
	c.that(c.info(consumer).Delivered.Consumer == 0, "%+v", c.info(consumer))
	resumed, err := stream.ResumeConsumer(c.ctx, "paused")
	c.ok(err)
	c.that(!resumed.Paused, "%+v", resumed)
	count := 0
	for range batch.Messages() {
		count++
	}
	c.that(count == 3, "%d messages after the pause", count)
	// A pause ends by itself.
	_, err = stream.PauseConsumer(c.ctx, "paused", time.Now().Add(300*time.Millisecond))
	c.ok(err)
	c.put("PAUSE.x", "x")
	c.fetch(consumer, 1)
	c.ok(c.js.DeleteStream(c.ctx, "PAUSE"))
}

func consumerReset(c *jsCheck) {
	stream := c.filled("RESET", 10)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "reset"})
	for _, m := range c.fetch(consumer, 5) {
		c.ok(m.DoubleAck(c.ctx))
	}
	answer, err := stream.ResetConsumerToSequence(c.ctx, "reset", 3)
	c.ok(err)
	c.that(answer.ResetSeq == 3, "%+v", answer)
	c.that(slices.Equal(texts(c.fetch(consumer, 3)), numbers(2, 5)), "another place")
	c.ok(c.js.DeleteStream(c.ctx, "RESET"))
}

func overflow(c *jsCheck) {
	stream := c.filled("OVERFLOW", 10)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{
		PriorityPolicy: jetstream.PriorityPolicyOverflow, PriorityGroups: []string{"group"}})
	take := func(options ...jetstream.FetchOpt) int {
		options = append(options, jetstream.FetchPriorityGroup("group"), jetstream.FetchMaxWait(300*time.Millisecond))
		batch, err := consumer.Fetch(5, options...)
		c.ok(err)
		count := 0
		for range batch.Messages() {
			count++
		}
		c.ok(batch.Error())
		return count
	}
	c.that(take(jetstream.FetchMinPending(100)) == 0, "below the pending messages asked for")
	c.that(take(jetstream.FetchMinPending(5)) == 5, "above the pending messages asked for")
	c.that(take(jetstream.FetchMinAckPending(50)) == 0, "below the acknowledgements asked for")
	c.that(take(jetstream.FetchMinAckPending(5)) == 5, "above the acknowledgements asked for")
	c.ok(c.js.DeleteStream(c.ctx, "OVERFLOW"))
}

func pinned(c *jsCheck) {
	events := c.subscribe(c.nc, "$JS.EVENT.ADVISORY.CONSUMER.*.PINNED.pinned")
	stream := c.filled("PINNED", 100)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "pinned",
		PriorityPolicy: jetstream.PriorityPolicyPinned, PriorityGroups: []string{"group"}, PinnedTTL: stepTime})
	var first, second atomic.Int32
	consume := func(count *atomic.Int32) jetstream.ConsumeContext {
		own, err := stream.Consumer(c.ctx, "pinned")
		c.ok(err)
		consuming, err := own.Consume(func(m jetstream.Msg) {
			if m.Headers().Get("Nats-Pin-Id") != "" {
				count.Add(1)
			}
			m.Ack()
		}, jetstream.PullPriorityGroup("group"), jetstream.PullExpiry(2*time.Second))
		c.ok(err)
		return consuming
	}
	a := consume(&first)
	c.holds("the first gets all", func() bool { return first.Load() == 100 })
	defer a.Stop()
	b := consume(&second)
	defer b.Stop()
	c.put("PINNED.x", "x")
	c.holds("the first still gets all", func() bool { return first.Load() == 101 })
	info := c.info(consumer)
	c.that(len(info.PriorityGroups) == 1 && info.PriorityGroups[0].PinnedClientID != "", "%+v", info.PriorityGroups)
	c.ok(stream.UnpinConsumer(c.ctx, "pinned", "group"))
	c.holds("another is pinned", func() bool {
		c.put("PINNED.x", "x")
		return second.Load() > 0 || first.Load() > 105
	})
	c.that(strings.Contains(c.next(events).Subject, "PINNED"), "an event")
	c.ok(c.js.DeleteStream(c.ctx, "PINNED"))
}

func prioritized(c *jsCheck) {
	stream := c.filled("PRIORITY", 0)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "p",
		PriorityPolicy: jetstream.PriorityPolicyPrioritized, PriorityGroups: []string{"group"}})
	low, err := consumer.Fetch(1, jetstream.FetchPriorityGroup("group"), jetstream.FetchPrioritized(5), jetstream.FetchMaxWait(stepTime))
	c.ok(err)
	c.holds("one waits", func() bool { return c.info(consumer).NumWaiting == 1 })
	high, err := consumer.Fetch(1, jetstream.FetchPriorityGroup("group"), jetstream.FetchPrioritized(1), jetstream.FetchMaxWait(stepTime))
	c.ok(err)
	c.holds("two wait", func() bool { return c.info(consumer).NumWaiting == 2 })
	c.put("PRIORITY.x", "first")
	c.that(string(wait(c.check, "the higher gets it", high.Messages()).Data()) == "first", "another")
	c.put("PRIORITY.x", "second")
	c.that(string(wait(c.check, "the lower gets the next", low.Messages()).Data()) == "second", "another")
	c.ok(c.js.DeleteStream(c.ctx, "PRIORITY"))
}

func sampling(c *jsCheck) {
	events := c.subscribe(c.nc, "$JS.EVENT.METRIC.CONSUMER.ACK.SAMPLED.sampled")
	stream := c.filled("SAMPLED", 1)
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "sampled", SampleFrequency: "100%"})
	c.ok(c.fetch(consumer, 1)[0].DoubleAck(c.ctx))
	var event struct {
		Type       string `json:"type"`
		Sequence   int    `json:"stream_seq"`
		Deliveries int    `json:"deliveries"`
		Delay      int    `json:"ack_time"`
	}
	c.ok(json.Unmarshal(c.next(events).Data, &event))
	c.that(event.Type == "io.nats.jetstream.metric.v1.consumer_ack" && event.Sequence == 1 && event.Deliveries == 1 && event.Delay > 0, "%+v", event)
	c.ok(c.js.DeleteStream(c.ctx, "SAMPLED"))
}

func ordered(c *jsCheck) {
	stream := c.filled("ORDERED", 500)
	consumer, err := stream.OrderedConsumer(c.ctx, jetstream.OrderedConsumerConfig{})
	c.ok(err)
	messages, err := consumer.Messages()
	c.ok(err)
	for i := range 500 {
		m, err := messages.Next()
		c.ok(err)
		c.that(string(m.Data()) == fmt.Sprint(i), "%s, not %d", m.Data(), i)
	}
	// The client makes the consumer anew when it is deleted.
	list := stream.ConsumerNames(c.ctx)
	for name := range list.Name() {
		c.ok(stream.DeleteConsumer(c.ctx, name))
	}
	c.put("ORDERED.x", "500")
	m, err := messages.Next()
	c.ok(err)
	c.that(string(m.Data()) == "500", "%s", m.Data())
	messages.Stop()
	some, err := stream.OrderedConsumer(c.ctx, jetstream.OrderedConsumerConfig{
		FilterSubjects: []string{"ORDERED.7", "ORDERED.400"}, DeliverPolicy: jetstream.DeliverByStartSequencePolicy, OptStartSeq: 3})
	c.ok(err)
	c.that(slices.Equal(texts(c.fetch(some, 2)), []string{"7", "400"}), "another order")
	c.ok(c.js.DeleteStream(c.ctx, "ORDERED"))
}

func orderedGaps(c *jsCheck) {
	stream := c.filled("GAPS", 100)
	for _, sequence := range []uint64{1, 10, 11, 12, 50, 99} {
		c.ok(stream.DeleteMsg(c.ctx, sequence))
	}
	consumer, err := stream.OrderedConsumer(c.ctx, jetstream.OrderedConsumerConfig{})
	c.ok(err)
	last := uint64(0)
	for _, m := range c.fetch(consumer, 94) {
		metadata := c.metadata(m)
		c.that(metadata.Sequence.Stream > last, "%+v", metadata)
		last = metadata.Sequence.Stream
	}
	c.that(last == 100, "ended at %d", last)
	c.ok(c.js.DeleteStream(c.ctx, "GAPS"))
}

func orderedRestart(c *jsCheck) {
	stream := c.stream(jetstream.StreamConfig{Name: "RESTART", Subjects: []string{"restart"}})
	for i := range 200 {
		c.put("restart", fmt.Sprint(i))
	}
	consumer, err := stream.OrderedConsumer(c.ctx, jetstream.OrderedConsumerConfig{})
	c.ok(err)
	messages, err := consumer.Messages(jetstream.PullExpiry(2*time.Second), jetstream.PullHeartbeat(500*time.Millisecond),
		jetstream.WithMessagesErrOnMissingHeartbeat(false))
	c.ok(err)
	next := func(expected int) {
		m, err := messages.Next()
		c.ok(err)
		c.that(string(m.Data()) == fmt.Sprint(expected), "%s, not %d", m.Data(), expected)
	}
	for i := range 150 {
		next(i)
	}
	c.server.kill()
	c.ok(c.server.start())
	for i := 150; i < 200; i++ {
		next(i)
	}
	c.holds("the connection is back", c.nc.IsConnected)
	for i := 200; i < 300; i++ {
		c.put("restart", fmt.Sprint(i))
		next(i)
	}
	messages.Stop()
}

func consumeRestart(c *jsCheck) {
	stream := c.stream(jetstream.StreamConfig{Name: "RESTART", Subjects: []string{"restart"}})
	consumer := c.consumer(stream, jetstream.ConsumerConfig{Durable: "worker", AckWait: stepTime})
	seen := make(chan string, 1000)
	consuming, err := consumer.Consume(func(m jetstream.Msg) {
		if m.DoubleAck(c.ctx) == nil {
			seen <- string(m.Data())
		}
	}, jetstream.PullExpiry(2*time.Second))
	c.ok(err)
	defer consuming.Stop()
	for i := range 50 {
		c.put("restart", fmt.Sprint(i))
		c.that(wait(c.check, "a message", seen) == fmt.Sprint(i), "another message")
	}
	c.ok(c.server.stop())
	c.ok(c.server.start())
	c.holds("the connection is back", c.nc.IsConnected)
	for i := 50; i < 100; i++ {
		c.put("restart", fmt.Sprint(i))
		got := wait(c.check, "a message after the restart", seen)
		c.that(got == fmt.Sprint(i), "%s, not %d", got, i)
	}
}

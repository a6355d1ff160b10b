package deployments

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/nats-io/nuid"
)

// The library applies its default timeout to a context without a deadline.
var (
	ctx        = context.Background()
	apiTimeout = jetstream.WithDefaultTimeout(requestTime)
)

func jetStream(client *nats.Conn) jetstream.JetStream { return must(jetstream.New(client, apiTimeout)) }

// orders runs an application on the stream ORDERS. A publisher and a worker stay active during the restarts, and a
// batch job runs between the restarts. Both consumers must get every acknowledged order, and the stream must keep it.
func (d *deployment) orders(owner, publisher, reader jetstream.JetStream, replicas int) {
	stream := placed(d, func() (jetstream.Stream, error) {
		return owner.CreateStream(ctx, jetstream.StreamConfig{Name: "ORDERS", Subjects: []string{"orders.>"}, Replicas: replicas})
	})
	worker := must(reader.CreateConsumer(ctx, "ORDERS", jetstream.ConsumerConfig{Durable: "worker", AckWait: 2 * time.Second}))
	batch := must(reader.CreateConsumer(ctx, "ORDERS", jetstream.ConsumerConfig{Durable: "batch", AckWait: time.Hour}))

	// acknowledged maps order ids to stream sequences. processed holds the ids that the worker has seen.
	var acknowledged, processed sync.Map
	publish := func(limit time.Duration) (uint64, error) {
		limited, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		id := nuid.Next()
		ack, err := publisher.Publish(limited, "orders.new", []byte(id), jetstream.WithMsgID(id))
		if err != nil {
			return 0, err
		}
		acknowledged.Store(id, ack.Sequence)
		return ack.Sequence, nil
	}
	go func() {
		for d.Context().Err() == nil {
			d.checking.Lock()
			// A publish may fail during a restart. The stream then owes nothing for that order.
			_, _ = publish(time.Second)
			d.checking.Unlock()
			time.Sleep(100 * time.Millisecond)
		}
	}()
	consuming := must(worker.Consume(func(order jetstream.Msg) {
		processed.Store(string(order.Data()), true)
		// A lost acknowledgement only causes a redelivery.
		_ = order.Ack()
	}, jetstream.PullExpiry(2*time.Second)))
	d.Cleanup(consuming.Stop)

	var position uint64
	d.check(func() {
		last := must(publish(requestTime))
		orders := fetch(batch, position, last)
		for _, order := range orders[:len(orders)-1] {
			ok(order.Ack())
		}
		limited, cancel := context.WithTimeout(ctx, requestTime)
		defer cancel()
		ok(orders[len(orders)-1].DoubleAck(limited))
		position = last

		audit := must(stream.CreateConsumer(ctx, jetstream.ConsumerConfig{Durable: fmt.Sprint("audit", d.round), AckPolicy: jetstream.AckNonePolicy, Replicas: 1}))
		if d.runsPeer() {
			waitUntilReachable(audit)
		}
		stored := fetch(audit, 0, last)
		ok(stream.DeleteConsumer(ctx, audit.CachedInfo().Name))
		for id, value := range acknowledged.Range {
			sequence := value.(uint64)
			require(sequence <= last && string(stored[sequence-1].Data()) == id, "the order with sequence %d is lost", sequence)
			eventually(func() error {
				_, isProcessed := processed.Load(id)
				return errorUnless(isProcessed, "the worker has not got sequence %d", sequence)
			})
		}
	})
}

// placed calls create, which needs the meta leader to choose servers. While another binary runs, placed repeats a call
// that is refused for a lack of servers: a Go meta leader counts a healthy server as offline for a moment after its start.
func placed[T any](d *deployment, create func() (T, error)) (created T) {
	eventually(func() (err error) {
		created, err = create()
		lacksServers := err != nil && (strings.Contains(err.Error(), "peer offline") || strings.Contains(err.Error(), "insufficient resources"))
		if !lacksServers || !d.runsPeer() {
			ok(err)
		}
		return err
	})
	return created
}

// waitUntilReachable waits until a pull request finds a new consumer. A client of a Go server can get the confirmation
// of the creation before that server knows the consumer's subscription. The request is too small for any message.
func waitUntilReachable(consumer jetstream.Consumer) {
	eventually(func() error {
		batch := must(consumer.FetchBytes(1, jetstream.FetchMaxWait(requestTime)))
		for range batch.Messages() {
			panic("a message fits into one byte")
		}
		return errorUnless(!errors.Is(batch.Error(), nats.ErrNoResponders), "%s has no responders", consumer.CachedInfo().Name)
	})
}

// fetch requires that a consumer delivers exactly the sequences after position and up to last, in order.
func fetch(consumer jetstream.Consumer, position, last uint64) (messages []jetstream.Msg) {
	name := consumer.CachedInfo().Name
	require(last > position, "the stream has gone back from sequence %d to %d", position, last)
	batch := must(consumer.Fetch(int(last-position), jetstream.FetchMaxWait(requestTime)))
	for message := range batch.Messages() {
		position++
		sequence := must(message.Metadata()).Sequence.Stream
		require(sequence == position, "%s delivers sequence %d instead of %d", name, sequence, position)
		messages = append(messages, message)
	}
	require(position == last, "%s stops at sequence %d of %d: %v", name, position, last, batch.Error())
	return messages
}

// bucket checks that a bucket keeps its revisions, and that a new watcher sees the current value.
func (d *deployment) bucket(js jetstream.JetStream, replicas int) {
	bucket := placed(d, func() (jetstream.KeyValue, error) {
		return js.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: "settings", History: 3, Replicas: replicas})
	})
	revision := must(bucket.Create(ctx, "round", []byte("0")))
	d.check(func() {
		value := fmt.Append(nil, d.round)
		former := revision
		revision = must(bucket.Update(ctx, "round", value, former))
		_, err := bucket.Update(ctx, "round", nil, former)
		require(errors.Is(err, jetstream.ErrKeyRevisionMismatch), "an update of an old revision: %v", err)

		// The watcher may start on a replica that is one revision behind.
		watcher := placed(d, func() (jetstream.KeyWatcher, error) { return bucket.Watch(ctx, "round") })
		for {
			if entry := receive(watcher.Updates(), "the watcher"); entry != nil && entry.Revision() == revision {
				require(bytes.Equal(entry.Value(), value), "the watcher sees %q instead of %q", entry.Value(), value)
				break
			}
		}
		ok(watcher.Stop())
	})
}

// objects adds an object of several chunks in each round, and reads all objects back.
func (d *deployment) objects(js jetstream.JetStream) {
	store := must(js.CreateObjectStore(ctx, jetstream.ObjectStoreConfig{Bucket: "documents", Compression: true}))
	content := func(round int) []byte { return bytes.Repeat(fmt.Append(nil, "confidential ", round), 1000) }
	d.check(func() {
		object := jetstream.ObjectMeta{Name: fmt.Sprint(d.round), Opts: &jetstream.ObjectMetaOptions{ChunkSize: 4096}}
		must(store.Put(ctx, object, bytes.NewReader(content(d.round))))
		for round := 1; round <= d.round; round++ {
			require(bytes.Equal(must(store.GetBytes(ctx, fmt.Sprint(round))), content(round)), "object %d has changed", round)
		}
	})
}

// waitForRounds waits until a stream has exactly one message for each round, with the round's number as its payload.
func (d *deployment) waitForRounds(stream jetstream.Stream, subject string) {
	eventually(func() error {
		info := must(stream.Info(ctx))
		return errorUnless(info.State.Msgs == uint64(d.round), "%s has %d messages in round %d", info.Config.Name, info.State.Msgs, d.round)
	})
	for round := 1; round <= d.round; round++ {
		message := must(stream.GetMsg(ctx, uint64(round)))
		require(message.Subject == subject && string(message.Data) == fmt.Sprint(round),
			"message %d on %s is stored as %q on %s", round, subject, message.Data, message.Subject)
	}
}

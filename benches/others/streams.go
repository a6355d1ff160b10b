package main

import (
	"errors"
	"fmt"
	"strings"

	"github.com/nats-io/nats.go/jetstream"
	"github.com/redis/go-redis/v9"
	"rig"
)

const (
	appendMessages action = iota
	// A job is appended, read by a consumer, and acknowledged with a confirmation.
	passJobs
)

const (
	streamName = "EVENTS"
	workerName = "worker"
)

var streamComparison = comparison{
	section: "Streams",
	version: []string{"redis-server", "--version"},
	ours:    startOurStream,
	other:   startRedis,
	workloads: []workload{
		{"Append, one at a time", appendMessages, 1, 1},
		{"Append, 32 clients", appendMessages, 32, 1},
		{"Append, batches of 100", appendMessages, 1, 100},
		{"Jobs, one at a time", passJobs, 1, 1},
		{"Jobs, batches of 100", passJobs, 1, 100},
	},
}

// streamClient is one connection to either system. Each method returns when the server has confirmed the whole batch.
type streamClient interface {
	appendBatch(size int) error
	consumeBatch(size int) error
	counts() (stored, unacknowledged int, err error)
}

func streamOperations(w workload, connect func(number int) (streamClient, error)) (o operations, err error) {
	for number := range w.clients {
		client, err := connect(number)
		if err != nil {
			return o, err
		}
		o.clients = append(o.clients, func() error {
			if err := client.appendBatch(w.batch); err != nil || w.action == appendMessages {
				return err
			}
			return client.consumeBatch(w.batch)
		})
		o.verify = func(count int) error {
			stored, unacknowledged, err := client.counts()
			return errors.Join(err, expect("the number of messages", stored, count), expect("the number of unacknowledged messages", unacknowledged, 0))
		}
	}
	return o, nil
}

type ourStream struct {
	js     jetstream.JetStream
	stream jetstream.Stream
	worker jetstream.Consumer
}

func startOurStream(w workload, d *deployment) (operations, error) {
	if err := d.startOurs(1, "", "sync_interval: always"); err != nil {
		return operations{}, err
	}
	return streamOperations(w, func(number int) (_ streamClient, err error) {
		var c ourStream
		if c.js, err = d.connectToOurs(number); err != nil {
			return nil, err
		}
		if c.stream, err = c.js.CreateStream(background, jetstream.StreamConfig{Name: streamName}); err != nil {
			return nil, err
		}
		c.worker, err = c.stream.CreateConsumer(background, jetstream.ConsumerConfig{Durable: workerName})
		return c, err
	})
}

func (c ourStream) appendBatch(size int) (err error) {
	if size == 1 {
		_, err = c.js.Publish(background, streamName, payload)
		return err
	}
	replies := make([]jetstream.PubAckFuture, size)
	for at := range replies {
		if replies[at], err = c.js.PublishAsync(streamName, payload); err != nil {
			return err
		}
	}
	for _, reply := range replies {
		select {
		case <-reply.Ok():
		case err := <-reply.Err():
			return err
		}
	}
	return nil
}

func (c ourStream) consumeBatch(size int) error {
	batch, err := c.worker.Fetch(size)
	if err != nil {
		return err
	}
	received := 0
	for message := range batch.Messages() {
		// The confirmation of the last acknowledgement covers the earlier ones.
		if received++; received < size {
			err = errors.Join(err, message.Ack())
		} else {
			err = errors.Join(err, message.DoubleAck(background))
		}
	}
	return errors.Join(err, batch.Error(), expect("the number of jobs", received, size))
}

func (c ourStream) counts() (stored, unacknowledged int, err error) {
	stream, streamError := c.stream.Info(background)
	worker, workerError := c.worker.Info(background)
	if err := errors.Join(streamError, workerError); err != nil {
		return 0, 0, err
	}
	return int(stream.State.Msgs), worker.NumAckPending, nil
}

type redisStream struct{ *redis.Client }

func startRedis(w workload, d *deployment) (operations, error) {
	addresses, err := d.addresses(1)
	if err != nil {
		return operations{}, err
	}
	host, port, _ := strings.Cut(addresses[0], ":")
	// A rewrite of the log runs in a child process, whose CPU time would not be counted.
	if err := d.startOther("redis-server", "--bind", host, "--port", port, "--appendonly", "yes", "--appendfsync", "always",
		"--save", "", "--auto-aof-rewrite-percentage", "0"); err != nil {
		return operations{}, err
	}
	return streamOperations(w, func(number int) (streamClient, error) {
		c := redisStream{redis.NewClient(&redis.Options{Addr: addresses[0], PoolSize: 1, ReadTimeout: patience, MaxRetries: -1})}
		d.disconnects = append(d.disconnects, func() { c.Close() })
		if err := rig.Eventually(patience, func() error { return c.Ping(background).Err() }); err != nil || number > 0 {
			return c, err
		}
		return c, c.XGroupCreateMkStream(background, streamName, workerName, "0").Err()
	})
}

func (c redisStream) appendBatch(size int) error {
	batch := c.Pipeline()
	for range size {
		batch.XAdd(background, &redis.XAddArgs{Stream: streamName, Values: []any{"payload", payload}})
	}
	_, err := batch.Exec(background)
	return err
}

func (c redisStream) consumeBatch(size int) error {
	request := redis.XReadGroupArgs{Group: workerName, Consumer: workerName, Streams: []string{streamName, ">"}, Count: int64(size)}
	streams, err := c.XReadGroup(background, &request).Result()
	if err != nil {
		return err
	}
	if len(streams) != 1 {
		return fmt.Errorf("the reply has %d streams", len(streams))
	}
	var ids []string
	for _, message := range streams[0].Messages {
		ids = append(ids, message.ID)
	}
	acknowledged, err := c.XAck(background, streamName, workerName, ids...).Result()
	return errors.Join(err, expect("the number of jobs", int(acknowledged), size))
}

func (c redisStream) counts() (stored, unacknowledged int, err error) {
	length, lengthError := c.XLen(background, streamName).Result()
	pending, pendingError := c.XPending(background, streamName, workerName).Result()
	if err := errors.Join(lengthError, pendingError); err != nil {
		return 0, 0, err
	}
	return int(length), int(pending.Count), nil
}

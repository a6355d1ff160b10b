package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"rig"
)

var consumerCount atomic.Int64

// reader is a pull consumer on a connection of its own. It requires each sequence in turn, and checks each byte.
type reader struct {
	stream *stream
	// The host leads the consumer, and so the messages come from its replica.
	host   *server
	client jetstream.JetStream
	// The next sequence that the reader expects. Any goroutine may load it.
	next atomic.Uint64

	consumer  string
	messages  jetstream.MessagesContext
	delivered uint64
}

func (s *stream) newReader(host *server, first uint64) (*reader, error) {
	client, err := s.cluster.connect()
	if err != nil {
		return nil, err
	}
	r := &reader{stream: s, host: host, client: client}
	r.next.Store(first)
	return r, r.open()
}

func (r *reader) open() error {
	r.consumer = fmt.Sprint("reader-", consumerCount.Add(1))
	r.delivered = 0
	config := jetstream.ConsumerConfig{
		Durable: r.consumer, AckPolicy: jetstream.AckNonePolicy,
		DeliverPolicy: jetstream.DeliverByStartSequencePolicy, OptStartSeq: r.next.Load(),
	}
	var consumer jetstream.Consumer
	err := rig.Eventually(r.stream.cluster.patience, func() (err error) {
		consumer, err = r.client.CreateConsumer(context.Background(), r.stream.name, config)
		return err
	})
	if err != nil {
		return err
	}
	if err := r.stream.moveLeader("CONSUMER", r.stream.name+"."+r.consumer, r.host); err != nil {
		return err
	}
	r.messages, err = consumer.Messages(jetstream.PullMaxBytes(4 * megabyte))
	return err
}

func (r *reader) deleteConsumer() error {
	r.messages.Stop()
	return rig.Eventually(r.stream.cluster.patience, func() error {
		err := r.client.DeleteConsumer(context.Background(), r.stream.name, r.consumer)
		if errors.Is(err, jetstream.ErrConsumerNotFound) {
			return nil
		}
		return err
	})
}

func (r *reader) close() error {
	defer r.client.Conn().Close()
	return r.deleteConsumer()
}

// readUntil reads up to a sequence, or until the context ends. It fails if no message arrives within `patience`.
func (r *reader) readUntil(ctx context.Context, last uint64, patience time.Duration) error {
	for lastProgress := time.Now(); r.next.Load() <= last && ctx.Err() == nil; {
		message, err := r.messages.Next(jetstream.NextMaxWait(time.Second))
		if err == nil {
			if err := r.accept(message); err != nil {
				return fmt.Errorf("the consumer on %s: %w", r.host.Name, err)
			}
			lastProgress = time.Now()
			continue
		}
		isWaiting := errors.Is(err, nats.ErrTimeout) || errors.Is(err, jetstream.ErrNoHeartbeat)
		if !isWaiting || time.Since(lastProgress) > patience {
			return fmt.Errorf("the consumer on %s does not get sequence %d: %w", r.host.Name, r.next.Load(), err)
		}
	}
	return nil
}

func (r *reader) accept(message jetstream.Msg) error {
	metadata, err := message.Metadata()
	if err != nil {
		return err
	}

	// Without acknowledgements, an election can lose deliveries on their way. The consumer's own sequence then has a
	// gap too, which it does not have if the server skips a message.
	r.delivered++
	if metadata.Sequence.Consumer != r.delivered {
		note("delivery %d came instead of %d, so a new consumer continues at sequence %d",
			metadata.Sequence.Consumer, r.delivered, r.next.Load())
		return errors.Join(r.deleteConsumer(), r.open())
	}

	if metadata.Sequence.Stream != r.next.Load() {
		return fmt.Errorf("sequence %d came instead of %d", metadata.Sequence.Stream, r.next.Load())
	}
	if err := r.stream.check(metadata.Sequence.Stream, message.Data()); err != nil {
		return err
	}
	r.next.Add(1)
	return nil
}

// read checks a range of sequences on one replica, and returns how long the deliveries took.
func (s *stream) read(ctx context.Context, host *server, first, last uint64) (time.Duration, error) {
	r, err := s.newReader(host, first)
	if err != nil {
		return 0, err
	}
	began := time.Now()
	err = r.readUntil(ctx, last, s.cluster.patience)
	elapsed := time.Since(began)
	return elapsed, errors.Join(err, r.close())
}

// replay makes a server the leader of the stream and of a consumer, and checks all messages.
func (s *stream) replay(host *server) error {
	if err := s.lead(host); err != nil {
		return err
	}
	before := host.proxy.requests()
	elapsed, err := s.read(context.Background(), host, 1, s.last())
	if err != nil {
		return err
	}
	note("%s returned all %d messages, %v, in %.1f s; requests: %v",
		host.Name, s.last(), s.bytesOf(s.last()), elapsed.Seconds(), host.proxy.requests().since(before))
	return nil
}

package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"rig"
)

// acknowledgementTime is short, because a publish that an election has lost gets no reply at all.
const acknowledgementTime = 3 * time.Second

// publish stores one message. It retries, because a full disk or an election refuses publishes. It sends no Nats-Msg-Id,
// which would keep the block local during the duplicate window.
func (s *stream) publish(buffer []byte) (retries int, err error) {
	var seq, counter uint64
	retries = -1
	err = rig.Eventually(s.cluster.patience, func() error {
		retries++
		counter = s.nextPayload(buffer)
		ctx, cancel := context.WithTimeout(context.Background(), acknowledgementTime)
		defer cancel()
		ack, err := s.client.Publish(ctx, s.name, buffer)
		if err == nil {
			seq = ack.Sequence
		}
		return err
	})
	if err != nil {
		return retries, fmt.Errorf("a publish after sequence %d keeps failing: %w", s.last(), err)
	}
	return retries, s.record(seq, counter)
}

// fill publishes that many bytes as fast as the servers take them, and returns the number of retries.
func (s *stream) fill(bytes size) (int64, error) {
	var remaining, retries atomic.Int64
	remaining.Store(int64(bytes / s.messageSize))
	publishers, ctx := errgroup.WithContext(context.Background())
	for range min(megabyte/s.messageSize, 256) {
		publishers.Go(func() error {
			buffer := make([]byte, s.messageSize)
			for ctx.Err() == nil && remaining.Add(-1) >= 0 {
				count, err := s.publish(buffer)
				retries.Add(int64(count))
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := publishers.Wait()
	return retries.Load(), err
}

// trickle publishes one message at a time until the context ends, and returns how long each took, with its retries.
func (s *stream) trickle(ctx context.Context, pause time.Duration) (latencies []time.Duration, err error) {
	buffer := make([]byte, s.messageSize)
	for {
		began := time.Now()
		if _, err := s.publish(buffer); err != nil {
			return nil, err
		}
		latencies = append(latencies, time.Since(began))
		if !sleep(ctx, pause) {
			return latencies, nil
		}
	}
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}

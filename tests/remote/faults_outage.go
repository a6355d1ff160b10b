package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/nats-io/nats.go"
	"golang.org/x/sync/errgroup"

	"rig"
)

// forever is the patience of a reader that may wait.
const forever = time.Duration(math.MaxInt64)

func (f *faults) surviveOutage() error {
	host := f.servers[0]
	if err := f.stream.lead(host); err != nil {
		return err
	}
	before, err := f.stream.replicaOn(host)
	if err != nil {
		return err
	}

	if err := f.each(func(s *server) error { return s.proxy.refuse() }); err != nil {
		return err
	}
	cold, err := f.stream.newReader(host, 1)
	if err != nil {
		return err
	}
	current, err := f.stream.newReader(host, f.stream.last()+1)
	if err != nil {
		return err
	}

	ctx, end := context.WithCancel(context.Background())
	defer end()
	clients, ctx := errgroup.WithContext(ctx)
	clients.Go(func() error { return f.publishSlowly(ctx) })
	clients.Go(func() error { return current.readUntil(ctx, math.MaxUint64, f.patience) })
	clients.Go(func() error { return cold.readUntil(ctx, math.MaxUint64, forever) })
	clients.Go(func() error { return f.getColdMessages(ctx, before.Remote.LastSeq) })
	clients.Go(func() error { return f.watchHealth(ctx) })
	clients.Go(func() error {
		defer end()
		return f.keepBucketDown(ctx, host)
	})
	if err := clients.Wait(); err != nil {
		return err
	}

	// The bucket is still down.
	if err := current.readUntil(context.Background(), f.stream.last(), f.patience); err != nil {
		return err
	}
	if cold.next.Load() > before.Remote.LastSeq {
		return errors.New("the cold consumer did not need the bucket, so the outage has tested nothing")
	}
	note("the current consumer has all messages, and the cold one waits for sequence %d", cold.next.Load())

	if err := f.setRule(always(forward)); err != nil {
		return err
	}
	if err := cold.readUntil(context.Background(), f.stream.last(), f.patience); err != nil {
		return err
	}
	note("the cold consumer has skipped nothing")
	alarmsError := rig.Eventually(f.patience, func() error {
		return f.each(func(s *server) error { return s.checkAlarms(false) })
	})
	return errors.Join(alarmsError, cold.close(), current.close(), f.stream.waitForReplicas(isOffloaded))
}

// keepBucketDown goes through the three ways to fail, which begin with refused connections. It returns when the outage has
// had its time and the host has reported it, and leaves the bucket hanging.
func (f *faults) keepBucketDown(ctx context.Context, host *server) error {
	if !sleep(ctx, f.outage/3) {
		return nil
	}
	if err := f.setRule(always(busy)); err != nil || !sleep(ctx, f.outage/3) {
		return err
	}

	// In a short outage, only the server with the cold readers is sure to need the bucket.
	witnesses := []*server{host}
	if f.outage >= 2*time.Minute {
		witnesses = f.servers
	}
	for _, s := range witnesses {
		if err := rig.Eventually(f.patience, func() error { return s.checkAlarms(true) }); err != nil {
			return fmt.Errorf("%s does not report the outage: %w", s.Name, err)
		}
	}
	info, err := f.stream.info()
	if err != nil || info.Remote.Error == "" {
		return errors.Join(errors.New("the stream's info does not report the outage"), err)
	}
	note("the stream's info says: %s", info.Remote.Error)

	err = f.setRule(always(hang))
	sleep(ctx, f.outage/3)
	return err
}

// publishSlowly fills about an eighth of the disk during the outage, so that no publish has a reason to fail.
func (f *faults) publishSlowly(ctx context.Context) error {
	pause := max(f.outage/time.Duration(f.disk/8/f.stream.messageSize+1), 100*time.Millisecond)
	latencies, err := f.stream.trickle(ctx, pause)
	if err != nil {
		return err
	}
	slowest := slices.Max(latencies)
	if slowest >= requestTime {
		return fmt.Errorf("a publish took %v during the outage", slowest)
	}
	note("%d publishes were acknowledged, the slowest after %v", len(latencies), slowest.Round(time.Millisecond))
	return nil
}

// getColdMessages accepts the right message from the cache, a temporary error, and a timeout while the bucket hangs.
func (f *faults) getColdMessages(ctx context.Context, lastRemote uint64) error {
	var served, refused, unanswered int
	var lastRefusal error
	for attempt := uint64(0); sleep(ctx, 200*time.Millisecond); attempt++ {
		get := f.stream.get
		if attempt%2 == 1 {
			get = f.stream.getDirect
		}
		// The prime spreads the gets over the blocks.
		switch err := get(1 + attempt*211%lastRemote); {
		case err == nil:
			served++
		case errors.Is(err, errTemporary):
			refused++
			lastRefusal = err
		case errors.Is(err, nats.ErrTimeout):
			unanswered++
		default:
			return err
		}
	}
	note("cold gets: %d served, %d unanswered, %d refused (%v)", served, unanswered, refused, lastRefusal)
	if refused == 0 {
		return errors.New("no cold get was answered with a temporary error")
	}
	return nil
}

func (f *faults) watchHealth(ctx context.Context) error {
	for sleep(ctx, time.Second) {
		err := f.each(func(s *server) error {
			_, err := s.Monitor(rig.Readiness)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

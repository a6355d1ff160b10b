package main

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"rig"
)

// health compares one server's /healthz with what a new client of that server can do, during one event. In seconds.
type health struct {
	// The longest time in which the probe always passed and no publish did.
	FalselyHealthy float64
	// When the probe first failed, and what it said. Nil if it never did.
	FailedAfter *float64
	Reason      string
}

func publishThrough(n *rig.Node, limit time.Duration) error {
	conn, err := nats.Connect(n.ClientAddress, nats.NoReconnect(), nats.Timeout(limit))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(background, limit)
	defer cancel()
	return errorOf(must(jetstream.New(conn)).Publish(ctx, "soak.events.probe", nil, jetstream.WithRetryAttempts(0)))
}

func waitUntilUnhealthy(n *rig.Node) error {
	return rig.Eventually(*patience, func() error {
		if _, err := n.Monitor(rig.Readiness); err == nil {
			return errors.New("/healthz still passes")
		}
		return nil
	})
}

// watchHealth probes the servers about once a second, until the function is called that it returns.
func watchHealth(nodes []*rig.Node) (finish func() map[string]*health) {
	ctx, cancel := context.WithCancel(background)
	var running sync.WaitGroup
	results := map[string]*health{}
	for _, n := range nodes {
		h := new(health)
		results[n.Name] = h
		running.Go(func() { h.watch(ctx, n) })
	}
	return func() map[string]*health {
		cancel()
		running.Wait()
		return results
	}
}

func (h *health) watch(ctx context.Context, n *rig.Node) {
	began := time.Now()
	var falseSince time.Time
	for {
		asked := time.Now()
		_, err := n.Monitor(rig.Readiness)
		if err != nil && h.FailedAfter == nil {
			h.FailedAfter, h.Reason = new(time.Since(began).Seconds()), err.Error()
		}
		// One failure says nothing, because the event may have come between the probe and the publish.
		switch {
		case err != nil || publishThrough(n, time.Second) == nil:
			falseSince = time.Time{}
		case falseSince.IsZero():
			falseSince = asked
		default:
			h.FalselyHealthy = max(h.FalselyHealthy, asked.Sub(falseSince).Seconds())
		}

		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Second - time.Since(asked)):
		}
	}
}

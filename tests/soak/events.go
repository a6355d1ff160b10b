package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/nats-io/nats.go/jetstream"
	"rig"
)

// event is one thing that happens to the cluster, and a row of the report.
type event struct {
	name string
	// A planned event must cost no worker a redelivery or a heartbeat, and no reader its consumer.
	isPlanned bool
	// The least time for which the workloads are watched after the action.
	hold time.Duration
	act  func(s *soak, victim *rig.Node) error
}

const (
	shortHold = 2 * time.Second
	// Longer than the servers should take to get past a fault.
	faultHold = 12 * time.Second
	// How much longer than the other workloads the slow readers are waited for, if their scenario has a further event.
	slowReaderGrace = 10 * time.Second
)

var (
	calm     = event{"calm", true, shortHold, func(*soak, *rig.Node) error { return nil }}
	stepDown = event{"step-down", true, shortHold, (*soak).gatherLeaders}
	comeBack = event{"return", true, shortHold, (*soak).restart}
	// It does not count as planned, because clients may lose their own server.
	replacement = event{"upgrade", false, shortHold, replace}
)

// Each scenario leaves the cluster whole, and has the name of its first event. A step-down comes before it, which
// makes the victim the leader of everything.
var scenarios = [][]event{
	{{"lame-duck", true, shortHold, stop(syscall.SIGUSR2)}, comeBack},
	{{"sigterm", true, shortHold, stop(syscall.SIGTERM)}, comeBack},
	{{"scale", true, shortHold, scale(1)}, {"scale", true, shortHold, scale(3)}},
	{{"move", true, shortHold, moveAway}, {"move", true, shortHold, scale(3)}},
	{{"kill", false, shortHold, func(_ *soak, n *rig.Node) error { return n.Kill() }}, comeBack},
	{
		{"hung-disk", false, faultHold, func(_ *soak, n *rig.Node) error { n.Machine.HangDisk(); return nil }},
		{"disk-returns", false, shortHold, func(_ *soak, n *rig.Node) error { n.Machine.ReleaseDisk(); return nil }},
	},
	{{"closed-route", false, faultHold, setRoute(rig.Cut)}, {"route-returns", false, shortHold, setRoute(rig.Forwarding)}},
	{{"silent-route", false, faultHold, setRoute(rig.Stalled)}, {"route-returns", false, shortHold, setRoute(rig.Forwarding)}},
	{{"vanish", false, faultHold, vanish}, {"reappear", false, shortHold, reappear}},
	// These do not count as planned, because the clients lose what is in transit. The victim keeps their pull requests.
	{{"home-sigterm", false, shortHold, restartHome(terminate)}},
	{{"home-kill", false, shortHold, restartHome((*rig.Node).Kill)}},
}

// restartHome stops the server of the clients and the leafnode, and starts it again at once.
func restartHome(stop func(*rig.Node) error) func(*soak, *rig.Node) error {
	return func(s *soak, _ *rig.Node) error { return stopAndStart(s.hub[0], stop) }
}

func stopAndStart(n *rig.Node, stop func(*rig.Node) error) error {
	err := stop(n)
	if *upgrade != "" {
		n.Binary = *upgrade
	}
	if err = errors.Join(err, n.Start()); err != nil {
		return err
	}
	return n.WaitUntilHealthy(rig.Readiness)
}

func terminate(n *rig.Node) error { return n.Stop(syscall.SIGTERM) }

func stop(signal syscall.Signal) func(*soak, *rig.Node) error {
	return func(_ *soak, n *rig.Node) error { return n.Stop(signal) }
}

// replace restarts a server with the binary of --upgrade. It is killed if the events have kills.
func replace(_ *soak, n *rig.Node) error {
	if strings.Contains(*events, "kill") {
		return stopAndStart(n, (*rig.Node).Kill)
	}
	return stopAndStart(n, terminate)
}

func scale(replicas int) func(*soak, *rig.Node) error {
	return func(s *soak, _ *rig.Node) error { return s.assets.place(replicas, tagWithout(spare), spare) }
}

func moveAway(s *soak, n *rig.Node) error { return s.assets.place(3, tagWithout(n.Name), n.Name) }

// setRoute changes the route between the victim and the server of the clients.
func setRoute(how rig.Mode) func(*soak, *rig.Node) error {
	return func(s *soak, n *rig.Node) error { s.cluster.SetRoute(s.hub[0], n, how); return nil }
}

func vanish(s *soak, n *rig.Node) error {
	s.cluster.SetRoutes(n, rig.Lost, rig.Lost)
	return n.Kill()
}

// reappear starts the server as at a new address: the others cannot dial it, and nothing ends their old connections.
func reappear(s *soak, n *rig.Node) error {
	s.cluster.SetRoutes(n, rig.Forwarding, rig.Lost)
	defer s.cluster.SetRoutes(n, rig.Forwarding, rig.Forwarding)
	return s.restart(n)
}

// restart starts a server, and publishes through it as soon as it calls itself healthy.
func (s *soak) restart(n *rig.Node) error {
	if *upgrade != "" {
		n.Binary = *upgrade
	}
	before, err := s.assets.leaderOf(eventStream)
	s.note("before a return", err)
	if err := n.Start(); err != nil {
		return err
	}
	if err := n.WaitUntilHealthy(rig.Readiness); err != nil {
		return err
	}
	refusal := publishThrough(n, *patience)
	if refusal == nil {
		return nil
	}

	// Our servers spread the leaders again after a return, and a publish between two leaders finds no responder.
	after, err := s.assets.leaderOf(eventStream)
	if err == nil && after != before && errors.Is(refusal, jetstream.ErrNoStreamResponse) {
		return nil
	}
	return errors.Join(err, fmt.Errorf("the first publish after /healthz passed: %w", refusal))
}

func (s *soak) gatherLeaders(n *rig.Node) error {
	err := s.assets.lead(n.Name, append(allGroups(), group{"STREAM", "$MQTT_msgs"}))
	var asked time.Time
	return errors.Join(err, retry("the meta leader", func(ctx context.Context) error {
		var jsz struct {
			Meta struct{ Leader string } `json:"meta_cluster"`
		}
		page, err := n.Monitor("/jsz")
		if err = errors.Join(err, json.Unmarshal(page, &jsz)); err != nil || jsz.Meta.Leader == n.Name {
			return err
		}
		if time.Since(asked) > 2*time.Second {
			asked = time.Now()
			_, err = call(ctx, s.system, "META.LEADER.STEPDOWN", preferring(n.Name))
		}
		return errors.Join(err, fmt.Errorf("it is still %q", jsz.Meta.Leader))
	}))
}

// gatherReaders reopens ordered consumers and watchers until the victim has them, or a few times. They have a single
// replica, and would otherwise all end up on a server that is never a victim. It returns how many the victim has.
func (s *soak) gatherReaders(n *rig.Node, sparesSlowest bool) (int, error) {
	var gathered atomic.Int32
	err := inParallel(languages, func(language string) error {
		for _, workload := range ephemeralReaders {
			isWanted := !sparesSlowest || !isSlowReader(language+" "+workload)
			for attempt := 0; ; attempt++ {
				var host string
				err := retry("listing consumers", func(context.Context) (err error) {
					host, err = s.assets.findReader(language, workload)
					return err
				})
				if isWanted && host == n.Name {
					gathered.Add(1)
					break
				}
				if err == nil && (attempt == 6 || !isWanted && host != n.Name) {
					break
				}
				if err := errors.Join(err, s.reopen(language, workload)); err != nil {
					return err
				}
			}
		}
		return nil
	})
	return int(gathered.Load()), err
}

func (s *soak) reopen(language, workload string) error {
	name := language + " " + workload
	old := s.ledger.currentReader(name)
	if _, err := fmt.Fprintln(s.clients[language].input, workload); err != nil {
		return err
	}
	return rig.Eventually(*patience, func() error {
		if s.ledger.currentReader(name) == old {
			return fmt.Errorf("a new %s gets nothing", name)
		}
		return nil
	})
}

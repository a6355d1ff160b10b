package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"
	"time"

	"rig"
)

const (
	// Longer than a RAFT group takes to become quiescent.
	idleTime = 4 * time.Second
	// How long a fault lasts at most while it waits for the other servers to go on.
	faultTime = 10 * time.Second
)

// Each fault returns what ends it.
var faults = []struct {
	name  string
	begin func(*rig.Cluster, *rig.Node) (end func() error)
}{
	{"black-hole the routes of", partition(rig.Stalled)},
	{"close the routes of", partition(rig.Cut)},
	{"pause", func(_ *rig.Cluster, n *rig.Node) func() error {
		n.Signal(syscall.SIGSTOP)
		return func() error { return n.Signal(syscall.SIGCONT) }
	}},
	{"kill", func(_ *rig.Cluster, n *rig.Node) func() error {
		err := n.Kill()
		return func() error { return errors.Join(err, n.Start()) }
	}},
}

// partition separates the server from the others, but not from its clients.
func partition(how rig.Mode) func(*rig.Cluster, *rig.Node) func() error {
	return func(c *rig.Cluster, n *rig.Node) func() error {
		c.SetRoutes(n, how, how)
		return func() error { c.SetRoutes(n, rig.Forwarding, rig.Forwarding); return nil }
	}
}

// nemesis goes through all faults, round after round, each time in another order.
type nemesis struct {
	servers *rig.Cluster
	load    *workload
	random  *rand.Rand
	order   []int
	done    int
}

// step makes one fault, ends it, and returns when the bucket takes writes again.
func (n *nemesis) step() error {
	turn := n.done % len(faults)
	if turn == 0 {
		n.order = n.random.Perm(len(faults))
	}
	n.done++
	fault := faults[n.order[turn]]

	// Some calm, so that faults also meet a cluster that is in order.
	n.sleepUpTo(time.Second)
	var leader string
	if err := rig.Eventually(rig.StepTime, func() (err error) { leader, err = n.load.leader(); return }); err != nil {
		return fmt.Errorf("no leader although there is no fault: %w", err)
	}
	index := slices.IndexFunc(n.servers.Nodes, func(it *rig.Node) bool { return it.Name == leader })
	role, offset := "the leader", max(0, n.random.IntN(8)-5)
	if offset > 0 {
		role = "the follower"
	}
	victim := n.servers.Nodes[(index+offset)%len(n.servers.Nodes)]

	// Once in a round, the fault meets a group that sleeps.
	afterIdling := turn == 1
	if afterIdling {
		n.load.pause()
		n.say("idle")
		time.Sleep(idleTime)
	}
	n.say(fault.name, role, victim.Name)
	end := fault.begin(n.servers, victim)
	if afterIdling {
		n.load.resume()
	}
	// The victim has old values only once the others have written, however long their election takes. That they do
	// is not required here: this test is about safety.
	if *replicas > 1 {
		_ = n.waitForWrites(faultTime)
	}
	n.sleepUpTo(time.Second)
	n.say("heal")
	if err := end(); err != nil {
		return err
	}
	// The next fault must not take the majority away.
	return errors.Join(victim.WaitUntilHealthy(rig.MetaOnly), n.waitForWrites(rig.StepTime))
}

func (n *nemesis) waitForWrites(limit time.Duration) error {
	// More than can have been under way before.
	wanted := n.load.history.count(put, succeeded) + len(n.load.clients)
	return rig.Eventually(limit, func() error {
		if n.load.history.count(put, succeeded) < wanted {
			return errors.New("the bucket takes no writes")
		}
		return nil
	})
}

func (n *nemesis) sleepUpTo(limit time.Duration) {
	time.Sleep(time.Duration(n.random.Int64N(int64(limit))))
}

func (n *nemesis) say(words ...any) {
	fmt.Printf("  %5.1f s %s", time.Since(n.load.history.began).Seconds(), fmt.Sprintln(words...))
}

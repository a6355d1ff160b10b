package main

import (
	"errors"
	"fmt"
	"syscall"
	"time"

	"rig"
)

// settleTime lets a server finish what it begins in the background at startup, such as the listing of the bucket.
const settleTime = 2 * time.Second

// startup is what one start of a server costs.
type startup struct {
	elapsed  time.Duration
	memory   size
	requests counts
}

func (m *measure) compareGrowth() error {
	for _, isRemote := range []bool{false, true} {
		err := m.withStream(64*kilobyte, isRemote, func(s *stream, host *server) error {
			small, err := measureStartups(s, host, m.blocks, isRemote)
			if err != nil {
				return err
			}
			large, err := measureStartups(s, host, 10*m.blocks, isRemote)
			if err != nil {
				return err
			}
			addedGigabytes := float64(9*size(m.blocks)*blockSize) / float64(gigabyte)
			note("%s, ten times the blocks: %.2f times the startup, %.2f times the memory, %.0f KB more for each GB", placeOf(isRemote),
				float64(large.elapsed)/float64(small.elapsed), float64(large.memory)/float64(small.memory),
				float64((large.memory-small.memory)/kilobyte)/addedGigabytes)
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// measureStartups grows the stream, prints both kinds of startup, and returns the one after a clean stop.
func measureStartups(s *stream, host *server, blocks int, isRemote bool) (cost startup, err error) {
	if err := s.grow(size(blocks)*blockSize, isRemote); err != nil {
		return cost, err
	}
	// The kill comes first, while the server has state that it has not saved.
	for _, isKill := range []bool{true, false} {
		if cost, err = restart(s, host, isKill); err != nil {
			return cost, err
		}
		note("%s, %d blocks, after %s: startup %v, resident memory %v; requests: %v",
			placeOf(isRemote), blocks, map[bool]string{true: "SIGKILL", false: "a clean stop"}[isKill],
			cost.elapsed.Round(time.Millisecond), cost.memory, cost.requests)
	}
	return cost, nil
}

// restart measures the time until the server is healthy and has all messages.
func restart(s *stream, host *server, isKill bool) (cost startup, err error) {
	if isKill {
		err = host.Kill()
	} else {
		err = host.Stop(syscall.SIGINT)
	}
	if err != nil {
		return cost, err
	}

	before, began := host.proxy.requests(), time.Now()
	if err := host.Start(); err != nil {
		return cost, err
	}
	// The pauses of rig.Eventually are longer than a startup.
	for ; ; time.Sleep(time.Millisecond) {
		_, healthError := host.Monitor(rig.Readiness)
		r, err := s.replicaOn(host)
		if err = errors.Join(healthError, err); err == nil && r.State.Msgs >= s.last() {
			break
		}
		if time.Since(began) > s.cluster.patience {
			return cost, errors.Join(fmt.Errorf("the server has started with %d of %d messages", r.State.Msgs, s.last()), err)
		}
	}
	cost.elapsed = time.Since(began)

	time.Sleep(settleTime)
	memory, err := host.residentMemory()
	cost.memory = size(memory)
	cost.requests = host.proxy.requests().since(before)
	return cost, err
}

package main

import (
	"context"
	"errors"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"rig"
)

func (m *measure) compareReplays() error {
	for _, messageSize := range []size{kilobyte, 64 * kilobyte} {
		speeds := map[bool]float64{}
		for _, isRemote := range []bool{false, true} {
			err := m.withStream(messageSize, isRemote, func(s *stream, host *server) error {
				if err := s.grow(m.bytes, isRemote); err != nil {
					return err
				}
				before := host.proxy.requests()
				elapsed, err := s.read(context.Background(), host, 1, s.lastOldSeq())
				if err != nil {
					return err
				}
				speeds[isRemote] = float64(s.bytesOf(s.lastOldSeq())) / elapsed.Seconds()
				note("%d KB, %s: %v/s; requests: %v",
					messageSize/kilobyte, placeOf(isRemote), size(speeds[isRemote]), host.proxy.requests().since(before))
				if isRemote {
					return m.countRequestsOfGets(s, host)
				}
				return nil
			})
			if err != nil {
				return err
			}
		}
		note("%d KB: the cold replay has %.2f of the local speed (goal: at least 0.5)", messageSize/kilobyte, speeds[true]/speeds[false])
	}
	return nil
}

// countRequestsOfGets gets one message from each of the first blocks, which a replay has pushed out of the cache.
func (m *measure) countRequestsOfGets(s *stream, host *server) error {
	perBlock := uint64(blockSize / s.messageSize)
	gets := min(uint64(m.bytes/blockSize/2), 20)
	before, began := host.proxy.requests(), time.Now()
	for block := range gets {
		if err := s.get(block*perBlock + perBlock/3); err != nil {
			return err
		}
	}
	mean := time.Since(began) / time.Duration(gets)
	note("%d cold gets took %v each; requests: %v (goal: one GET with Range each)",
		gets, mean.Round(100*time.Microsecond), host.proxy.requests().since(before))
	return nil
}

// compareLatencies also measures a local replay, which shows the share of the slowdown that any reader causes.
func (m *measure) compareLatencies() error {
	for _, isRemote := range []bool{false, true} {
		err := m.withStream(kilobyte, isRemote, func(s *stream, host *server) error {
			if err := s.grow(m.bytes, isRemote); err != nil {
				return err
			}
			last := s.lastOldSeq()
			alone, err := m.publisherP99(s, func(context.Context) error { return nil })
			if err != nil {
				return err
			}
			during, err := m.publisherP99(s, func(ctx context.Context) (err error) {
				for err == nil && ctx.Err() == nil {
					_, err = s.read(ctx, host, 1, last)
				}
				return err
			})
			if err != nil {
				return err
			}
			note("%s: a publisher's p99 is %v alone and %v during a replay, %.2f times as much (goal for remote: at most 2)",
				placeOf(isRemote), alone, during, float64(during)/float64(alone))
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (m *measure) publisherP99(s *stream, load func(context.Context) error) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(context.Background(), m.sample)
	defer cancel()
	var background errgroup.Group
	background.Go(func() error { return load(ctx) })
	latencies, err := s.trickle(ctx, time.Millisecond)
	if err := errors.Join(err, background.Wait()); err != nil {
		return 0, err
	}
	slices.Sort(latencies)
	return latencies[len(latencies)*99/100].Round(time.Microsecond), nil
}

// runColdReaders spreads the readers over the remote messages, so that they need more blocks at once than the cache holds.
func (m *measure) runColdReaders() error {
	return m.withStream(64*kilobyte, true, func(s *stream, host *server) error {
		if err := s.grow(m.bytes, true); err != nil {
			return err
		}
		// The server's memory would otherwise include what the fill has left.
		if _, err := restart(s, host, false); err != nil {
			return err
		}
		idleDisk, diskError := rig.DiskUsage(host.Store)
		idleMemory, memoryError := host.residentMemory()
		if err := errors.Join(diskError, memoryError); err != nil {
			return err
		}

		disk, memory := followDisk(host.Store), followPeak(host.residentMemory)
		defer disk.stop()
		defer memory.stop()
		before, began := host.proxy.requests(), time.Now()
		perReader := uint64(blockSize / s.messageSize)
		var readers errgroup.Group
		for at := range uint64(m.readers) {
			first := 1 + at*(s.lastOldSeq()-perReader)/uint64(m.readers)
			readers.Go(func() error {
				_, err := s.read(context.Background(), host, first, first+perReader-1)
				return err
			})
		}
		if err := readers.Wait(); err != nil {
			return err
		}

		note("%d readers read %v each in %.1f s; requests: %v",
			m.readers, blockSize, time.Since(began).Seconds(), host.proxy.requests().since(before))
		note("store directory: %v idle, %v at the peak", size(idleDisk), disk)
		note("resident memory: %v idle, %v at the peak", size(idleMemory), memory)
		return nil
	})
}

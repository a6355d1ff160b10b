package main

import (
	"errors"
	"fmt"
	"os"
)

// measure runs each measurement on a new server, so that none inherits the memory or the cache of another.
type measure struct {
	*options
	bucket      *bucket
	serverCount int
}

func runMeasure(o *options, b *bucket) error {
	m := &measure{options: o, bucket: b}
	steps, err := selectSteps([]step{
		{"replay", m.compareReplays},
		{"latency", m.compareLatencies},
		{"growth", m.compareGrowth},
		{"readers", m.runColdReaders},
	}, o.steps)
	if err != nil {
		return err
	}
	note("each request to the bucket is delayed by %v, and the cache has %v", o.delay, o.cache)
	return runSteps(steps)
}

// withStream runs a measurement on a new server with one empty stream, and then frees the stream's space.
func (m *measure) withStream(messageSize size, isRemote bool, measurement func(*stream, *server) error) (err error) {
	c := &cluster{options: m.options}
	defer func() { err = errors.Join(err, c.close()) }()
	m.serverCount++
	host, err := c.add(fmt.Sprint("n", m.serverCount), m.bucket, 2*max(m.bytes, 10*size(m.blocks)*blockSize)+gigabyte)
	if err != nil {
		return err
	}
	if err := c.start(); err != nil {
		return err
	}

	remoteAfter := ""
	if isRemote {
		remoteAfter = remoteSoon
	}
	s, err := c.createStream("HISTORY", messageSize, remoteAfter)
	if err != nil {
		return err
	}
	defer s.client.Conn().Close()
	if err := measurement(s, host); err != nil {
		return err
	}

	if err := errors.Join(host.Kill(), os.RemoveAll(host.Store)); err != nil {
		return err
	}
	for _, path := range host.proxy.storedBlocks() {
		if err := m.bucket.remove(path); err != nil {
			return err
		}
	}
	return nil
}

// grow fills a stream up to a size, and waits for the uploads of a remote stream.
func (s *stream) grow(bytes size, isRemote bool) error {
	if _, err := s.fill(bytes - s.bytesOf(s.last())); err != nil || !isRemote {
		return err
	}
	return s.waitForReplicas(isOffloaded)
}

// lastOldSeq returns the end of the sequences that are remote in a remote stream. A local stream of the same size has the
// same result, so that both replays read the same messages.
func (s *stream) lastOldSeq() uint64 {
	return s.last() - uint64(2*blockSize/s.messageSize)
}

func placeOf(isRemote bool) string {
	if isRemote {
		return "remote"
	}
	return "local"
}

package main

import (
	"encoding/binary"
	"fmt"
	"sync"
	"sync/atomic"
)

// ledger knows what each acknowledged sequence must hold. Every attempt to publish takes a new counter, from which its
// whole payload derives. An attempt without an acknowledgement may be stored too, so such a message need only be intact.
type ledger struct {
	messageSize size
	lastCounter atomic.Uint64

	lock sync.Mutex
	// The counters by sequence, for acknowledged messages and for those that a reader has seen.
	counters map[uint64]uint64
	lastSeq  uint64
}

func newLedger(messageSize size) *ledger {
	return &ledger{messageSize: messageSize, counters: map[uint64]uint64{}}
}

// wordOf returns eight bytes of a payload. The first word is the counter, and the others do not compress.
func wordOf(counter uint64, offset int) uint64 {
	if offset == 0 {
		return counter
	}
	word := (counter<<24 + uint64(offset)) * 0x9e3779b97f4a7c15
	word = (word ^ word>>32) * 0x9e3779b97f4a7c15
	return word ^ word>>32
}

// nextPayload fills a buffer with a new payload, and returns its counter.
func (l *ledger) nextPayload(payload []byte) uint64 {
	counter := l.lastCounter.Add(1)
	for offset := 0; offset < len(payload); offset += 8 {
		binary.LittleEndian.PutUint64(payload[offset:], wordOf(counter, offset))
	}
	return counter
}

// record fails if the sequence is known to hold another message. A reader can see a message before its publisher does.
func (l *ledger) record(seq, counter uint64) error {
	l.lock.Lock()
	defer l.lock.Unlock()
	if known, isKnown := l.counters[seq]; isKnown && known != counter {
		return fmt.Errorf("sequence %d held message %d, and now holds message %d", seq, known, counter)
	}
	l.counters[seq] = counter
	l.lastSeq = max(l.lastSeq, seq)
	return nil
}

// check compares each byte of a message that was read.
func (l *ledger) check(seq uint64, payload []byte) error {
	if size(len(payload)) != l.messageSize {
		return fmt.Errorf("sequence %d has %d bytes instead of %d", seq, len(payload), l.messageSize)
	}
	counter := binary.LittleEndian.Uint64(payload)
	for offset := 0; offset < len(payload); offset += 8 {
		if binary.LittleEndian.Uint64(payload[offset:]) != wordOf(counter, offset) {
			return fmt.Errorf("sequence %d is altered at offset %d", seq, offset)
		}
	}
	return l.record(seq, counter)
}

func (l *ledger) last() uint64 {
	l.lock.Lock()
	defer l.lock.Unlock()
	return l.lastSeq
}

// bytesOf returns the size of that many payloads.
func (l *ledger) bytesOf(messages uint64) size {
	return size(messages) * l.messageSize
}

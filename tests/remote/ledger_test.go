package main

import (
	"slices"
	"testing"
)

func TestLedgerNoticesEveryWrongByteAndEveryWrongMessage(t *testing.T) {
	l := newLedger(64)
	acknowledged, other := make([]byte, 64), make([]byte, 64)
	l.record(1, l.nextPayload(acknowledged))
	l.nextPayload(other)

	if err := l.check(1, acknowledged); err != nil {
		t.Error(err)
	}
	for offset := range acknowledged {
		altered := slices.Clone(acknowledged)
		altered[offset] ^= 1
		if l.check(1, altered) == nil {
			t.Errorf("a change at offset %d passes", offset)
		}
	}
	if l.check(1, other) == nil || l.check(1, acknowledged[:56]) == nil {
		t.Error("another message or a short one passes")
	}

	// A message without an acknowledgement may be stored, but all readers must then agree on it.
	if err := l.check(2, other); err != nil {
		t.Error(err)
	}
	if l.check(2, acknowledged) == nil {
		t.Error("two readers may disagree")
	}
}

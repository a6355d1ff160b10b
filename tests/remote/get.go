package main

import (
	"errors"
	"fmt"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// errTemporary marks a reply that refuses a get without claiming that the message is gone.
var errTemporary = errors.New("temporary error")

// get checks one message with STREAM.MSG.GET, which the leader answers.
func (s *stream) get(seq uint64) error {
	var reply struct{ Message struct{ Data []byte } }
	err := s.call("STREAM.MSG.GET."+s.name, map[string]uint64{"seq": seq}, &reply)
	if refusal, isRefusal := errors.AsType[*jetstream.APIError](err); isRefusal {
		if refusal.Code >= 500 && refusal.ErrorCode != jetstream.JSErrCodeMessageNotFound {
			return fmt.Errorf("%w: %w", errTemporary, err)
		}
	}
	if err != nil {
		return fmt.Errorf("the get of sequence %d: %w", seq, err)
	}
	return s.check(seq, reply.Message.Data)
}

// getDirect checks one message with DIRECT.GET, which any replica answers.
func (s *stream) getDirect(seq uint64) error {
	reply, err := s.client.Conn().Request("$JS.API.DIRECT.GET."+s.name, fmt.Appendf(nil, `{"seq":%d}`, seq), requestTime)
	// The client library reports every status 503 as "no responders".
	if errors.Is(err, nats.ErrNoResponders) {
		return fmt.Errorf("%w: status 503", errTemporary)
	}
	if err != nil {
		return fmt.Errorf("the direct get of sequence %d: %w", seq, err)
	}
	switch status, description := reply.Header.Get("Status"), reply.Header.Get("Description"); status {
	case "":
		return s.check(seq, reply.Data)
	case "404":
		return fmt.Errorf("the direct get of sequence %d: %s %s", seq, status, description)
	default:
		return fmt.Errorf("%w: %s %s", errTemporary, status, description)
	}
}

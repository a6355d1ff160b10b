package main

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

// promise is what a reader may expect of the numbers that its source has had confirmed.
type promise int

const (
	// The workload reads nothing.
	nothing promise = iota
	// Each number arrives, in any order and perhaps again.
	atLeastOnce
	// Each number arrives once and in order.
	inOrder
	// Numbers rise and the newest arrives.
	newest
)

var readers = map[string]struct {
	source  string
	promise promise
}{
	"worker":      {"publisher", atLeastOnce},
	"idle-worker": {"jobs", atLeastOnce},
	"subscriber":  {"publisher", atLeastOnce},
	"ordered":     {"publisher", inOrder},
	"mirror":      {"publisher", inOrder},
	"watcher":     {"put", newest},
}

// felt is what one workload of one client went through during one event.
type felt struct {
	// In seconds: the longest time between two successes less the rest, or from a confirmation to the delivery.
	Pause float64
	// The workload had not caught up when the soak's patience ended.
	Stalled                          bool
	Errors, Heartbeats, Redeliveries int
	// Deliveries that the server counted and the worker never saw.
	Unsent int
	// How often the library asked for a consumer in the place of one that it had given up.
	Replacements int
}

// track follows one workload of one client.
type track struct {
	felt
	workload string
	// Lower numbers are those of an earlier process.
	first                  int64
	lastSuccess, lastError time.Time
	// When each number was confirmed that has not arrived yet.
	owed map[int64]time.Time
	// For atLeastOnce: the highest delivery count of each number.
	deliveries map[int64]int64
	// For the other promises: which reader is the current one, and its last number.
	reader, position int64
	// A fault has cost the current reader its consumer. nats.js then still counts on its old pull request, and misses
	// heartbeats a second time.
	isShaken bool
	// When the event began to which the figures in felt belong.
	began time.Time
	// The page of the previous event, if the track was still paused when that event ended.
	openPage map[string]felt
}

// ledger judges the lines of all clients. It is given the time, and any goroutine may call it.
type ledger struct {
	lock sync.Mutex
	// By "client workload".
	tracks map[string]*track
	wrong  []string
	// Gets every line that is not a plain success.
	log io.Writer
}

// expect starts the tracks of a client anew.
func (l *ledger) expect(client string, first int64, hasLeaf bool, now time.Time) {
	l.lock.Lock()
	defer l.lock.Unlock()
	workloads := []string{"publisher", "worker", "idle-worker", "ordered", "put", "watcher", "lock", "objects", "service"}
	if client == "mqtt" {
		workloads = []string{"publisher", "subscriber"}
	} else if client == "go" && hasLeaf {
		workloads = append(workloads, "mirror")
	}
	for _, workload := range workloads {
		t := &track{workload: workload, first: first, began: now, lastSuccess: now, owed: map[int64]time.Time{}, deliveries: map[int64]int64{}}
		l.tracks[client+" "+workload] = t
	}
}

func (l *ledger) record(client, line string, now time.Time) {
	l.lock.Lock()
	defer l.lock.Unlock()
	var workload, verb string
	var number, detail int64
	words, _ := fmt.Sscan(line, &workload, &verb, &number, &detail)
	if verb != "ok" {
		fmt.Fprintln(l.log, now.Format(time.StampMilli), client, line)
	}

	switch t := l.tracks[client+" "+workload]; {
	case t != nil && verb == "error":
		t.Errors++
		t.lastError = now
	case t != nil && verb == "heartbeat":
		t.Heartbeats++
	case t != nil && verb == "replaced":
		t.Replacements++
	case verb == "ok" && words >= 3:
		l.confirm(client, workload, number, now)
		if t == nil {
			return
		}
		if err := l.succeed(t, number, detail, now); err != nil {
			l.wrong = append(l.wrong, fmt.Sprint(client, " ", workload, ": ", err))
		}
	default:
		l.wrong = append(l.wrong, client+" "+line)
	}
}

// recordCreation judges a request to create a consumer. No library tells a watcher of missed heartbeats, but each then
// asks for a consumer that starts at a sequence, which the applications never do.
func (l *ledger) recordCreation(body []byte, now time.Time) {
	var request struct{ Config jetstream.ConsumerConfig }
	if err := json.Unmarshal(body, &request); err != nil {
		l.record("a client", fmt.Sprintf("sent %s: %v", body, err), now)
		return
	}
	language, workload := readerOf(request.Config)
	if language != "" && request.Config.DeliverPolicy == jetstream.DeliverByStartSequencePolicy {
		l.record(language, workload+" replaced", now)
	}
}

// confirm notes that the readers of a source are owed a number, unless it has overtaken its confirmation.
func (l *ledger) confirm(client, source string, number int64, now time.Time) {
	for workload, reader := range readers {
		t := l.tracks[client+" "+workload]
		if t != nil && reader.source == source && t.deliveries[number] == 0 && t.position < number {
			t.owed[number] = now
		}
	}
}

func (l *ledger) succeed(t *track, number, detail int64, now time.Time) (err error) {
	promise := readers[t.workload].promise
	if (promise == atLeastOnce || promise == inOrder) && number < t.first {
		return nil
	}
	l.measure(t, now)
	t.lastSuccess = now

	switch promise {
	case atLeastOnce:
		before := t.deliveries[number]
		if before > 0 {
			t.Redeliveries++
		}
		t.Unsent += int(max(0, detail-before-1))
		t.deliveries[number] = max(detail, before+1)
		delete(t.owed, number)
	case inOrder, newest:
		// A reader that was closed may still hand out what it had buffered.
		if detail < t.reader {
			return nil
		}
		if detail == t.reader && (number <= t.position || promise == inOrder && number != t.position+1) {
			err = fmt.Errorf("%d came after %d", number, t.position)
		}
		t.isShaken = t.isShaken && detail == t.reader
		t.reader, t.position = detail, number
		maps.DeleteFunc(t.owed, func(owed int64, _ time.Time) bool { return owed <= number })
	}
	return err
}

// measure raises the pause of a track to the time for which it has been waiting within this event.
func (l *ledger) measure(t *track, now time.Time) {
	var longest time.Duration
	if t.workload != "idle-worker" {
		longest = now.Sub(t.lastSuccess) - *interval*rests(t.workload)
	}
	for _, confirmed := range t.owed {
		longest = max(longest, now.Sub(confirmed))
	}
	t.Pause = max(t.Pause, min(longest, now.Sub(t.began)).Seconds())
}

// behind names the tracks that have had no success since the mark or since their last error, or lack an older number.
func (l *ledger) behind(mark time.Time) (names []string) {
	l.lock.Lock()
	defer l.lock.Unlock()
	for name, t := range l.tracks {
		isWorking := t.workload == "idle-worker" || t.lastSuccess.After(mark) && t.lastSuccess.After(t.lastError)
		if !isWorking || slices.ContainsFunc(slices.Collect(maps.Values(t.owed)), mark.After) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// currentReader tells apart the ordered consumers or watchers that a client opens one after the other.
func (l *ledger) currentReader(name string) int64 {
	l.lock.Lock()
	defer l.lock.Unlock()
	return l.tracks[name].reader
}

// strandedWorkers returns a finding for each idle worker that a kill has cost a heartbeat.
func strandedWorkers(event string, page map[string]felt) (findings []string) {
	for _, name := range slices.Sorted(maps.Keys(page)) {
		if missed := page[name].Heartbeats; event == "kill" && strings.HasSuffix(name, " idle-worker") && missed > 0 {
			findings = append(findings, fmt.Sprintf("%s: %d missed heartbeats", name, missed))
		}
	}
	return findings
}

// turnPage ends an event and begins the next. It returns what each track felt, and what must not have happened.
//
// The paused tracks may go on during the next event. All that they feel until the end of the next event is added to the
// page of this event, and the next page omits them.
func (l *ledger) turnPage(stalled, paused []string, isPlanned bool, now time.Time) (map[string]felt, []string) {
	l.lock.Lock()
	defer l.lock.Unlock()
	findings := l.wrong
	if len(findings) > 5 {
		findings = append(findings[:5:5], fmt.Sprint("and ", len(findings)-5, " more wrong results"))
	}
	if len(stalled) > 0 {
		findings = append(findings, "did not catch up: "+strings.Join(stalled, ", "))
	}
	if isPlanned && len(paused) > 0 {
		findings = append(findings, "still paused: "+strings.Join(paused, ", "))
	}

	page := map[string]felt{}
	for _, name := range slices.Sorted(maps.Keys(l.tracks)) {
		t := l.tracks[name]
		l.measure(t, now)
		t.Stalled = slices.Contains(stalled, name)
		isExcused := !isPlanned || t.openPage != nil
		t.isShaken = t.isShaken || isExcused && name == "js ordered" && t.Heartbeats > 0
		if !isExcused && t.workload != "subscriber" && !t.isShaken && t.Redeliveries+t.Unsent+t.Heartbeats+t.Replacements > 0 {
			const text = "%s: %d redeliveries, %d deliveries counted but not sent, %d missed heartbeats, %d consumers replaced"
			findings = append(findings, fmt.Sprintf(text, name, t.Redeliveries, t.Unsent, t.Heartbeats, t.Replacements))
		}

		if t.openPage == nil {
			t.openPage = page
		}
		t.openPage[name] = t.felt
		if !slices.Contains(paused, name) {
			t.felt, t.began, t.openPage = felt{}, now, nil
		}
	}
	l.wrong = nil
	return page, findings
}

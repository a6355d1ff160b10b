package main

import (
	"io"
	"slices"
	"strings"
	"testing"
	"time"
)

// replay gives a new ledger one line of a client in each second. It returns the time of the last.
func replay(lines string) (*ledger, time.Time) {
	now := time.Unix(1000, 0)
	book := &ledger{tracks: map[string]*track{}, log: io.Discard}
	book.expect("go", 1, false, now)
	for line := range strings.SplitSeq(lines, "; ") {
		now = now.Add(time.Second)
		book.record("go", line, now)
	}
	return book, now
}

func TestEachBrokenPromiseIsAFinding(t *testing.T) {
	for lines, wanted := range map[string]string{
		"ordered ok 1 7; ordered ok 2 7; ordered ok 9 8": "",
		"watcher ok 1 7; watcher ok 5 7":                 "",
		"worker ok 2 1; worker ok 1 1":                   "",
		"ordered ok 1 7; ordered ok 3 7":                 "3 came after 1",
		"watcher ok 5 7; watcher ok 5 7":                 "5 came after 5",
		"worker ok 1 1; worker ok 1 2":                   "1 redeliveries, 0 deliveries",
		"worker ok 1 2":                                  "1 deliveries counted but not sent",
		"idle-worker heartbeat":                          "1 missed heartbeats",
		"ordered heartbeat":                              "1 missed heartbeats",
		"lock wrong twice":                               "twice",
	} {
		book, now := replay(lines)
		_, findings := book.turnPage(nil, nil, true, now)
		if got := strings.Join(findings, ""); !strings.Contains(got, wanted) || wanted == "" && got != "" {
			t.Errorf("%s: %q", lines, got)
		}
	}
}

func TestOnlyAFaultMayCostAReaderItsConsumer(t *testing.T) {
	for config, wanted := range map[string]string{
		`"deliver_policy":"by_start_sequence","filter_subject":"$KV.SOAK.go"`:       "go watcher",
		`"deliver_policy":"by_start_sequence","filter_subjects":["soak.events.go"]`: "go ordered",
		`"deliver_policy":"last_per_subject","filter_subject":"$KV.SOAK.go"`:        "",
		// That of the mirror.
		`"deliver_policy":"by_start_sequence"`: "",
	} {
		for _, isPlanned := range []bool{true, false} {
			book, now := replay("watcher ok 1 7")
			book.recordCreation([]byte(`{"config":{`+config+`}}`), now)
			_, findings := book.turnPage(nil, nil, isPlanned, now)
			if blamed, _, _ := strings.Cut(strings.Join(findings, ""), ":"); isPlanned && blamed != wanted || !isPlanned && blamed != "" {
				t.Errorf("%s, planned: %t: %q", config, isPlanned, findings)
			}
		}
	}
}

func TestAMessageThatOthersOvertakeIsWaitedFor(t *testing.T) {
	book, now := replay("publisher ok 1; worker ok 2 1; publisher ok 2; worker ok 3 1; worker ok 4 1")
	mark := now.Add(-time.Second)
	if !slices.Contains(book.behind(mark), "go worker") {
		t.Error("message 1 is not missed")
	}
	book.record("go", "worker ok 1 1", now)
	if page, _ := book.turnPage(nil, nil, true, now); page["go worker"].Pause != 4 || slices.Contains(book.behind(mark), "go worker") {
		t.Error(page["go worker"], book.behind(mark))
	}
}

func TestAPauseThatOutlastsItsEventCountsForThatEvent(t *testing.T) {
	for isPlanned, wanted := range map[bool]string{false: "", true: "still paused: go ordered"} {
		book, began := replay("ordered ok 1 7; publisher ok 2")
		first, findings := book.turnPage(nil, []string{"go ordered"}, isPlanned, began.Add(10*time.Second))
		end := began.Add(time.Minute)
		book.record("go", "ordered heartbeat", end)
		book.record("go", "ordered ok 2 7", end)
		second, more := book.turnPage(nil, nil, true, end)
		if got := strings.Join(append(findings, more...), ""); got != wanted {
			t.Errorf("planned: %t: %q", isPlanned, got)
		}
		if _, isListed := second["go ordered"]; isListed || first["go ordered"].Pause < 60 || first["go ordered"].Heartbeats != 1 {
			t.Error(first, second)
		}

		book.record("go", "ordered heartbeat", end)
		if _, findings := book.turnPage(nil, nil, true, end); len(findings) != 1 {
			t.Errorf("the third event: %q", findings)
		}
	}
}

func TestOnlyLastingGrowthIsALeak(t *testing.T) {
	r := resources{samples: map[string][]sample{}}
	for at := range 720 {
		leak, warmUp, sawTooth := 20+at/50, min(at, 200), at%100
		r.samples["n0"] = append(r.samples["n0"], sample{float64(leak), float64(warmUp), 30, float64(sawTooth)})
	}
	for kind, found := range r.trends("n0") {
		if (found.Verdict == grows) != (kind == 0) {
			t.Error(found)
		}
	}
}

func TestAKillMustCostNoIdleWorkerAHeartbeat(t *testing.T) {
	book, now := replay("idle-worker heartbeat; worker heartbeat; ordered heartbeat")
	book.expect("js", 1, false, now)
	page, _ := book.turnPage(nil, nil, false, now)
	for event, wanted := range map[string]string{"kill": "go idle-worker: 1 missed heartbeats", "vanish": ""} {
		if got := strings.Join(strandedWorkers(event, page), ""); got != wanted {
			t.Errorf("%s: %q", event, got)
		}
	}
}

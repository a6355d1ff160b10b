package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// report is all that a run has found so far. benches/pauses.py reads it as JSON.
type report struct {
	Arguments  []string
	IsComplete bool
	Events     []outcome
	Trends     []trend
	Findings   []string
}

// outcome is what one event did.
type outcome struct {
	Name, Scenario, Victim string
	// How many of the ordered consumers and watchers were on the victim when the scenario began.
	ReadersOnVictim int
	Felt            map[string]felt
	Health          map[string]*health
	// num_waiting of each worker's consumer at the end of the event. Nil if a worker had not caught up.
	WaitingPulls map[string]int
}

func (f felt) String() string {
	text := fmt.Sprintf("%.2f", f.Pause)
	if f.Stalled {
		text = ">" + text
	}
	for at, count := range []int{f.Errors, f.Redeliveries, f.Unsent, f.Heartbeats, f.Replacements} {
		if count > 0 {
			text += fmt.Sprintf(" %d%c", count, "eruhc"[at])
		}
	}
	return text
}

func (f felt) plus(other felt) felt {
	return felt{
		max(f.Pause, other.Pause), f.Stalled || other.Stalled,
		f.Errors + other.Errors, f.Heartbeats + other.Heartbeats, f.Redeliveries + other.Redeliveries, f.Unsent + other.Unsent,
		f.Replacements + other.Replacements,
	}
}

// String names the longest pauses.
func (o outcome) String() string {
	names := slices.SortedFunc(maps.Keys(o.Felt), func(a, b string) int { return cmp.Compare(o.Felt[b].Pause, o.Felt[a].Pause) })
	var longest []string
	for at, name := range names {
		if at < 2 || o.Felt[name].Pause > 2 {
			longest = append(longest, fmt.Sprint(name, " ", o.Felt[name]))
		}
	}
	return strings.TrimSpace(o.Name+" "+o.Victim) + ": " + strings.Join(longest, ", ")
}

func (r *report) String() string {
	text := new(strings.Builder)
	fmt.Fprintln(text, "soak", strings.Join(r.Arguments, " "))
	fmt.Fprintln(text, "Longest pause in seconds; e errors, r redeliveries, u deliveries counted but unsent, h missed heartbeats, c consumers replaced.")
	byName := map[string][]outcome{}
	for _, o := range r.Events {
		byName[o.Name] = append(byName[o.Name], o)
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		writePauses(text, byName[name])
		writeWaitingPulls(text, byName[name])
		writeHealth(text, byName[name])
	}

	if len(r.Trends) > 0 {
		fmt.Fprintln(text, "\nMedian of each third of the run, and peak. A restart of a server hides its leaks.")
	}
	for _, t := range r.Trends {
		fmt.Fprintf(text, "  %-5s %-13s %7.1f %7.1f  %s\n", t.Server, t.Resource, t.Thirds, t.Peak, t.Verdict)
	}
	fmt.Fprintln(text)
	for _, finding := range r.Findings {
		fmt.Fprintln(text, "not ok", finding)
	}
	fmt.Fprintln(text, r.sum())
	return text.String()
}

func (r *report) sum() string {
	text := fmt.Sprintf("%d events, %d findings", len(r.Events), len(r.Findings))
	if !r.IsComplete {
		text += " so far"
	}
	return text
}

func writePauses(text *strings.Builder, outcomes []outcome) {
	sums := map[string]map[string]felt{}
	for _, o := range outcomes {
		for name, f := range o.Felt {
			client, workload, _ := strings.Cut(name, " ")
			if sums[workload] == nil {
				sums[workload] = map[string]felt{}
			}
			sums[workload][client] = sums[workload][client].plus(f)
		}
	}
	fmt.Fprintf(text, "\n%s (%d)\n", outcomes[0].Name, len(outcomes))
	for _, workload := range slices.Sorted(maps.Keys(sums)) {
		line := fmt.Sprintf("  %-12s", workload)
		for _, client := range slices.Sorted(maps.Keys(sums[workload])) {
			line += fmt.Sprintf(" %4s %-18s", client, sums[workload][client])
		}
		fmt.Fprintln(text, strings.TrimRight(line, " "))
	}
}

func writeWaitingPulls(text *strings.Builder, outcomes []outcome) {
	most := map[string]int{}
	for _, o := range outcomes {
		for worker, count := range o.WaitingPulls {
			most[worker] = max(most[worker], count)
		}
	}
	var counts []string
	for _, worker := range slices.Sorted(maps.Keys(most)) {
		counts = append(counts, fmt.Sprint(worker, " ", most[worker]))
	}
	if len(counts) > 0 {
		fmt.Fprintln(text, "  most waiting pull requests:", strings.Join(counts, ", "))
	}
}

func writeHealth(text *strings.Builder, outcomes []outcome) {
	if len(outcomes[0].Health) == 0 {
		return
	}
	var falselyHealthy, latest float64
	var victims, others int
	for _, o := range outcomes {
		for server, h := range o.Health {
			falselyHealthy = max(falselyHealthy, h.FalselyHealthy)
			if h.FailedAfter != nil && server == o.Victim {
				victims++
				latest = max(latest, *h.FailedAfter)
			} else if h.FailedAfter != nil {
				others++
			}
		}
	}
	const line = "  /healthz passed for %.0f s while publishes failed; it failed on %d victims (within %.0f s) and %d other servers\n"
	fmt.Fprintf(text, line, falselyHealthy, victims, latest, others)
}

func (r *report) save() error {
	encoded, err := json.Marshal(r)
	return errors.Join(err,
		os.WriteFile(filepath.Join(*directory, "report.json"), encoded, 0o644),
		os.WriteFile(filepath.Join(*directory, "report.txt"), []byte(r.String()), 0o644))
}

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"time"

	"rig"
)

const sampleInterval = 10 * time.Second

// A resource grows if it gains more than a tenth and more than its slack. That of the disk is one block of a stream.
var resourceKinds = [...]struct {
	name  string
	slack float64
}{{"memory (MiB)", 2}, {"descriptors", 8}, {"threads", 4}, {"disk (MiB)", 8}, {"heap (MiB)", 2}}

type sample [len(resourceKinds)]float64

// resources follows what the servers use.
type resources struct {
	lock    sync.Mutex
	samples map[string][]sample
	// The time from the first to the latest sample. Samples take time, and a stopped server has none, so their number says less.
	elapsed time.Duration
	// A verdict needs a first third of at least this length.
	warmUp time.Duration
}

// follow takes samples until the context ends, and writes each at once.
func (r *resources) follow(ctx context.Context, nodes []*rig.Node, csv io.Writer) {
	fmt.Fprintln(csv, "seconds,server,pid,memory_mib,descriptors,threads,disk_mib,heap_mib")
	for began := time.Now(); ctx.Err() == nil; time.Sleep(sampleInterval) {
		for _, n := range nodes {
			pid, runs := n.Pid()
			if !runs {
				continue
			}
			// A server may end, and a directory go, while it is measured.
			if s, err := takeSample(pid, n); err == nil {
				fmt.Fprintf(csv, "%.0f,%s,%d,%.1f,%.0f,%.0f,%.1f,%.1f\n", time.Since(began).Seconds(), n.Name, pid, s[0], s[1], s[2], s[3], s[4])
				r.lock.Lock()
				r.samples[n.Name] = append(r.samples[n.Name], s)
				r.elapsed = time.Since(began)
				r.lock.Unlock()
			}
		}
	}
}

func takeSample(pid int, n *rig.Node) (sample, error) {
	memory, memoryError := rig.ProcessStatus(pid, "RssAnon")
	threads, threadsError := rig.ProcessStatus(pid, "Threads")
	descriptors, listError := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
	disk, walkError := rig.DiskUsage(n.Store)

	var variables struct{ Memstats struct{ HeapAlloc float64 } }
	page, pageError := n.Monitor("/debug/vars")
	err := errors.Join(memoryError, threadsError, listError, walkError, pageError, json.Unmarshal(page, &variables))
	return sample{float64(memory) / 1024, float64(len(descriptors)), float64(threads), float64(disk) / (1 << 20), variables.Memstats.HeapAlloc / (1 << 20)}, err
}

// trend is the median of one resource of one server in each third of the run. The first third is for warming up.
type trend struct {
	Server, Resource string
	Thirds           [3]float64
	Peak             float64
	Verdict          string
}

const (
	grows    = "grows"
	tooShort = "too short to tell"
)

func (r *resources) trends(server string) (trends []trend) {
	r.lock.Lock()
	defer r.lock.Unlock()
	samples := r.samples[server]
	if len(samples) < 3 {
		return nil
	}
	for kind, resource := range resourceKinds {
		t := trend{Server: server, Resource: resource.name, Verdict: "level"}
		for third := range t.Thirds {
			var values []float64
			for _, s := range samples[third*len(samples)/3 : (third+1)*len(samples)/3] {
				values = append(values, s[kind])
			}
			slices.Sort(values)
			t.Thirds[third] = values[len(values)/2]
			t.Peak = max(t.Peak, slices.Max(values))
		}
		// The latest sample can be older than the end of the run.
		if (r.elapsed+2*sampleInterval)/3 < r.warmUp {
			t.Verdict = tooShort
		} else if t.Thirds[2]-t.Thirds[1] > max(t.Thirds[1]/10, resource.slack) {
			t.Verdict = grows
		}
		trends = append(trends, t)
	}
	return trends
}

// Measures this server beside other systems that users consider for the same work, with equal durability on both sides.
//
// Each comparison has a file: mqtt.go, streams.go, buckets.go and replicas.go. Both sides of a workload run in the same
// loop, with the usual Go client of each system.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"regexp"
	"slices"
	"sync"
	"time"
)

var (
	ours     = flag.String("ours", "", "the binary of this server")
	runs     = flag.Int("runs", 3, "how many times each system runs each workload")
	duration = flag.Duration("duration", 2*time.Second, "the length of a run")
	only     = flag.String("only", "", "run only the workloads whose names match this regular expression")
	page     = flag.String("write", "", "write the results to this page, usually benches/OTHERS.md")
	build    = flag.String("build", "", "how the page names this server's build; the default is the output of --version")

	onlyKafka   = flag.Bool("kafka", false, "run only the comparison with Kafka, and let --write replace only that section")
	kafkaWarmUp = flag.Duration("kafka-warm-up", 5*time.Minute, "begin no further round of Kafka's warm-up after this time")
)

const (
	// How long a server may take to start, or to answer a request.
	patience    = 30 * time.Second
	warmUp      = 300 * time.Millisecond
	payloadSize = 128
	// A Java server is warm when its JIT compilers take at most this share of its CPU time.
	maxCompilingPercent = 10
)

var background = context.Background()

// comparison is a kind of work, and the other system that does it.
type comparison struct {
	// The name by which page.template refers to the results.
	section string
	// The command that prints the other system's version.
	version     []string
	ours, other func(workload, *deployment) (operations, error)
	workloads   []workload
	// prepare runs before each pair of runs, unless it is nil.
	prepare func() error
}

// workload describes what the clients do. Each client waits for the end of a batch before it begins the next batch.
type workload struct {
	name           string
	action         action
	clients, batch int
}

// action selects the operation within a comparison.
type action int

// operations is a started system with connected clients.
type operations struct {
	// Each function runs one batch of one client, and checks the replies.
	clients []func() error
	// verify checks the system's state after so many operations. It is nil if the replies prove everything.
	verify func(count int) error
}

// measurement is the result of one run. An operation is a message, a job or a request.
type measurement struct {
	perSecond, p99Millis, cpuMicros, residentMiB float64
	// The share of the CPU time that JIT compilers took.
	compilingPercent float64
}

// result has the runs of one workload.
type result struct {
	workload
	ours, other []measurement
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	wanted, err := regexp.Compile(*only)
	if err != nil {
		log.Fatal(err)
	}
	if *runs < 1 || flag.NArg() > 0 || *page != "" && *only != "" {
		log.Fatal("--runs must be positive, --write needs all workloads, and there are no further arguments")
	}

	var kafka kafkaCluster
	comparisons := replicaComparisons(&kafka)
	write := writeKafkaSection
	if !*onlyKafka {
		// Kafka is last, because its brokers keep running.
		comparisons = append([]comparison{mqttComparison, streamComparison, bucketComparison}, comparisons...)
		write = writePage
	}
	sections, err := compare(comparisons, wanted)
	if err := kafka.end(err); err != nil {
		log.Fatal(err)
	}
	if *page != "" {
		if err := write(sections); err != nil {
			log.Fatal(err)
		}
	}
}

// compare runs the wanted workloads, and prints each row as soon as it is measured.
func compare(comparisons []comparison, wanted *regexp.Regexp) (map[string]section, error) {
	sections := map[string]section{}
	for _, c := range comparisons {
		for _, w := range c.workloads {
			if !wanted.MatchString(w.name) {
				continue
			}
			r, err := c.run(w)
			if err != nil {
				return nil, fmt.Errorf("%s, %s: %w", c.section, w.name, err)
			}
			if _, isBegun := sections[c.section]; !isBegun {
				fmt.Println(c.section)
			}
			fmt.Println(r.row())
			sections[c.section] = section{c.version, append(sections[c.section].results, r)}
		}
	}
	if len(sections) == 0 {
		return nil, errors.New("no workload is chosen")
	}
	return sections, nil
}

// run lets the two systems take turns, so that a change of the machine's load affects both.
func (c comparison) run(w workload) (result, error) {
	r := result{workload: w}
	for repeats := 0; len(r.ours) < *runs; {
		if c.prepare != nil {
			if err := c.prepare(); err != nil {
				return r, err
			}
		}
		our, err := measure(w, c.ours)
		if err != nil {
			return r, fmt.Errorf("this server: %w", err)
		}
		other, err := measure(w, c.other)
		if err != nil {
			return r, fmt.Errorf("%s: %w", c.version[0], err)
		}
		// Such a run shows Java's warm-up, and not the other system's speed. The page says if some of it remains.
		if other.compilingPercent > maxCompilingPercent && repeats < *runs {
			repeats++
			continue
		}
		r.ours, r.other = append(r.ours, our), append(r.other, other)
	}
	return r, nil
}

// measure starts an empty system and runs the workload once.
func measure(w workload, start func(workload, *deployment) (operations, error)) (m measurement, err error) {
	d, err := newDeployment()
	if err != nil {
		return m, err
	}
	defer func() { err = d.end(err) }()
	started, err := start(w, d)
	if err != nil {
		return m, err
	}
	unmeasured, err := started.repeat(warmUp)
	if err != nil {
		return m, err
	}

	before, err := d.usage()
	if err != nil {
		return m, err
	}
	began := time.Now()
	latencies, err := started.repeat(*duration)
	elapsed := time.Since(began)
	after, usageError := d.usage()
	if err := errors.Join(err, usageError); err != nil {
		return m, err
	}
	if started.verify != nil {
		if err := started.verify((len(unmeasured) + len(latencies)) * w.batch); err != nil {
			return m, err
		}
	}

	slices.Sort(latencies)
	count := float64(len(latencies) * w.batch)
	return measurement{
		perSecond:        count / elapsed.Seconds(),
		p99Millis:        latencies[len(latencies)*99/100].Seconds() * 1e3,
		cpuMicros:        (after.cpu - before.cpu).Seconds() * 1e6 / count,
		residentMiB:      float64(after.residentBytes) / (1 << 20),
		compilingPercent: 100 * (after.compiling - before.compiling).Seconds() / (after.cpu - before.cpu).Seconds(),
	}, nil
}

// repeat runs all clients for the given time, and each at least once. It returns the time of each batch.
func (o operations) repeat(period time.Duration) ([]time.Duration, error) {
	latencies := make([][]time.Duration, len(o.clients))
	failures := make([]error, len(o.clients))
	end := time.Now().Add(period)
	var running sync.WaitGroup
	for number, runBatch := range o.clients {
		running.Go(func() {
			for {
				began := time.Now()
				failures[number] = runBatch()
				latencies[number] = append(latencies[number], time.Since(began))
				if failures[number] != nil || time.Now().After(end) {
					return
				}
			}
		})
	}
	running.Wait()
	return slices.Concat(latencies...), errors.Join(failures...)
}

func expect[T comparable](what string, actual, wanted T) error {
	if actual != wanted {
		return fmt.Errorf("%s is %v instead of %v", what, actual, wanted)
	}
	return nil
}

// Draws JetStream workloads from a seed, and measures each on this server and on another server with the same durability.
//
// A list of benchmarks covers only the cases that somebody has thought of. A draw combines operation, retention, limit,
// storage, replicas, standing state, payload size and clients at random, and so finds the combinations that are slow.
package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

var (
	ours              = flag.String("ours", "", "the binary of this server")
	seed              = flag.Uint64("seed", uint64(time.Now().Unix()), "the seed of the draw; the default is the time")
	count             = flag.Uint64("count", 200, "how many workloads to draw")
	duration          = flag.Duration("duration", 700*time.Millisecond, "how long each server runs a workload, unless the stored messages are used up earlier")
	only              = flag.String("only", "", "run only the workloads whose description matches this regular expression")
	namedDurabilities = flag.String("durability", "synced,interval", "the settings for named workloads: synced, interval or defaults, with commas")
	page              = flag.String("write", "", "replace the section of the draw in this page, usually benches/RESULTS.md, and write draw.csv beside it")
	build             = flag.String("build", "", "how that section names this server's build; the default is the output of --version")
)

// result is one workload's run on both servers.
type result struct {
	workload
	ours, other           measurement
	ourError, othersError error
}

// side is one of the two binaries, with the servers that are running.
type side struct {
	binary  string
	running *servers
}

func main() {
	log.SetFlags(0)
	flag.Usage = func() {
		fmt.Fprintln(os.Stderr, "usage: benches/draw/run [options] OTHER_SERVER [NUMBER or NAME]...\nnames:")
		for _, w := range namedWorkloads {
			fmt.Fprintln(os.Stderr, " ", w.id)
		}
		fmt.Fprintln(os.Stderr, "  named (all of these)\noptions:")
		flag.PrintDefaults()
	}
	flag.Parse()
	if flag.NArg() == 0 {
		flag.Usage()
		os.Exit(2)
	}
	workloads, err := choose(flag.Args()[1:])
	if err != nil {
		log.Fatal(err)
	}
	isWholeDraw := flag.NArg() == 1 && *only == ""
	if *page != "" && !isWholeDraw {
		log.Fatal("--write needs a whole draw")
	}

	fmt.Printf("seed %d; each pair of figures is this server's and the other's, for one operation\n", *seed)
	results := runAll(workloads, flag.Arg(0))
	hasFailed := slices.ContainsFunc(results, func(r result) bool { return r.ourError != nil })
	if isWholeDraw {
		if err := report(results, flag.Arg(0)); err != nil {
			log.Fatal(err)
		}
	}
	if hasFailed {
		os.Exit(1)
	}
}

// choose returns the workloads that the arguments name, or a whole draw if there is no argument.
func choose(arguments []string) (chosen []workload, err error) {
	if len(arguments) == 0 {
		for number := range *count {
			chosen = append(chosen, draw(*seed, number+1))
		}
	}
	if slices.Equal(arguments, []string{"named"}) {
		arguments = nil
		for _, w := range namedWorkloads {
			arguments = append(arguments, w.id)
		}
	}
	for _, argument := range arguments {
		if number, err := strconv.ParseUint(argument, 10, 64); err == nil {
			chosen = append(chosen, draw(*seed, number))
			continue
		}
		w, exists := findNamed(argument)
		if !exists {
			return nil, fmt.Errorf("no such workload: %q", argument)
		}
		for setting := range strings.SplitSeq(*namedDurabilities, ",") {
			w.durability = durability(setting)
			if _, exists := syncSettings[w.durability]; !exists {
				return nil, fmt.Errorf("no such durability: %q", setting)
			}
			chosen = append(chosen, w)
		}
	}
	wanted, err := regexp.Compile(*only)
	if err != nil {
		return nil, err
	}
	chosen = slices.DeleteFunc(chosen, func(w workload) bool { return !wanted.MatchString(w.String()) })
	if len(chosen) == 0 {
		return nil, errors.New("no workload is chosen")
	}
	return chosen, nil
}

// runAll orders the workloads by their setups, so that the servers start only a few times.
func runAll(workloads []workload, other string) (results []result) {
	sides := [2]side{{binary: *ours}, {binary: other}}
	bySetup := func(a, b workload) int { return cmp.Compare(fmt.Sprint(a.setup()), fmt.Sprint(b.setup())) }
	for _, w := range slices.SortedStableFunc(slices.Values(workloads), bySetup) {
		began := time.Now()
		r := result{workload: w}
		r.ours, r.ourError = sides[0].run(w)
		r.other, r.othersError = sides[1].run(w)
		fmt.Printf("%s [%.1f s]\n", r.line(), time.Since(began).Seconds())
		results = append(results, r)
	}
	sides[0].stop()
	sides[1].stop()
	return results
}

func (s *side) run(w workload) (result measurement, err error) {
	if s.running != nil && s.running.setup != w.setup() {
		s.stop()
	}
	if s.running == nil {
		if s.running, err = startServers(s.binary, w.setup()); err != nil {
			return result, err
		}
	}
	if result, err = runTrial(w, s.running); err != nil {
		// The next workload gets new servers, and the files stay for an investigation.
		err = errors.Join(fmt.Errorf("%w (see %s)", err, s.running.Directory), s.running.Close())
		s.running = nil
	}
	return result, err
}

func (s *side) stop() {
	if s.running == nil {
		return
	}
	if err := s.running.remove(); err != nil {
		log.Fatal(err)
	}
	s.running = nil
}

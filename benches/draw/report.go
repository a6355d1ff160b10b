package main

import (
	"bytes"
	"cmp"
	_ "embed"
	"encoding/csv"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"text/template"
	"time"
)

//go:embed section.template
var sectionTemplate string

const worstCount = 10

func (r result) hasFailed() bool { return r.ourError != nil || r.othersError != nil }

func (r result) timeRatio() float64 { return r.ours.micros / r.other.micros }

func (r result) cpuRatio() float64 { return r.ours.cpuMicros / r.other.cpuMicros }

func (r result) worstRatio() float64 { return max(r.timeRatio(), r.cpuRatio()) }

// pairs returns both servers' time, CPU time, bytes and write calls.
func (r result) pairs() []any {
	pair := func(ours, other float64) string { return rounded(ours) + " / " + rounded(other) }
	return []any{
		pair(r.ours.micros, r.other.micros), pair(r.ours.cpuMicros, r.other.cpuMicros),
		pair(r.ours.bytes, r.other.bytes), pair(r.ours.writeCalls, r.other.writeCalls),
	}
}

func rounded(number float64) string {
	if number >= 100 {
		return strconv.FormatFloat(number, 'f', 0, 64)
	}
	return strconv.FormatFloat(number, 'g', 3, 64)
}

func (r result) line() string {
	if r.hasFailed() {
		return fmt.Sprintf("%4s FAILED %s: this server: %v; the other: %v", r.id, r.workload, r.ourError, r.othersError)
	}
	costs := fmt.Sprintf("µs %s, CPU %s, bytes %s, writes %s", r.pairs()...)
	const format = "%4s time %5.2f CPU %5.2f  %s: %s, operations %d / %d"
	return fmt.Sprintf(format, r.id, r.timeRatio(), r.cpuRatio(), r.workload, costs, r.ours.operations, r.other.operations)
}

// report repeats the worst workloads, and prints the section of RESULTS.md. With --write, it also updates the page and draw.csv.
func report(results []result, other string) error {
	measured := slices.DeleteFunc(slices.Clone(results), result.hasFailed)
	slices.SortFunc(measured, func(a, b result) int { return cmp.Compare(b.worstRatio(), a.worstRatio()) })
	worst := worstRows(measured[:min(worstCount, len(measured))], other)

	section := new(strings.Builder)
	err := template.Must(template.New("").Parse(sectionTemplate)).Execute(section, map[string]any{
		"Seed": *seed, "Count": *count, "Duration": *duration, "Date": time.Now().Format(time.DateOnly), "Cores": runtime.NumCPU(),
		"Build": cmp.Or(*build, versionOf(*ours)), "Other": versionOf(other),
		"Failures": failures(results), "Distribution": distribution(measured), "Worst": worst,
	})
	if err != nil {
		return err
	}
	fmt.Print("\n", section)
	if *page == "" {
		return nil
	}
	if err := writeTable(filepath.Join(filepath.Dir(*page), "draw.csv"), measured); err != nil {
		return err
	}
	return replaceSection(*page, section.String())
}

// writeTable writes one row for each workload as CSV.
func writeTable(path string, measured []result) error {
	rows := [][]string{{"number", "workload", "time", "cpu", "our_micros", "other_micros", "our_cpu_micros", "other_cpu_micros"}}
	for _, r := range measured {
		row := []string{r.id, fmt.Sprint(r.workload)}
		for _, figure := range []float64{r.timeRatio(), r.cpuRatio(), r.ours.micros, r.other.micros, r.ours.cpuMicros, r.other.cpuMicros} {
			row = append(row, rounded(figure))
		}
		rows = append(rows, row)
	}
	var text bytes.Buffer
	if err := csv.NewWriter(&text).WriteAll(rows); err != nil {
		return err
	}
	return os.WriteFile(path, text.Bytes(), 0o644)
}

func worstRows(worst []result, other string) (rows []string) {
	fmt.Println("the worst workloads again")
	var workloads []workload
	for _, r := range worst {
		workloads = append(workloads, r.workload)
	}
	again := map[string]result{}
	for _, r := range runAll(workloads, other) {
		again[r.id] = r
	}

	for _, r := range worst {
		cell := func(ratio func(result) float64) string {
			if again[r.id].hasFailed() {
				return fmt.Sprintf("%.2f (failed)", ratio(r))
			}
			return fmt.Sprintf("%.2f (%.2f)", ratio(r), ratio(again[r.id]))
		}
		costs := fmt.Sprintf("%s | %s | %s | %s", r.pairs()...)
		rows = append(rows, fmt.Sprintf("| %s | %s | %s | %s | %s |", r.id, r.workload, cell(result.timeRatio), cell(result.cpuRatio), costs))
	}
	return rows
}

func distribution(measured []result) (rows []string) {
	add := func(name string, ratio func(result) float64, settings ...durability) {
		var ratios []float64
		above := 0
		for _, r := range measured {
			if slices.Contains(settings, r.durability) {
				ratios = append(ratios, ratio(r))
				if ratio(r) > 1 {
					above++
				}
			}
		}
		if len(ratios) == 0 {
			return
		}
		slices.Sort(ratios)
		row := fmt.Sprintf("| %s | %d |", name, len(ratios))
		for _, percent := range []int{0, 10, 25, 50, 75, 90, 100} {
			row += fmt.Sprintf(" %.2f |", ratios[((len(ratios)-1)*percent+50)/100])
		}
		rows = append(rows, fmt.Sprintf("%s %d |", row, above))
	}
	addAll := func(name string, ratio func(result) float64) {
		add("**"+name+"**", ratio, synced, interval)
		add(name+", synced", ratio, synced)
		add(name+", interval", ratio, interval)
	}
	addAll("Time", result.timeRatio)
	addAll("CPU", result.cpuRatio)
	return rows
}

func failures(results []result) string {
	var failed []string
	for _, r := range results {
		if r.ourError != nil {
			failed = append(failed, "number "+r.id+" on this server")
		}
		if r.othersError != nil {
			failed = append(failed, "number "+r.id+" on the other server")
		}
	}
	if len(failed) == 0 {
		return "Every operation succeeded on both servers."
	}
	return "These workloads failed, and are left out: " + strings.Join(failed, ", ") + "."
}

func versionOf(binary string) string {
	output, err := exec.Command(binary, "--version").CombinedOutput()
	if err != nil {
		return fmt.Sprintf("%s (--version: %v)", binary, err)
	}
	line, _, _ := strings.Cut(string(output), "\n")
	return strings.ReplaceAll(line, ":", "")
}

// replaceSection replaces the text from the section's heading to the next heading. benches/compare.py keeps that text.
func replaceSection(path, section string) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	heading, _, _ := strings.Cut(section, "\n")
	before, rest, hasHeading := strings.Cut(string(text), heading+"\n")
	_, after, hasNext := strings.Cut(rest, "\n## ")
	if !hasHeading || !hasNext {
		return fmt.Errorf("%s has no section %q before another section", path, heading)
	}
	return os.WriteFile(path, []byte(before+strings.TrimSpace(section)+"\n\n## "+after), 0o644)
}

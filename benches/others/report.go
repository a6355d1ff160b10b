package main

import (
	"bytes"
	_ "embed"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"text/template"
	"time"
)

//go:embed page.template
var pageTemplate string

// section has the results of one comparison.
type section struct {
	version []string
	Rows    []string
}

// Version returns the version of the other system.
func (s section) Version() (string, error) { return versionOf(s.version...) }

func versionOf(command ...string) (string, error) {
	// Mosquitto prints its version with the help, and then exits with an error.
	output, err := exec.Command(command[0], command[1:]...).Output()
	version := regexp.MustCompile(`\d+\.\d+\.\d+`).Find(output)
	if version == nil {
		return "", fmt.Errorf("%s prints no version: %q, %v", command[0], output, err)
	}
	return string(version), nil
}

// row returns the line of a table. The last three figures are costs, so less is better.
func (r result) row() string {
	rate := func(m measurement) float64 { return m.perSecond }
	var ratios []float64
	for run := range r.ours {
		ratios = append(ratios, rate(r.ours[run])/rate(r.other[run]))
	}
	cost := func(of func(measurement) float64) string {
		our, other := r.medians(of)
		return boldIf(our > other, rounded(our)) + " / " + rounded(other)
	}
	ourRate, otherRate := r.medians(rate)
	return fmt.Sprintf("| %s | %s (%.2f–%.2f) | %s / %s | %s | %s | %s |", r.name,
		boldIf(median(ratios) < 1, fmt.Sprintf("%.2f", median(ratios))), slices.Min(ratios), slices.Max(ratios),
		rounded(ourRate), rounded(otherRate),
		cost(func(m measurement) float64 { return m.p99Millis }),
		cost(func(m measurement) float64 { return m.cpuMicros }),
		cost(func(m measurement) float64 { return m.residentMiB }))
}

func (r result) medians(of func(measurement) float64) (our, other float64) {
	var ourValues, otherValues []float64
	for run := range r.ours {
		ourValues, otherValues = append(ourValues, of(r.ours[run])), append(otherValues, of(r.other[run]))
	}
	return median(ourValues), median(otherValues)
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// rounded returns three significant digits, with commas between the thousands.
func rounded(value float64) string {
	// FormatFloat always produces a valid number.
	value, _ = strconv.ParseFloat(strconv.FormatFloat(value, 'g', 3, 64), 64)
	text := strconv.FormatFloat(value, 'f', -1, 64)
	for at := len(text) - 3; value >= 1000 && at > 0; at -= 3 {
		text = text[:at] + "," + text[at:]
	}
	return text
}

func boldIf(isWorse bool, text string) string {
	if isWorse {
		return "**" + text + "**"
	}
	return text
}

func writePage(sections map[string]section) (err error) {
	if *build == "" {
		if *build, err = versionOf(*ours, "--version"); err != nil {
			return err
		}
	}
	var text bytes.Buffer
	if err := template.Must(template.New("page").Parse(pageTemplate)).Execute(&text, map[string]any{
		"Sections": sections, "Build": *build, "Date": time.Now().Format(time.DateOnly),
		"Cores": runtime.NumCPU(), "Runs": *runs, "Duration": *duration, "PayloadSize": payloadSize,
	}); err != nil {
		return err
	}
	return os.WriteFile(*page, text.Bytes(), 0o644)
}

package main

import (
	_ "embed"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"text/template"
	"time"
)

//go:embed page.template
var pageTemplate string

// section has the results of one comparison.
type section struct {
	version []string
	results []result
}

// Rows returns the lines of the table.
func (s section) Rows() (rows []string) {
	for _, r := range s.results {
		rows = append(rows, r.row())
	}
	return rows
}

// Compiling returns the share of the other system's CPU time that its JIT compilers took, as the range over the rows.
func (s section) Compiling() string {
	var percentages []float64
	for _, r := range s.results {
		_, other := r.medians(func(m measurement) float64 { return m.compilingPercent })
		percentages = append(percentages, other)
	}
	return fmt.Sprintf("%.0f–%.0f%%", slices.Min(percentages), slices.Max(percentages))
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

func writePage(sections map[string]section) error {
	text, err := render("page", sections)
	if err != nil {
		return err
	}
	return os.WriteFile(*page, []byte(text), 0o644)
}

// writeKafkaSection keeps the rest of the page. The section names its own build and date.
func writeKafkaSection(sections map[string]section) error {
	const heading = "\n## A replicated stream beside Kafka"
	text, err := render("kafka", sections)
	if err != nil {
		return err
	}
	old, err := os.ReadFile(*page)
	if err != nil {
		return err
	}
	before, rest, _ := strings.Cut(string(old), heading)
	_, after, isFound := strings.Cut(rest, "\n## ")
	if !isFound {
		return fmt.Errorf("%s lacks the heading %q, or a heading after it", *page, strings.TrimSpace(heading))
	}
	return os.WriteFile(*page, []byte(before+"\n"+text+"\n## "+after), 0o644)
}

// render fills in the named part of page.template.
func render(part string, sections map[string]section) (_ string, err error) {
	if *build == "" {
		if *build, err = versionOf(*ours, "--version"); err != nil {
			return "", err
		}
	}
	var text strings.Builder
	err = template.Must(template.New("page").Parse(pageTemplate)).ExecuteTemplate(&text, part, map[string]any{
		"Sections": sections, "Build": *build, "Date": time.Now().Format(time.DateOnly),
		"Cores": runtime.NumCPU(), "Runs": *runs, "Duration": *duration, "PayloadSize": payloadSize,
	})
	return text.String(), err
}

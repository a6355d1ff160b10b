package main

import (
	"testing"
	"time"
)

func TestVerdicts(t *testing.T) {
	const count = 60
	for _, test := range []struct {
		name, verdict string
		warmUp        time.Duration
		elapsed       time.Duration
		value         func(at int) float64
	}{
		{"a leak", grows, churnWarmUp, 10 * time.Minute, func(at int) float64 { return float64(20 + at) }},
		{"a cache that fills", "level", churnWarmUp, 10 * time.Minute, func(at int) float64 { return float64(min(at, count/3) * 10) }},
		{"a log that is cut regularly", "level", churnWarmUp, 10 * time.Minute, func(at int) float64 { return float64(at % 5 * 10) }},
		{"a leak in a short run", tooShort, 2 * maxAge, 10 * time.Minute, func(at int) float64 { return float64(20 + at) }},
		{"a leak in an hour that lacks samples", grows, 2 * maxAge, time.Hour - sampleInterval, func(at int) float64 { return float64(20 + at) }},
	} {
		r := resources{warmUp: test.warmUp, elapsed: test.elapsed, samples: map[string][]sample{}}
		for at := range count {
			var s sample
			for kind := range s {
				s[kind] = test.value(at)
			}
			r.samples["n0"] = append(r.samples["n0"], s)
		}
		for _, trend := range r.trends("n0") {
			if trend.Verdict != test.verdict {
				t.Errorf("%s: %s: %s, not %s", test.name, trend.Resource, trend.Verdict, test.verdict)
			}
		}
	}
}

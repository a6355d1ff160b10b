package main

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
)

// counts holds numbers of requests by kind, such as "PUT", "GET with Range", "GET of a marker" and "listing".
type counts map[string]int

// since returns the requests that were added to an earlier count.
func (c counts) since(earlier counts) counts {
	added := counts{}
	for kind, count := range c {
		if count > earlier[kind] {
			added[kind] = count - earlier[kind]
		}
	}
	return added
}

func (c counts) String() string {
	if len(c) == 0 {
		return "none"
	}
	var parts []string
	for _, kind := range slices.Sorted(maps.Keys(c)) {
		parts = append(parts, fmt.Sprint(c[kind], " ", kind))
	}
	return strings.Join(parts, ", ")
}

// traffic records the requests of one server.
type traffic struct {
	lock   sync.Mutex
	byKind counts
	byPath counts
	// The paths of the blocks that the server has stored and not deleted, oldest first.
	blocks []string
}

func (t *traffic) record(request *http.Request) {
	t.lock.Lock()
	defer t.lock.Unlock()
	if t.byKind == nil {
		t.byKind, t.byPath = counts{}, counts{}
	}
	t.byKind[kindOf(request)]++
	t.byPath[request.URL.EscapedPath()]++
}

func (t *traffic) recordSuccess(request *http.Request) {
	t.lock.Lock()
	defer t.lock.Unlock()
	path := request.URL.EscapedPath()
	if isBlockUpload(request) && !slices.Contains(t.blocks, path) {
		t.blocks = append(t.blocks, path)
	} else if request.Method == http.MethodDelete {
		t.blocks = slices.DeleteFunc(t.blocks, func(block string) bool { return block == path })
	}
}

func (t *traffic) requests() counts {
	t.lock.Lock()
	defer t.lock.Unlock()
	return maps.Clone(t.byKind)
}

func (t *traffic) requestsFor(path string) int {
	t.lock.Lock()
	defer t.lock.Unlock()
	return t.byPath[path]
}

func (t *traffic) storedBlocks() []string {
	t.lock.Lock()
	defer t.lock.Unlock()
	return slices.Clone(t.blocks)
}

func kindOf(request *http.Request) string {
	switch {
	case request.URL.Query().Has("list-type"):
		return "listing"
	case !isStreamObject(request):
		return request.Method + " of a marker"
	case request.Header.Get("Range") != "":
		return request.Method + " with Range"
	default:
		return request.Method
	}
}

// isStreamObject recognises /bucket/prefix/directory/stream/object. Markers are one level higher.
func isStreamObject(request *http.Request) bool {
	return strings.Count(request.URL.Path, "/") >= 5
}

func isBlockUpload(request *http.Request) bool {
	return request.Method == http.MethodPut && isStreamObject(request) && size(request.ContentLength) >= megabyte
}

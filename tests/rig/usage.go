package rig

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// ProcessStatus returns a number from /proc/PID/status. Sizes are in KiB.
func ProcessStatus(pid int, field string) (value int64, err error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut(string(status), "\n"+field+":")
	_, err = fmt.Sscan(rest, &value)
	return value, err
}

// DiskUsage returns the bytes that a directory occupies. Files may be removed while it is measured.
func DiskUsage(directory string) (bytes int64, err error) {
	err = filepath.Walk(directory, func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			bytes += 512 * info.Sys().(*syscall.Stat_t).Blocks
		} else if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	})
	return bytes, err
}

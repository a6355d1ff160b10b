package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// disk is a server's store directory, with a file system of its own if the user may mount one.
type disk struct {
	path     string
	capacity size
	// The kind is "ext4" or "tmpfs", and empty for a plain directory.
	kind string
}

func newDisk(path string, capacity size, shouldMount bool) (*disk, error) {
	d := &disk{path: path, capacity: capacity}
	if err := os.Mkdir(path, 0o755); err != nil || !shouldMount {
		return d, err
	}

	ext4Error := d.mountExt4()
	if ext4Error == nil {
		d.kind = "ext4"
		return d, nil
	}
	note("no ext4: %v", ext4Error)
	if err := execute("mount", "-t", "tmpfs", "-o", fmt.Sprintf("size=%d", capacity), "tmpfs", path); err != nil {
		note("no tmpfs: %v", err)
	} else {
		d.kind = "tmpfs"
	}
	return d, nil
}

func (d *disk) mountExt4() error {
	image := d.path + ".ext4"
	if err := execute("mkfs.ext4", "-q", "-m", "0", image, fmt.Sprintf("%dk", d.capacity/kilobyte)); err != nil {
		return err
	}
	return execute("mount", "-o", "loop", image, d.path)
}

// maxFileStore leaves room on a real disk for the file system, the RAFT logs and the cache.
func (d *disk) maxFileStore() size {
	if d.kind == "" {
		return d.capacity
	}
	return d.capacity / 4 * 3
}

// empty removes all files, as a replacement of the disk does.
func (d *disk) empty() error {
	entries, err := os.ReadDir(d.path)
	for _, entry := range entries {
		err = errors.Join(err, os.RemoveAll(filepath.Join(d.path, entry.Name())))
	}
	return err
}

func (d *disk) unmount() error {
	if d.kind == "" {
		return nil
	}
	return execute("umount", d.path)
}

func (d *disk) String() string {
	if d.kind == "" {
		return fmt.Sprintf("a directory that only max_file_store limits, to %v", d.capacity)
	}
	return fmt.Sprintf("%v of %s, with a max_file_store of %v", d.capacity, d.kind, d.maxFileStore())
}

func execute(program string, arguments ...string) error {
	if output, err := exec.Command(program, arguments...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", program, err, bytes.TrimSpace(output))
	}
	return nil
}

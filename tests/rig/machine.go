package rig

import (
	"fmt"
	"log"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Machine stands between a server and the kernel, as seccomp_unotify(2) describes. Unlike a preloaded library, that
// also works for a Go program.
type Machine struct {
	// The number of processors that the server sees, and so its reactors and shards. 0 shows it the real ones.
	Processors int
	// Whether HangDisk has an effect. Every call that it could hold then makes a detour through this process.
	HasFaultyDisk bool
	disk          sync.RWMutex
}

// write(2) is not among these, because sockets and the log use it too.
var diskCalls = []uint32{
	unix.SYS_FSYNC, unix.SYS_FDATASYNC, unix.SYS_SYNCFS, unix.SYS_PWRITE64, unix.SYS_PWRITEV, unix.SYS_FTRUNCATE, unix.SYS_FALLOCATE,
}

// notification is the kernel's struct seccomp_notif.
type notification struct {
	id        uint64
	thread, _ uint32
	call, _   uint32
	_         uint64
	arguments [6]uint64
}

// response is the kernel's struct seccomp_notif_resp.
type response struct {
	id     uint64
	result int64
	_      int32
	flags  uint32
}

// HangDisk blocks each thread that syncs a file or writes at an offset, until ReleaseDisk.
func (m *Machine) HangDisk() { m.disk.Lock() }

// ReleaseDisk lets the calls go on that HangDisk has held.
func (m *Machine) ReleaseDisk() { m.disk.Unlock() }

// intercept puts a filter on the calling thread, for good. The processes that the thread starts inherit it.
func (m *Machine) intercept() error {
	var calls []uint32
	if m.HasFaultyDisk {
		calls = append(calls, diskCalls...)
	}
	if m.Processors > 0 {
		calls = append(calls, unix.SYS_SCHED_GETAFFINITY)
	}
	if len(calls) == 0 {
		return nil
	}

	// The number of the call is at offset 0.
	filter := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}}
	for _, call := range calls {
		filter = append(filter,
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ, K: call, Jf: 1},
			unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF})
	}
	filter = append(filter, unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW})
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}

	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return err
	}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP,
		unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_NEW_LISTENER, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return fmt.Errorf("this system does not let us intercept system calls: %w", errno)
	}
	go m.serve(listener)
	return nil
}

// serve answers calls until no thread has the filter any more.
func (m *Machine) serve(listener uintptr) {
	defer unix.Close(int(listener))
	var held sync.WaitGroup
	defer held.Wait()
	for {
		ready := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		if _, err := unix.Poll(ready, -1); err == unix.EINTR {
			continue
		}
		if ready[0].Revents&unix.POLLHUP != 0 {
			return
		}
		var call notification
		if !control(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) {
			continue
		}

		reply := response{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
		send := func() { control(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&reply)) }
		switch {
		case call.call == unix.SYS_SCHED_GETAFFINITY:
			if size, err := m.writeAffinity(call); err != nil {
				log.Print("a thread sees the real processors: ", err)
			} else {
				reply = response{id: call.id, result: int64(size)}
			}
			send()
		case m.disk.TryRLock():
			send()
			m.disk.RUnlock()
		default:
			held.Go(func() {
				m.disk.RLock()
				defer m.disk.RUnlock()
				send()
			})
		}
	}
}

// writeAffinity fills the mask of a call of sched_getaffinity(2), and returns its size.
func (m *Machine) writeAffinity(call notification) (int, error) {
	mask := make([]byte, min(call.arguments[1], 128))
	for processor := range min(m.Processors, 8*len(mask)) {
		mask[processor/8] |= 1 << (processor % 8)
	}
	from := []unix.Iovec{{Base: unsafe.SliceData(mask), Len: uint64(len(mask))}}
	to := []unix.RemoteIovec{{Base: uintptr(call.arguments[2]), Len: len(mask)}}
	return unix.ProcessVMWritev(int(call.thread), from, to, 0)
}

// control returns false if a signal has taken the server's thread out of its call meanwhile.
func control(listener, request uintptr, argument unsafe.Pointer) bool {
	for {
		switch _, _, errno := unix.Syscall(unix.SYS_IOCTL, listener, request, uintptr(argument)); errno {
		case 0:
			return true
		case unix.ENOENT:
			return false
		case unix.EINTR:
		default:
			log.Fatal("seccomp: ", errno)
		}
	}
}

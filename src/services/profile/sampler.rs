//! A sampling CPU profiler: a timer sends [`FREQUENCY`] signals per second of processor time, and
//! the interrupted thread records its stack, innermost frame first.
//!
//! Samples go into a record of [`RECORD_WORDS`] words, whose pages take memory only once written;
//! samples that do not fit are lost. The record is freed when no thread is writing any more.

#![expect(unsafe_code, reason = "signals and stacks have no safe interface")]

use libc::{c_int, c_void, siginfo_t};
use nix::errno::Errno;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};
use std::time::Duration;

/// The number of samples per second of processor time.
pub(super) const FREQUENCY: i64 = 100;
/// The maximum number of frames of a sample; outer frames beyond that are dropped.
const MAX_FRAMES: usize = 128;
/// The size of a record in words: enough for 15 minutes of processor time with stacks of 45 frames.
const RECORD_WORDS: usize = 1 << 22;
/// Libraries in which no samples are taken, because unwinding may need a lock that they hold.
const LEFT_OUT: [&str; 4] = ["libc", "libgcc", "libpthread", "[vdso]"];

/// The record that is being written, or null.
static RECORD: AtomicPtr<Record> = AtomicPtr::new(null_mut());
/// The number of threads that may be writing to the record.
static WRITING: AtomicUsize = AtomicUsize::new(0);

/// The recorded samples. Each consists of its frame count, its thread id and its frames.
struct Record {
    words: Vec<AtomicUsize>,
    next: AtomicUsize,
    /// The thread that makes the profile. That thread is not sampled.
    own_thread: i32,
    /// Code in which no samples are taken.
    left_out: Vec<Range<usize>>,
}

/// The number of samples of each stack.
pub(super) type Samples = BTreeMap<Stack, u64>;

/// A thread and its frames, innermost first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stack {
    /// The thread id.
    pub thread: i32,
    /// The address of the next instruction in each frame.
    pub frames: Vec<usize>,
}

/// A sampler, which takes samples until it is dropped. Only one sampler can exist at a time.
pub(super) struct Sampler(());

impl Sampler {
    /// Starts sampling all threads but the calling one.
    ///
    /// # Errors
    /// Another sampler is running, or a system call fails.
    pub(super) fn start() -> Result<Sampler, String> {
        let own_thread = platform::thread_id().ok_or("cpu profiling needs Linux")?;
        let zeroes = ManuallyDrop::new(vec![0_usize; RECORD_WORDS]);
        let start = zeroes.as_ptr().cast_mut().cast::<AtomicUsize>();
        // SAFETY: the vector is not used any more, and an atomic word is laid out like a word.
        let words = unsafe { Vec::from_raw_parts(start, zeroes.len(), zeroes.capacity()) };
        let left_out = platform::library_code(&LEFT_OUT);
        let record = Record { words, next: AtomicUsize::new(0), own_thread, left_out };
        let record = Box::into_raw(Box::new(record));

        let order = Ordering::SeqCst;
        if RECORD.compare_exchange(null_mut(), record, order, order).is_err() {
            // SAFETY: the pointer was never shared with another thread.
            drop(unsafe { Box::from_raw(record) });
            return Err("cpu profiling already in use".to_owned());
        }

        let sampler = Sampler(());
        let flags = SaFlags::SA_SIGINFO | SaFlags::SA_RESTART;
        handle(SigHandler::SigAction(take_sample), flags)
            .and_then(|()| set_timer(1_000_000 / FREQUENCY as i32))
            .map_err(|e| e.desc().to_owned())?;
        Ok(sampler)
    }

    /// Stops sampling and returns the samples.
    pub(super) fn finish(self) -> Samples {
        // Skip `Drop`: another sampler may start as soon as the record is taken, and must not be
        // stopped.
        let record = ManuallyDrop::new(self).take();
        record.map(|record| record.samples()).unwrap_or_default()
    }

    fn take(&self) -> Option<Box<Record>> {
        // Errors are ignored, because the same two calls succeeded when sampling started. A signal
        // that arrives late is harmless, because its handler finds `RECORD` null.
        let _ = set_timer(0);
        let _ = handle(SigHandler::SigIgn, SaFlags::empty());
        let record = RECORD.swap(null_mut(), Ordering::SeqCst);
        while WRITING.load(Ordering::SeqCst) > 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
        // SAFETY: the pointer came from a box and was reachable only through RECORD, so no other
        // thread has it any more.
        (!record.is_null()).then(|| unsafe { Box::from_raw(record) })
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        drop(self.take());
    }
}

fn handle(handler: SigHandler, flags: SaFlags) -> Result<(), Errno> {
    let action = SigAction::new(handler, flags, SigSet::empty());
    // SAFETY: the handler does only what is allowed in a signal handler (see `take_sample`), and
    // nothing else uses this signal.
    unsafe { sigaction(Signal::SIGPROF, &action) }.map(drop)
}

/// Arms a timer that sends a signal after every `microseconds` of processor time. 0 disarms it.
fn set_timer(microseconds: i32) -> Result<(), Errno> {
    let time = libc::timeval { tv_sec: 0, tv_usec: microseconds.into() };
    let timer = libc::itimerval { it_interval: time, it_value: time };
    // SAFETY: the call only reads `timer`, and the pointer for the old value is null.
    Errno::result(unsafe { libc::setitimer(libc::ITIMER_PROF, &timer, null_mut()) }).map(drop)
}

/// The signal handler. It must not allocate, or wait for a lock that the interrupted code may hold.
extern "C" fn take_sample(_: c_int, _: *mut siginfo_t, context: *mut c_void) {
    let errno = Errno::last_raw();
    WRITING.fetch_add(1, Ordering::SeqCst);
    // SAFETY: the record is not freed as long as WRITING is not zero.
    if let Some(record) = unsafe { RECORD.load(Ordering::SeqCst).as_ref() } {
        // SAFETY: this is a handler with SA_SIGINFO, and `context` is the argument that it
        // received.
        record.record(unsafe { platform::interrupted_at(context) }.unwrap_or(0));
    }
    WRITING.fetch_sub(1, Ordering::SeqCst);
    Errno::set_raw(errno);
}

impl Record {
    fn record(&self, at: usize) {
        let Some(thread) = platform::thread_id() else { return };
        if thread == self.own_thread || self.left_out.iter().any(|code| code.contains(&at)) {
            return;
        }

        let mut frames = [0; MAX_FRAMES];
        let mut count = 0;
        // SAFETY: other threads may unwind at the same time, and this call takes no lock of its
        // own. The interrupted code is not in a library that unwinding waits for.
        unsafe {
            backtrace::trace_unsynchronized(|frame| {
                let instruction = frame.ip() as usize;
                // A null address marks the end of the stack.
                if instruction == 0 {
                    return false;
                }
                // Skip the signal handler's own frames.
                if (count > 0 || instruction == at)
                    && let Some(frame) = frames.get_mut(count)
                {
                    *frame = instruction;
                    count += 1;
                }
                count < MAX_FRAMES
            });
        }

        // The other frames are return addresses, which point past their instruction. Add 1 to the
        // interrupted address, so that all frames can be resolved in the same way.
        frames[0] = at.wrapping_add(1);
        let count = count.max(1);

        let start = self.next.fetch_add(count + 2, Ordering::Relaxed);
        let words = self.words.get(start..).and_then(|words| words.get(..count + 2));
        let Some([length, of, rest @ ..]) = words else { return };
        for (word, frame) in rest.iter().zip(frames) {
            word.store(frame, Ordering::Relaxed);
        }
        of.store(thread.cast_unsigned() as usize, Ordering::Relaxed);
        length.store(count, Ordering::Release);
    }

    fn samples(&self) -> Samples {
        let mut samples = Samples::new();
        let mut words = self.words.as_slice();
        while let [length, thread, rest @ ..] = words
            && let count @ 1.. = length.load(Ordering::Acquire)
            && let Some((frames, behind)) = rest.split_at_checked(count)
        {
            let frames = frames.iter().map(|frame| frame.load(Ordering::Relaxed)).collect();
            let thread = i32::try_from(thread.load(Ordering::Relaxed)).unwrap_or(0);
            *samples.entry(Stack { thread, frames }).or_default() += 1;
            words = behind;
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicBool;

    #[test]
    fn samples_show_the_function_in_which_a_thread_is_busy() {
        if platform::is_portable() {
            return assert!(Sampler::start().is_err());
        }
        static DONE: AtomicBool = AtomicBool::new(false);
        let (tell, told) = std::sync::mpsc::channel();
        let busy = std::thread::spawn(move || {
            tell.send(platform::thread_id().expect("an id")).expect("somebody asks");
            let mut sum = 0_u64;
            while !DONE.load(Ordering::Relaxed) {
                sum = std::hint::black_box(sum.wrapping_add(1));
            }
        });
        let thread = told.recv().expect("its id");
        // Other tests use the processor too, and may get all samples of one attempt.
        let found = (0..1000).any(|_| {
            let sampler = Sampler::start().expect("samples");
            assert!(Sampler::start().is_err(), "one at a time");
            // SAFETY: the record lives as long as the sampler.
            let recorded =
                || unsafe { (*RECORD.load(Ordering::SeqCst)).next.load(Ordering::Relaxed) };
            while recorded() < 100 {
                std::thread::yield_now();
            }
            let samples = sampler.finish();
            assert!(RECORD.load(Ordering::SeqCst).is_null());
            samples.iter().any(|(stack, count)| {
                stack.thread == thread && stack.frames.len() > 1 && *count > 0
            })
        });
        DONE.store(true, Ordering::Relaxed);
        busy.join().expect("it ends");
        assert!(found);
    }

    #[test]
    fn samples_that_do_not_fit_the_buffer_are_dropped() {
        let record = Record {
            words: (0..6).map(|_| AtomicUsize::new(0)).collect(),
            next: AtomicUsize::new(0),
            own_thread: 0,
            left_out: vec![5..7, 7..8],
        };
        record.record(6);
        assert_eq!(record.samples(), Samples::new());
        // No stack frame has this address, so the address is recorded as the only frame.
        for _ in 0..3 {
            record.record(9);
        }
        let samples: Vec<_> = record.samples().into_iter().collect();
        if platform::is_portable() {
            // Without the ids of threads, nothing is recorded.
            return assert!(samples.is_empty());
        }
        assert_eq!(samples.len(), 1);
        assert_eq!((samples[0].0.frames.as_slice(), samples[0].1), ([10].as_slice(), 2));
    }
}

//! Makes the system calls that wait for an RCU grace period, 15 to 30 ms, while the caller goes on.
//!
//! A long-running process uses a thread. A command uses a child process, because a process cannot
//! exit while one of its threads is in such a call.

use std::ffi::{c_int, c_uint, c_void};
use std::io::{self, PipeReader};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use netpipe_base::lock_ignoring_poison;
use nix::sys::signal::{SigSet, SigmaskHow};

static IS_LONG_RUNNING: AtomicBool = AtomicBool::new(false);

/// The children that have not been reaped. Each is boxed, because it reads its `job` in place.
#[allow(clippy::vec_box)]
static CHILDREN: Mutex<Vec<Box<BackgroundChild>>> = Mutex::new(Vec::new());

/// The size of a child's stack in 16-byte words: 32 KiB. The stack is left uninitialised, because
/// the child touches only one or two pages, and zeroing would touch them all.
const CHILD_STACK_WORDS: usize = 2048;

/// How long a child sleeps, so that the parent closes its descriptors first. Whichever process
/// closes a socket last must wait for the kernel.
static CHILD_CLOSE_DELAY: libc::timespec = libc::timespec { tv_sec: 0, tv_nsec: 1_000_000 };

/// Marks this process as long-running. It then uses threads, because a child process would remain
/// as a zombie.
pub fn prefer_threads_over_child_processes() {
    IS_LONG_RUNNING.store(true, Ordering::Relaxed);
}

/// Closes sockets without making the caller wait, as the last close of a packet socket would.
pub fn close_sockets_in_background(sockets: Vec<OwnedFd>) {
    if !sockets.is_empty() {
        send_and_close_fds_in_background(sockets, None);
    }
}

/// Sends a datagram without making the caller wait. The returned pipe ends when the call has
/// returned, and also if it could not be made.
pub(crate) fn send_datagram_in_background(
    socket: OwnedFd,
    bytes: Vec<u8>,
) -> io::Result<PipeReader> {
    let (reader, writer) = io::pipe()?;
    let datagram = Datagram { socket: socket.as_raw_fd(), bytes };
    send_and_close_fds_in_background(vec![socket, writer.into()], Some(datagram));
    Ok(reader)
}

/// Sends `datagram` through one of `fds`, and closes them. If no thread or child can be started,
/// nothing is sent, and the caller closes them.
fn send_and_close_fds_in_background(fds: Vec<OwnedFd>, datagram: Option<Datagram>) {
    if IS_LONG_RUNNING.load(Ordering::Relaxed) {
        let _ = std::thread::Builder::new().spawn(move || {
            if let Some(datagram) = datagram {
                datagram.send();
            }
            drop(fds);
        });
        return;
    }

    let mut kept_fds = Vec::from_iter(fds.iter().map(|fd| fd.as_raw_fd().cast_unsigned()));
    kept_fds.sort_unstable();
    let mut children = lock_ignoring_poison(&CHILDREN);
    children.retain(|child| !child.try_reap());
    children.extend(BackgroundChild::start(ChildJob { kept_fds, datagram }));
}

struct Datagram {
    socket: c_int,
    bytes: Vec<u8>,
}

impl Datagram {
    fn send(&self) {
        let (start, length) = (self.bytes.as_ptr(), self.bytes.len());
        // SAFETY: the kernel reads `length` bytes from `start`, and no address. Unlike `send`,
        // `syscall` is no cancellation point, and so uses none of the thread's state.
        #[allow(unsafe_code)]
        unsafe {
            let no_address = std::ptr::null::<c_void>();
            libc::syscall(libc::SYS_sendto, self.socket, start, length, 0, no_address, 0);
        }
    }
}

struct ChildJob {
    /// Sorted. The child closes all other descriptors first, so that it keeps none of the parent's
    /// locks, pipes or namespaces open.
    kept_fds: Vec<c_uint>,
    datagram: Option<Datagram>,
}

/// A child process that shares this process's memory, because a fork would copy the page tables and
/// make every later write a page fault, about 0.5 ms in total.
///
/// The child must therefore neither allocate nor lock. It also shares the errno of the thread that
/// starts it. Of its calls only the sending can fail, and that thread is then waiting for the pipe.
/// All signals are blocked in the child, so no call is interrupted and no handler runs there.
struct BackgroundChild {
    pid: libc::pid_t,
    job: ChildJob,
    stack: Box<[MaybeUninit<u128>]>,
}

impl BackgroundChild {
    /// The result must be kept until `try_reap` has returned true.
    fn start(job: ChildJob) -> Option<Box<Self>> {
        if !supports_close_range() {
            return None;
        }
        let mut child =
            Box::new(Self { pid: 0, job, stack: Box::new_uninit_slice(CHILD_STACK_WORDS) });

        // The child inherits this thread's signal mask.
        let previous_mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK).ok()?;
        // A stack grows downwards.
        let stack_top = child.stack.as_mut_ptr_range().end;
        // SAFETY: the child only makes a few system calls. Its stack and its job live until it is
        // reaped, and the job is not written meanwhile.
        #[allow(unsafe_code)]
        unsafe {
            let job = (&raw mut child.job).cast();
            child.pid = libc::clone(run_job_in_child, stack_top.cast(), libc::CLONE_VM, job);
        }
        let _ = previous_mask.thread_set_mask();

        (child.pid > 0).then_some(child)
    }

    /// Reaps the child if it has exited. Returns false if it is still running.
    fn try_reap(&self) -> bool {
        // The child is cloned without an exit signal, and `waitpid` sees such a child only with
        // `__WALL` or `__WCLONE`.
        let flags = libc::WNOHANG | libc::__WALL;
        // SAFETY: the status pointer is null, so `waitpid` writes nothing.
        #[allow(unsafe_code)]
        let waited_pid = unsafe { libc::waitpid(self.pid, std::ptr::null_mut(), flags) };
        // With `WNOHANG`, 0 means that the child is still running.
        waited_pid != 0
    }
}

/// Returns whether the kernel has close_range(2) and no seccomp filter forbids it.
fn supports_close_range() -> bool {
    close_fd_range(c_uint::MAX, c_uint::MAX)
}

/// Only for a child, or for numbers that no descriptor has.
fn close_fd_range(lowest: c_uint, highest: c_uint) -> bool {
    // SAFETY: close_range(2) takes no pointers, and a child has its own table of descriptors.
    #[allow(unsafe_code)]
    let status = unsafe { libc::syscall(libc::SYS_close_range, lowest, highest, 0) };
    status == 0
}

extern "C" fn run_job_in_child(job: *mut c_void) -> c_int {
    // SAFETY: `job` points into a `BackgroundChild` that outlives this child.
    #[allow(unsafe_code)]
    let job = unsafe { &*job.cast::<ChildJob>() };

    let mut lowest = 0;
    for &kept in &job.kept_fds {
        if lowest < kept {
            close_fd_range(lowest, kept - 1);
        }
        lowest = kept + 1;
    }
    close_fd_range(lowest, c_uint::MAX);

    if let Some(datagram) = &job.datagram {
        datagram.send();
        return 0;
    }
    // SAFETY: the kernel reads a static, and writes nothing.
    #[allow(unsafe_code)]
    unsafe {
        let no_remainder = std::ptr::null::<c_void>();
        libc::syscall(libc::SYS_nanosleep, &raw const CHILD_CLOSE_DELAY, no_remainder);
    }
    0
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::SigSet;
    use std::io::Read;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn the_child_blocks_signals_and_the_parent_keeps_its_mask() {
        let original_mask = SigSet::thread_get_mask().unwrap();
        let job = super::ChildJob { kept_fds: Vec::new(), datagram: None };

        let child = super::BackgroundChild::start(job).unwrap();
        assert_eq!(SigSet::thread_get_mask().unwrap(), original_mask);

        let status = std::fs::read_to_string(format!("/proc/{}/status", child.pid)).unwrap();
        let blocked = status.lines().find(|line| line.starts_with("SigBlk:"));
        let blocked = blocked.unwrap().trim_start_matches("SigBlk:").trim();
        let blocked = u64::from_str_radix(blocked, 16).unwrap();
        for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
            assert_ne!(blocked & (1 << (signal - 1)), 0, "signal {signal}");
        }

        while !child.try_reap() {}
    }

    #[test]
    fn sockets_get_closed_and_children_reaped() {
        for _ in 0..200 {
            let (mut reader, peer) = UnixStream::pair().unwrap();
            super::close_sockets_in_background(vec![OwnedFd::from(peer)]);
            // The read returns end-of-file once both the child and this process have closed the
            // peer socket.
            assert_eq!(reader.read(&mut [0]).unwrap(), 0);
        }
        assert!(super::CHILDREN.lock().unwrap().len() < 100);
    }

    #[test]
    fn a_blocked_sender_holds_no_other_descriptor() {
        let (mut receiver, sender) = UnixStream::pair().unwrap();
        let (mut output, output_end) = std::io::pipe().unwrap();
        // This is more than the socket's buffer, so the call lasts until it is read.
        let bytes = vec![7; 4 << 20];
        let mut sender_done =
            super::send_datagram_in_background(sender.into(), bytes.clone()).unwrap();

        drop(output_end);
        assert_eq!(output.read(&mut [0]).unwrap(), 0);

        let mut received = Vec::new();
        receiver.read_to_end(&mut received).unwrap();
        assert!(received == bytes);
        assert_eq!(sender_done.read(&mut [0]).unwrap(), 0);
    }
}

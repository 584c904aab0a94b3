//! Handles termination signals: the handler only records a signal, and commands check for it
//! between steps.
//!
//! An interrupted command then undoes its steps as after any other failure. The handler also writes
//! a byte to a socket, which the waiting methods of `Interrupt` poll. That wakes a sleeping
//! command, even if the signal arrives just before the wait begins.

use std::ffi::c_int;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, IntoRawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use nix::unistd::alarm;

use netpipe_base::{Error, Result, ResultExt};

const TERMINATION_SIGNALS: [Signal; 3] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP];

/// The number of the last signal that has arrived, or `NO_SIGNAL`.
static RECEIVED_SIGNAL: AtomicI32 = AtomicI32::new(NO_SIGNAL);

const NO_SIGNAL: c_int = 0;

/// The socket that the signal handler writes to, to wake threads that wait on
/// [`Interrupt::wakeup_socket`]. It is never closed.
static WAKEUP_FD: AtomicI32 = AtomicI32::new(-1);

/// Records whether SIGINT, SIGTERM, SIGHUP or the SIGALRM of `set_alarm` has arrived. Checking is
/// cheap. To wait for a signal, poll [`Interrupt::wakeup_socket`], which then becomes readable.
/// `Interrupt::default()` never reports a signal.
#[derive(Debug, Clone, Default)]
pub struct Interrupt {
    /// The wakeup socket; `None` if this `Interrupt` has no signal handlers.
    stream: Option<Arc<UnixStream>>,
}

impl Interrupt {
    /// Installs the handlers for SIGINT, SIGTERM and SIGHUP, and returns an `Interrupt` that
    /// reports these signals.
    pub fn install_handlers() -> Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let (stream, waker) = socketpair(AddressFamily::Unix, SockType::Stream, None, flags)
            .or_fail_with(|| "cannot create a signal pipe".into())?;
        WAKEUP_FD.store(waker.into_raw_fd(), Ordering::SeqCst);

        for signal in TERMINATION_SIGNALS {
            install_signal_handler(signal)?;
        }
        Ok(Self { stream: Some(Arc::new(stream.into())) })
    }

    /// Restores the default action for the termination signals. Fails if a signal has already
    /// arrived, because a following exec(2) would lose it.
    pub fn restore_default_handlers(&self) -> Result<()> {
        let action = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
        for signal in TERMINATION_SIGNALS {
            // SAFETY: the default action runs no code of this process.
            #[allow(unsafe_code)]
            let _ = unsafe { sigaction(signal, &action) };
        }
        self.fail_if_interrupted()
    }

    /// Schedules SIGALRM in `seconds`, which interrupts a command that must finish before its
    /// caller kills it.
    pub fn set_alarm(&self, seconds: u32) -> Result<()> {
        install_signal_handler(Signal::SIGALRM)?;
        alarm::set(seconds);
        Ok(())
    }

    fn received_signal(&self) -> Option<c_int> {
        let has_handlers = self.stream.is_some();
        let signal = RECEIVED_SIGNAL.load(Ordering::SeqCst);
        (has_handlers && signal != NO_SIGNAL).then_some(signal)
    }

    pub fn fail_if_interrupted(&self) -> Result<()> {
        match self.received_signal() {
            None => Ok(()),
            Some(signal) => Err(Error::interrupted(signal)),
        }
    }

    /// Returns a socket that becomes readable when a signal arrives, or `None` if this `Interrupt`
    /// has no signal handlers.
    pub fn wakeup_socket(&self) -> Option<&UnixStream> {
        self.stream.as_deref()
    }

    /// Waits until `fd` is readable or its peer has closed. Returns false if `timeout` passes
    /// first.
    pub fn wait_readable(&self, fd: &impl AsFd, timeout: Duration) -> Result<bool> {
        self.wait_for_poll_event(fd, PollFlags::POLLIN, timeout)
    }

    /// Waits until `fd` is writable. Returns false if `timeout` passes first.
    pub fn wait_writable(&self, fd: &impl AsFd, timeout: Duration) -> Result<bool> {
        self.wait_for_poll_event(fd, PollFlags::POLLOUT, timeout)
    }

    fn wait_for_poll_event(
        &self,
        fd: &impl AsFd,
        events: PollFlags,
        timeout: Duration,
    ) -> Result<bool> {
        let deadline = Instant::now() + timeout;
        loop {
            self.fail_if_interrupted()?;

            let remaining = deadline.saturating_duration_since(Instant::now());
            let mut fds = vec![PollFd::new(fd.as_fd(), events)];
            if let Some(socket) = self.wakeup_socket() {
                fds.push(PollFd::new(socket.as_fd(), PollFlags::POLLIN));
            }

            let timeout = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX);
            let ready_count = match poll(&mut fds, timeout) {
                Ok(count) => count,
                Err(Errno::EINTR) => continue,
                Err(errno) => return Err(Error::failed("cannot wait").with_cause(errno)),
            };
            if ready_count == 0 && remaining.is_zero() {
                return Ok(false);
            }
            let is_fd_ready = fds[0].any().unwrap_or(false);
            if is_fd_ready {
                return Ok(true);
            }

            // The wakeup socket is readable, but no signal is recorded. The byte is left over from
            // a signal that has been cleared, and would wake every further poll unless it is read.
            if ready_count > 0 && self.received_signal().is_none() {
                self.drain_wakeup_socket();
            }
        }
    }

    /// Starts a timer for a loop that tries something every `interval`, until `timeout` has passed
    /// or a signal arrives.
    pub fn new_interruptible_retry_timer(
        &self,
        timeout: Duration,
        interval: Duration,
    ) -> InterruptibleRetryTimer {
        InterruptibleRetryTimer {
            interrupt: self.clone(),
            deadline: Instant::now() + timeout,
            interval,
        }
    }

    pub fn sleep_for(&self, duration: Duration) -> Result<()> {
        crate::snapshot::end();
        self.wait_any_readable(&[], Some(Instant::now() + duration))
            .or_fail_with(|| "cannot wait".into())?;
        self.fail_if_interrupted()
    }

    /// Blocks until one of `watched` is readable, a signal arrives, or the optional `deadline`
    /// passes. The caller must check which of these happened.
    pub fn wait_any_readable(
        &self,
        watched: &[BorrowedFd<'_>],
        deadline: Option<Instant>,
    ) -> nix::Result<()> {
        let wakeup = self.wakeup_socket().map(AsFd::as_fd);
        let mut fds: Vec<_> = watched
            .iter()
            .copied()
            .chain(wakeup)
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN))
            .collect();

        match poll(&mut fds, deadline_to_poll_timeout(deadline, Instant::now())) {
            Ok(_) | Err(Errno::EINTR) => Ok(()),
            Err(errno) => Err(errno),
        }
    }

    /// Clears the recorded signal. Call this after rolling back the command that the signal
    /// interrupted.
    pub fn clear_received_signal(&self) {
        if self.wakeup_socket().is_some() {
            RECEIVED_SIGNAL.store(NO_SIGNAL, Ordering::SeqCst);
            self.drain_wakeup_socket();
            if RECEIVED_SIGNAL.load(Ordering::SeqCst) != NO_SIGNAL {
                // A new signal arrived while the socket was being drained. Send its wakeup byte
                // again, in case that was drained too.
                send_wakeup_byte();
            }
        }
    }

    fn drain_wakeup_socket(&self) {
        if let Some(mut stream) = self.wakeup_socket() {
            let mut buffer = [0; 16];
            while matches!(stream.read(&mut buffer), Ok(1..)) {}
        }
    }
}

/// Paces a polling loop, for conditions that no event reports:
/// `while !is_done() && timer.sleep_before_retry()? {}`.
#[derive(Debug)]
pub struct InterruptibleRetryTimer {
    interrupt: Interrupt,
    deadline: Instant,
    interval: Duration,
}

impl InterruptibleRetryTimer {
    /// Sleeps until the next attempt is due, and returns true. Returns false immediately if the
    /// deadline has passed. Fails if a signal arrives before or during the sleep.
    pub fn sleep_before_retry(&self) -> Result<bool> {
        match self.deadline.checked_duration_since(Instant::now()) {
            Some(remaining) => {
                self.interrupt.sleep_for(self.interval.min(remaining)).map(|()| true)
            }
            None => Ok(false),
        }
    }
}

fn install_signal_handler(signal: Signal) -> Result<()> {
    let handler = SigHandler::Handler(record_signal_and_wake);
    let action = SigAction::new(handler, SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler calls only async-signal-safe functions (signal-safety(7)).
    #[allow(unsafe_code)]
    unsafe { sigaction(signal, &action) }
        .or_fail_with(|| format!("cannot handle signal {signal}"))?;
    Ok(())
}

/// Converts a deadline to a poll timeout, rounded up to whole milliseconds. Rounding down would
/// cause a busy loop during the last millisecond.
fn deadline_to_poll_timeout(deadline: Option<Instant>, now: Instant) -> PollTimeout {
    let Some(deadline) = deadline else {
        return PollTimeout::NONE;
    };

    let remaining = deadline.saturating_duration_since(now);
    if remaining.is_zero() {
        return PollTimeout::ZERO;
    }
    PollTimeout::try_from(remaining + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
}

/// The signal handler. It records the signal first, so that a woken thread always sees it.
extern "C" fn record_signal_and_wake(signal: c_int) {
    let errno = Errno::last_raw();
    RECEIVED_SIGNAL.store(signal, Ordering::SeqCst);
    send_wakeup_byte();
    // Restore errno, which the interrupted code may be about to read.
    Errno::set_raw(errno);
}

/// Wakes the threads that wait on the wakeup socket. This is async-signal-safe, because
/// signal-safety(7) lists `send`.
fn send_wakeup_byte() {
    let waker = WAKEUP_FD.load(Ordering::SeqCst);
    // SAFETY: `send` reads one byte of a static string. If the socket is full, the call fails, but
    // the peer is already readable.
    #[allow(unsafe_code)]
    unsafe {
        libc::send(waker, c"!".as_ptr().cast(), 1, libc::MSG_NOSIGNAL);
    }
}

#[cfg(test)]
mod tests {
    use super::{Interrupt, deadline_to_poll_timeout};
    use nix::poll::PollTimeout;
    use nix::sys::signal::{Signal, raise};
    use std::os::unix::net::UnixStream;
    use std::time::{Duration, Instant};

    #[test]
    fn the_time_left_is_rounded_up_and_bounded() {
        let now = Instant::now();
        let after = |remaining| deadline_to_poll_timeout(Some(now + remaining), now);
        assert_eq!(deadline_to_poll_timeout(None, now), PollTimeout::NONE);
        assert_eq!(after(Duration::ZERO), PollTimeout::ZERO);
        assert_eq!(after(Duration::from_micros(10)), PollTimeout::from(1u8));
        assert_eq!(after(Duration::from_secs(86_400 * 365)), PollTimeout::MAX);
        let past = now.checked_sub(Duration::from_secs(1)).unwrap_or(now);
        assert_eq!(deadline_to_poll_timeout(Some(past), now), PollTimeout::ZERO);
    }

    #[test]
    fn a_deadline_cuts_its_last_interval_short() {
        let start = Instant::now();
        let timeout = Duration::from_millis(20);
        let timer =
            Interrupt::default().new_interruptible_retry_timer(timeout, Duration::from_hours(1));
        while timer.sleep_before_retry().unwrap() {}
        assert!(start.elapsed() >= timeout);
    }

    #[test]
    fn a_signal_is_noted_and_wakes_until_it_is_cleared() {
        let (idle_socket, _peer) = UnixStream::pair().unwrap();
        let interrupt = Interrupt::install_handlers().unwrap();
        interrupt.fail_if_interrupted().unwrap();

        for signal in [Signal::SIGHUP, Signal::SIGTERM] {
            raise(signal).unwrap();
            let error = interrupt.fail_if_interrupted().unwrap_err();
            assert_eq!(error.exit_code(), 128 + signal as i32);

            interrupt.wait_readable(&idle_socket, Duration::from_secs(60)).unwrap_err();
            let minute = Duration::from_mins(1);
            interrupt
                .new_interruptible_retry_timer(minute, minute)
                .sleep_before_retry()
                .unwrap_err();
            Interrupt::default().fail_if_interrupted().unwrap();

            interrupt.clear_received_signal();
            assert!(!interrupt.wait_readable(&idle_socket, Duration::ZERO).unwrap());
        }

        let signaller = std::thread::spawn(|| raise(Signal::SIGINT).unwrap());
        let result = interrupt.wait_readable(&idle_socket, Duration::from_secs(60));
        assert_eq!(result.unwrap_err().exit_code(), 130);
        signaller.join().unwrap();
    }
}

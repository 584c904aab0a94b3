//! Signals that ask netpipe to stop: noted here, acted on between steps.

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

static RECEIVED_SIGNAL: AtomicI32 = AtomicI32::new(0);

/// The descriptor that wakes who sleeps on [`Interrupt::wakeup_socket`]; it stays open.
static WAKEUP_FD: AtomicI32 = AtomicI32::new(-1);

/// Remembers whether SIGINT, SIGTERM or SIGHUP arrived. Cheap to ask; a waiter can
/// sleep on [`Interrupt::wakeup_socket`], which becomes readable when one does.
#[derive(Debug, Clone, Default)]
pub struct Interrupt {
    stream: Option<Arc<UnixStream>>,
}

/// Paces the attempts at something that no event announces: `while !is_done() && deadline.wait()? {}`.
#[derive(Debug)]
pub struct InterruptibleRetryTimer {
    interrupt: Interrupt,
    end: Instant,
    interval: Duration,
}

impl InterruptibleRetryTimer {
    /// Sleeps until the next attempt is due, or returns false at once if the time is up. Fails after a signal.
    pub fn sleep_before_retry(&self) -> Result<bool> {
        match self.end.checked_duration_since(Instant::now()) {
            Some(left) => self
                .interrupt
                .sleep_for(self.interval.min(left))
                .map(|()| true),
            None => Ok(false),
        }
    }
}

/// Has [`record_signal_and_wake`] called when the signal arrives.
fn install_signal_handler(signal: Signal) -> Result<()> {
    let handler = SigHandler::Handler(record_signal_and_wake);
    let action = SigAction::new(handler, SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler does nothing but what signal-safety(7) allows.
    #[allow(unsafe_code)]
    unsafe { sigaction(signal, &action) }
        .or_fail_with(|| format!("cannot handle signal {signal}"))?;
    Ok(())
}

impl Interrupt {
    pub fn install_handlers() -> Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let (stream, waker) = socketpair(AddressFamily::Unix, SockType::Stream, None, flags)
            .or_fail_with(|| "cannot create a signal pipe".into())?;
        WAKEUP_FD.store(waker.into_raw_fd(), Ordering::SeqCst);
        TERMINATION_SIGNALS
            .into_iter()
            .try_for_each(install_signal_handler)?;
        Ok(Self {
            stream: Some(Arc::new(stream.into())),
        })
    }

    /// Lets signals end the process again, and fails if one has arrived: exec(2) would forget it.
    pub fn restore_default_handlers(&self) -> Result<()> {
        let action = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
        for signal in TERMINATION_SIGNALS {
            // SAFETY: the default action runs no code of this process.
            #[allow(unsafe_code)]
            let _ = unsafe { sigaction(signal, &action) };
        }
        self.fail_if_interrupted()
    }

    /// Has SIGALRM arrive after a while, for what must end by itself before somebody kills it.
    pub fn set_alarm(&self, seconds: u32) -> Result<()> {
        install_signal_handler(Signal::SIGALRM)?;
        alarm::set(seconds);
        Ok(())
    }

    fn received_signal(&self) -> c_int {
        self.stream
            .as_ref()
            .map_or(0, |_| RECEIVED_SIGNAL.load(Ordering::SeqCst))
    }

    pub fn fail_if_interrupted(&self) -> Result<()> {
        match self.received_signal() {
            0 => Ok(()),
            signal => Err(Error::interrupted(signal)),
        }
    }

    /// A descriptor that becomes readable when a signal arrives; none if no signal is handled.
    pub fn wakeup_socket(&self) -> Option<&UnixStream> {
        self.stream.as_deref()
    }

    /// Waits until `ready` is readable or its other end closed, at most so long; whether
    /// it came to that.
    pub fn wait_readable(&self, ready: &impl AsFd, timeout: Duration) -> Result<bool> {
        self.wait_for_poll_event(ready, PollFlags::POLLIN, timeout)
    }

    /// The same until bytes can be written to `ready`.
    pub fn wait_writable(&self, ready: &impl AsFd, timeout: Duration) -> Result<bool> {
        self.wait_for_poll_event(ready, PollFlags::POLLOUT, timeout)
    }

    fn wait_for_poll_event(
        &self,
        ready: &impl AsFd,
        what: PollFlags,
        timeout: Duration,
    ) -> Result<bool> {
        let deadline = Instant::now() + timeout;
        loop {
            self.fail_if_interrupted()?;
            let left = deadline.saturating_duration_since(Instant::now());
            let mut fds = vec![PollFd::new(ready.as_fd(), what)];
            fds.extend(
                self.wakeup_socket()
                    .map(|s| PollFd::new(s.as_fd(), PollFlags::POLLIN)),
            );
            let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
            match poll(&mut fds, timeout) {
                Ok(0) if left.is_zero() => return Ok(false),
                Ok(_) if fds[0].any().unwrap_or(false) => return Ok(true),
                // The byte may belong to a signal that was cleared.
                Ok(1..) if self.fail_if_interrupted().is_ok() => self.drain_wakeup_socket(),
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(Error::failed("cannot wait").with_cause(errno)),
            }
        }
    }

    pub fn retry_timer(&self, timeout: Duration, interval: Duration) -> InterruptibleRetryTimer {
        InterruptibleRetryTimer {
            interrupt: self.clone(),
            end: Instant::now() + timeout,
            interval,
        }
    }

    pub fn sleep_for(&self, length: Duration) -> Result<()> {
        let slept = self.wait_any_readable(&[], Some(Instant::now() + length));
        slept.or_fail_with(|| "cannot wait".into())?;
        self.fail_if_interrupted()
    }

    /// Sleeps until one of these can be read, a signal arrives, or the time has come; without
    /// an end, as long as it takes. The caller looks for itself what it was.
    pub fn wait_any_readable(
        &self,
        watched: &[BorrowedFd<'_>],
        end: Option<Instant>,
    ) -> nix::Result<()> {
        let own = self.wakeup_socket().map(AsFd::as_fd);
        let all = watched.iter().copied().chain(own);
        let mut fds: Vec<_> = all.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        match poll(&mut fds, deadline_to_poll_timeout(end, Instant::now())) {
            Ok(_) | Err(Errno::EINTR) => Ok(()),
            Err(errno) => Err(errno),
        }
    }

    /// Forgets the signals so far: called once their undo is done.
    pub fn clear_received_signal(&self) {
        if self.wakeup_socket().is_some() {
            RECEIVED_SIGNAL.store(0, Ordering::SeqCst);
            self.drain_wakeup_socket();
            if RECEIVED_SIGNAL.load(Ordering::SeqCst) != 0 {
                // It came in between, and its wake-up may be gone.
                send_wakeup_byte();
            }
        }
    }

    fn drain_wakeup_socket(&self) {
        if let Some(mut stream) = self.wakeup_socket() {
            let mut bin = [0; 16];
            while matches!(stream.read(&mut bin), Ok(1..)) {}
        }
    }
}

/// The time left in whole milliseconds, rounded up: rounded down, the last one would be
/// spent in a busy loop.
fn deadline_to_poll_timeout(end: Option<Instant>, now: Instant) -> PollTimeout {
    let Some(end) = end else {
        return PollTimeout::NONE;
    };
    let left = end.saturating_duration_since(now);
    if left.is_zero() {
        return PollTimeout::ZERO;
    }
    PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
}

/// The handler. The order matters: the flag is up before a sleeper wakes.
extern "C" fn record_signal_and_wake(signal: c_int) {
    let errno = Errno::last_raw();
    RECEIVED_SIGNAL.store(signal, Ordering::SeqCst);
    send_wakeup_byte();
    // The code that was interrupted may be about to read its own.
    Errno::set_raw(errno);
}

/// Wakes who sleeps on the socket; async-signal-safe (signal-safety(7) has send).
fn send_wakeup_byte() {
    let waker = WAKEUP_FD.load(Ordering::SeqCst);
    // SAFETY: one byte of a static is read. A full socket takes no more, and wakes anyway.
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
        let after = |left| deadline_to_poll_timeout(Some(now + left), now);
        assert_eq!(deadline_to_poll_timeout(None, now), PollTimeout::NONE);
        assert_eq!(after(Duration::ZERO), PollTimeout::ZERO);
        assert_eq!(after(Duration::from_micros(10)), PollTimeout::from(1u8));
        assert_eq!(after(Duration::from_secs(86_400 * 365)), PollTimeout::MAX);
        let past = now.checked_sub(Duration::from_secs(1)).unwrap_or(now);
        assert_eq!(deadline_to_poll_timeout(Some(past), now), PollTimeout::ZERO);
    }

    #[test]
    fn a_deadline_cuts_its_last_interval_short() {
        let began = Instant::now();
        let timeout = Duration::from_millis(20);
        let deadline = Interrupt::default().retry_timer(timeout, Duration::from_hours(1));
        while deadline.sleep_before_retry().unwrap() {}
        assert!(began.elapsed() >= timeout);
    }

    #[test]
    fn a_signal_is_noted_and_wakes_until_it_is_cleared() {
        let (never, _other) = UnixStream::pair().unwrap();
        let interrupt = Interrupt::install_handlers().unwrap();
        interrupt.fail_if_interrupted().unwrap();
        for signal in [Signal::SIGHUP, Signal::SIGTERM] {
            raise(signal).unwrap();
            let error = interrupt.fail_if_interrupted().unwrap_err();
            assert_eq!(error.exit_code(), 128 + signal as i32);
            interrupt
                .wait_readable(&never, Duration::from_secs(60))
                .unwrap_err();
            let minute = Duration::from_mins(1);
            interrupt
                .retry_timer(minute, minute)
                .sleep_before_retry()
                .unwrap_err();
            Interrupt::default().fail_if_interrupted().unwrap();
            interrupt.clear_received_signal();
            assert!(!interrupt.wait_readable(&never, Duration::ZERO).unwrap());
        }
        let other = std::thread::spawn(|| raise(Signal::SIGINT).unwrap());
        let asleep = interrupt.wait_readable(&never, Duration::from_secs(60));
        assert_eq!(asleep.unwrap_err().exit_code(), 130);
        other.join().unwrap();
    }
}

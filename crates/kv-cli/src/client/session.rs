//! A *session*: an etcd lease that is kept alive while something is held with it, such as a lock or
//! an election's leadership.
//!
//! If the process dies, the lease expires, and the lock passes to the next client. If it is merely
//! told to stop, it revokes the lease, so that the next client need not wait.

use std::future::Future;
use std::pin::Pin;

use nix::sys::signal::Signal;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};
use tokio::sync::watch;

use super::lease::{RETRY_INTERVAL, run_keep_alive_loop};
use super::lease_deadlines::{LeaseDeadlines, read_time_since_boot};
use super::prelude::*;
use netpipe_base::ErrorKind;

/// A holder gives up after two thirds of the TTL, so it survives an outage of half the TTL.
const RENEWALS_PER_TTL: u32 = 6;

/// A lease, and the signals that end the session. The lease is renewed only while a method such as
/// `keep_alive_until_stopped` is being awaited.
pub struct LeaseSession<'a> {
    remote: &'a KvServerConnection,
    lease_id: i64,
    keep_alive: Pin<Box<dyn Future<Output = Result<()>> + 'a>>,
    deadlines: watch::Receiver<LeaseDeadlines>,
    is_lost: bool,
    signals: TerminationSignals,
}

#[derive(Debug)]
pub enum SessionStopReason {
    Signal(Signal),
    /// The lease has expired or could not be renewed, so everything that was held with it must be
    /// treated as lost.
    Lost(Error),
}

impl<'a> LeaseSession<'a> {
    pub async fn start(remote: &'a KvServerConnection, ttl: i64) -> Result<Self> {
        let signals = TerminationSignals::install_handlers()?;
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let sent_at = read_time_since_boot();
        // Retrying is safe: a lease whose grant got no reply expires by itself.
        let grant = call_rpc!(remote.call_with_failover(lease.lease_grant(request)))?;

        let (sender, deadlines) = watch::channel(LeaseDeadlines::new(sent_at, grant.ttl));
        let keep_alive =
            run_keep_alive_loop(remote, grant.id, RENEWALS_PER_TTL, move |renewal, sent_at| {
                sender.send_replace(LeaseDeadlines::new(sent_at, renewal.ttl));
                Ok(())
            });
        Ok(Self {
            remote,
            lease_id: grant.id,
            keep_alive: Box::pin(keep_alive),
            deadlines,
            is_lost: false,
            signals,
        })
    }

    /// Starts a session, and retries while the server is unreachable. Used after an earlier session
    /// has failed, because the cluster may have just lost its leader.
    async fn start_with_retries(remote: &'a KvServerConnection, ttl: i64) -> Result<Self> {
        loop {
            match Self::start(remote, ttl).await {
                Err(error) if error.kind() == ErrorKind::Unreachable => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    pub fn lease_id(&self) -> i64 {
        self.lease_id
    }

    pub fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Starts a session, and waits until `acquire` gets a lock or leadership with its lease. While
    /// it waits, the client has a key in the store that keeps its place in the queue.
    ///
    /// If the cluster member becomes unreachable, joins the queue again with a new lease. The old
    /// lease would be unsafe, because that member may still delete the key that was written with
    /// it.
    pub async fn start_and_acquire<T, F>(
        remote: &'a KvServerConnection,
        ttl: i64,
        acquire: impl Fn(i64) -> F,
    ) -> Result<(Self, T)>
    where
        F: Future<Output = Result<T>>,
    {
        // Each session has its own signal handlers. These catch a signal while a replacement
        // session is being started.
        let mut signals = TerminationSignals::install_handlers()?;
        let mut session = Self::start(remote, ttl).await?;
        loop {
            let (lease_id, mut deadlines) = (session.lease_id, session.deadlines.clone());
            let acquisition = async {
                let acquired = acquire(lease_id).await?;
                // Right after an outage, the lease may still need its renewal.
                let _ = deadlines.wait_for(|deadlines| !deadlines.is_overdue()).await;
                Ok(acquired)
            };
            let error = match session.run_with_keep_alive(acquisition).await {
                Ok(acquired) => return Ok((session, acquired)),
                Err(error) => error,
            };
            if error.kind() != ErrorKind::Unreachable {
                let _ = session.revoke_lease().await;
                return Err(error);
            }

            // A signal during the pause ends the retries, but losing the lease does not.
            let last_error = session.pause_before_retry().await.err().unwrap_or(error);
            let _ = session.revoke_lease().await;
            if matches!(last_error.kind(), ErrorKind::Interrupted(_)) {
                return Err(last_error);
            }

            let error = last_error;
            tracing::info!("rejoining the queue: {error}");
            session = tokio::select! {
                result = Self::start_with_retries(remote, ttl) => result?,
                signal = signals.wait_for_signal() => return Err(Error::interrupted(signal as i32)),
            };
        }
    }

    /// Waits for the retry interval. Fails early if a signal arrives or the lease is lost.
    async fn pause_before_retry(&mut self) -> Result<()> {
        let pause = async {
            tokio::time::sleep(RETRY_INTERVAL).await;
            Ok(())
        };
        self.run_with_keep_alive(pause).await
    }

    /// Keeps the lease alive until a signal arrives or the lease is lost. Once the lease is lost,
    /// later calls wait only for a signal.
    pub async fn keep_alive_until_stopped(&mut self) -> SessionStopReason {
        tokio::select! {
            signal = self.signals.wait_for_signal() => SessionStopReason::Signal(signal),
            result = &mut self.keep_alive, if !self.is_lost => {
                self.is_lost = true;
                SessionStopReason::Lost(match result {
                    Ok(()) => Error::failed("the session expired"),
                    Err(error) => error,
                })
            }
        }
    }

    /// Like `keep_alive_until_stopped`, for something that must never have two holders: the lease
    /// counts as lost before the server can end it. `on_renewal` also gets the current deadlines.
    pub async fn keep_lease_until_signal_or_deadline(
        &mut self,
        on_renewal: impl Fn(LeaseDeadlines),
    ) -> SessionStopReason {
        let mut renewals = self.deadlines.clone();
        loop {
            let deadlines = *renewals.borrow_and_update();
            on_renewal(deadlines);
            tokio::select! {
                biased;
                () = deadlines.wait_until_overdue(), if !self.is_lost => break,
                Ok(()) = renewals.changed() => {}
                stop = self.keep_alive_until_stopped() => return stop,
            }
        }

        self.is_lost = true;
        SessionStopReason::Lost(Error::unreachable("no server renewed the lease in time"))
    }

    pub async fn run_with_keep_alive<T>(
        &mut self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            result = work => result,
            stop = self.keep_alive_until_stopped() => Err(match stop {
                SessionStopReason::Signal(signal) => Error::interrupted(signal as i32),
                SessionStopReason::Lost(error) => error,
            }),
        }
    }

    /// Revokes the lease, which immediately releases everything that is held with it.
    pub async fn revoke_lease(self) -> Result<()> {
        let Self { remote, lease_id, .. } = self;
        let request = pb::LeaseRevokeRequest { id: lease_id };
        match call_rpc!(remote.call_at_most_once(lease.lease_revoke(request))) {
            // A lease that is not found has expired already, which is just as good.
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

pub struct TerminationSignals {
    interrupted: SignalStream,
    terminated: SignalStream,
    hung_up: SignalStream,
}

impl TerminationSignals {
    /// Installs handlers for the signals, so that they no longer kill the process.
    pub fn install_handlers() -> Result<Self> {
        let handle = |kind| signal(kind).or_fail_with(|| "cannot handle signals".into());
        Ok(Self {
            interrupted: handle(SignalKind::interrupt())?,
            terminated: handle(SignalKind::terminate())?,
            hung_up: handle(SignalKind::hangup())?,
        })
    }

    pub async fn wait_for_signal(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupted.recv() => Signal::SIGINT,
            _ = self.terminated.recv() => Signal::SIGTERM,
            _ = self.hung_up.recv() => Signal::SIGHUP,
        }
    }
}

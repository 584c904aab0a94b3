//! The agent's loop: it takes keys from the queue and runs each apart from all others.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep_until};

use crate::queue::{Next, Notice, Outcome, Priority, Queue, Ranked};
use netpipe_base::Result;

pub enum Message<K> {
    Add(K, Duration, Priority),
    /// A signal has arrived, or a source of events has failed.
    Stop(Result<()>),
}

/// The work behind the keys.
pub trait Runner<K> {
    /// What a key stood for when it ran.
    type Subject;

    /// Runs a key. The future must not block.
    fn run(&self, key: K) -> impl Future<Output = (Self::Subject, Outcome)>;

    fn notice(&self, key: K, subject: Self::Subject, notice: Notice);
}

/// Runs keys until it is stopped, and then waits for those that have begun.
pub async fn run<K: Ranked>(
    mut messages: UnboundedReceiver<Message<K>>,
    runner: &impl Runner<K>,
) -> Result<()> {
    let mut queue = Queue::new();
    let mut running = FuturesUnordered::new();
    let mut inbox = Vec::new();
    let end = 'run: loop {
        for message in inbox.drain(..) {
            match message {
                Message::Add(key, delay, priority) => {
                    queue.add(key, delay, priority, Instant::now());
                }
                Message::Stop(end) => break 'run end,
            }
        }
        let wake = loop {
            match queue.next(Instant::now()) {
                Next::Run(key) => running.push(async { (runner.run(K::clone(&key)).await, key) }),
                Next::Wait(wake) => break wake,
            }
        };
        tokio::select! {
            biased;
            Some(((subject, outcome), key)) = running.next() => {
                if let Some(notice) = queue.finish(&key, outcome, Instant::now()) {
                    runner.notice(key, subject, notice);
                }
            }
            count = messages.recv_many(&mut inbox, usize::MAX) => if count == 0 {
                break Ok(());
            },
            () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
        }
    };
    while running.next().await.is_some() {}
    end
}

#[cfg(test)]
mod tests;

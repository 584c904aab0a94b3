//! The agent's loop: it takes keys from the queue and runs each apart from all others.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep_until};

use crate::queue::{
    NextWork, RankedWorkKey, WorkHealthChange, WorkOutcome, WorkPriority, WorkQueue,
};
use netpipe_base::Result;

pub enum WorkQueueMessage<K> {
    Add(K, Duration, WorkPriority),
    /// A signal has arrived, or a source of events has failed.
    Stop(Result<()>),
}

/// The work behind the keys.
pub trait WorkRunner<K> {
    /// What a key stood for when it ran.
    type Subject;

    /// Runs a key. The future must not block.
    fn run(&self, key: K) -> impl Future<Output = (Self::Subject, WorkOutcome)>;

    fn report_health_change(&self, key: K, subject: Self::Subject, notice: WorkHealthChange);
}

/// Runs keys until it is stopped, and then waits for those that have begun.
pub async fn run_work_queue_until_stopped<K: RankedWorkKey>(
    mut messages: UnboundedReceiver<WorkQueueMessage<K>>,
    runner: &impl WorkRunner<K>,
) -> Result<()> {
    let mut queue = WorkQueue::new();
    let mut running = FuturesUnordered::new();
    let mut inbox = Vec::new();
    let end = 'run: loop {
        for message in inbox.drain(..) {
            match message {
                WorkQueueMessage::Add(key, delay, priority) => {
                    queue.add(key, delay, priority, Instant::now());
                }
                WorkQueueMessage::Stop(end) => break 'run end,
            }
        }
        let wake = loop {
            match queue.start_next(Instant::now()) {
                NextWork::Run(key) => {
                    running.push(async { (runner.run(K::clone(&key)).await, key) });
                }
                NextWork::Wait(wake) => break wake,
            }
        };
        tokio::select! {
            biased;
            Some(((subject, outcome), key)) = running.next() => {
                if let Some(notice) = queue.finish_run(&key, outcome, Instant::now()) {
                    runner.report_health_change(key, subject, notice);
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

//! Runs the agent's queued work.
//!
//! A thread that notices an event does not act on it, but sends a *key* that names what to check.
//! Keys run concurrently and independently, so a slow or failing check of one container does not
//! hold up the others.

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
    /// Schedules a key to run after the delay, with the priority.
    Add(K, Duration, WorkPriority),
    /// Stops the loop with this result, for example because a signal arrived or an event source
    /// failed.
    Stop(Result<()>),
}

/// Performs the work for the keys of a queue.
pub trait WorkRunner<K> {
    /// Describes the object that a key referred to when it ran, for reports.
    type Subject;

    /// Runs a key. The future must not block.
    fn run(&self, key: K) -> impl Future<Output = (Self::Subject, WorkOutcome)>;

    /// Reports a change in how a key's work goes: it has begun to fail, fails for a new reason,
    /// keeps being undone by another program, or is healthy again.
    fn report_health_change(&self, key: K, subject: Self::Subject, change: WorkHealthChange);
}

/// Runs queued keys until a `Stop` message arrives, then waits for the runs in progress.
pub async fn run_work_queue_until_stopped<K: RankedWorkKey>(
    mut messages: UnboundedReceiver<WorkQueueMessage<K>>,
    runner: &impl WorkRunner<K>,
) -> Result<()> {
    let mut queue = WorkQueue::new();
    let mut running = FuturesUnordered::new();
    let mut received = Vec::new();

    let result = 'run: loop {
        for message in received.drain(..) {
            match message {
                WorkQueueMessage::Add(key, delay, priority) => {
                    queue.add(key, delay, priority, Instant::now());
                }
                WorkQueueMessage::Stop(result) => break 'run result,
            }
        }

        let wake_at = loop {
            match queue.take_next_key_and_mark_running(Instant::now()) {
                NextWork::Run(key) => {
                    running.push(async { (runner.run(K::clone(&key)).await, key) });
                }
                NextWork::Wait(wake_at) => break wake_at,
            }
        };

        tokio::select! {
            biased;
            Some(((subject, outcome), key)) = running.next() => {
                if let Some(change) = queue.finish_run(&key, outcome, Instant::now()) {
                    runner.report_health_change(key, subject, change);
                }
            }
            // `recv_many` returns 0 when every sender is gone, so no more work can arrive.
            count = messages.recv_many(&mut received, usize::MAX) => if count == 0 {
                break Ok(());
            },
            () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
        }
    };

    while running.next().await.is_some() {}
    result
}

#[cfg(test)]
mod tests;

//! Makes reads *linearizable*: a read sees every write that was acknowledged before it began.
//!
//! A member asks the leader for the *read index*, and waits until it has applied the log that far.
//! That round trip is too expensive for each read, so all waiting reads share one request.

use tokio::sync::{mpsc, oneshot};

use super::RaftNode;
use crate::EtcdError;
use crate::error::EtcdResult;
use crate::peer::{PeerRequest, PeerResponse};

type ReadWaiter = oneshot::Sender<EtcdResult>;

pub(super) struct ReadIndexQueue(mpsc::UnboundedSender<ReadWaiter>);

impl ReadIndexQueue {
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<ReadWaiter>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Self(sender), receiver)
    }

    /// Waits until the local state has every change that was acknowledged before this call.
    pub(super) async fn wait_until_current(&self) -> EtcdResult {
        let (sender, receiver) = oneshot::channel();
        self.0.send(sender).map_err(|_| EtcdError::Stopped)?;
        receiver.await.map_err(|_| EtcdError::Stopped)?
    }
}

/// Requests one read index for each batch of waiting reads. A read that arrives during a request
/// waits for the next batch, because the current index may predate the read.
pub(super) async fn run_batched_read_index_loop(
    node: RaftNode,
    mut queue: mpsc::UnboundedReceiver<ReadWaiter>,
) {
    while let Some(first_waiter) = queue.recv().await {
        let mut batch = vec![first_waiter];
        while let Ok(waiter) = queue.try_recv() {
            batch.push(waiter);
        }

        let result = wait_until_read_index_applied(&node).await;
        for waiter in batch {
            let _ = waiter.send(result.clone());
        }
    }
}

async fn wait_until_read_index_applied(node: &RaftNode) -> EtcdResult {
    match node.send_to_leader(PeerRequest::ReadIndex).await? {
        PeerResponse::Index(index) => node.wait_until_applied(index).await,
        _ => Err(super::unexpected_peer_response_error()),
    }
}

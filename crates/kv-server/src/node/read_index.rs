//! Linearizable reads: all that wait share one question to the leader.

use tokio::sync::{mpsc, oneshot};

use super::RaftNode;
use crate::EtcdError;
use crate::error::EtcdResult;
use crate::peer::{PeerRequest, PeerResponse};

type ReadWaiter = oneshot::Sender<EtcdResult>;

/// The readers that wait for the next round.
pub(super) struct ReadIndexQueue(mpsc::UnboundedSender<ReadWaiter>);

impl ReadIndexQueue {
    /// The queue, and what is to be given to [`run_read_index_rounds`].
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<ReadWaiter>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Self(sender), receiver)
    }

    /// Waits until this member's state has all that was acknowledged before the call.
    pub(super) async fn wait_until_current(&self) -> EtcdResult {
        let (done, waits) = oneshot::channel();
        self.0.send(done).map_err(|_| EtcdError::Stopped)?;
        waits.await.map_err(|_| EtcdError::Stopped)?
    }
}

/// Runs rounds as long as there are readers. A reader that comes during a round waits for the next
/// one, because the current one may have asked before.
pub(super) async fn run_read_index_rounds(
    node: RaftNode,
    mut waiting: mpsc::UnboundedReceiver<ReadWaiter>,
) {
    while let Some(first) = waiting.recv().await {
        let mut round = vec![first];
        while let Ok(next) = waiting.try_recv() {
            round.push(next);
        }
        let done = wait_until_read_index_applied(&node).await;
        for waiter in round {
            let _ = waiter.send(done.clone());
        }
    }
}

async fn wait_until_read_index_applied(node: &RaftNode) -> EtcdResult {
    match node.send_to_leader(PeerRequest::ReadIndex).await? {
        PeerResponse::Index(index) => node.wait_until_applied(index).await,
        _ => Err(super::unexpected_peer_response_error()),
    }
}

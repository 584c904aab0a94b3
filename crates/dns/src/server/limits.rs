//! The DNS server's limits on queries and sockets, and the queue that enforces them for received
//! datagrams.
//!
//! One server answers all containers of a host, so a container that floods it must not take DNS
//! away from the others. Each resource therefore has a limit per client as well as a total, and
//! waiting datagrams are served a few per client in turn. `docs/dns.md` states these numbers.

use std::collections::{HashMap, VecDeque};

use crate::ClientQuotaKey;
use crate::quota::PerClientQuota;
use netpipe_sys::procfile;

/// The maximum number of pending queries of one client, the same as in Docker's DNS server.
const MAX_QUERIES_PER_CLIENT: usize = 1024;
const MAX_TOTAL_QUERIES: usize = 8192;
const MAX_TCP_CONNECTIONS_PER_CLIENT: usize = 256;
const MAX_TOTAL_TCP_CONNECTIONS: usize = 1024;

const TCP_CONNECTION_FD_DIVISOR: u64 = 8;
const UPSTREAM_SOCKET_FD_DIVISOR: u64 = 4;

/// How many queries of one client are started before the other clients get their turn.
const QUERIES_PER_CLIENT_BATCH: usize = 16;

fn raise_fd_limit_and_return_fraction(parts: u64) -> usize {
    usize::try_from(procfile::raise_fd_limit() / parts).unwrap_or(usize::MAX)
}

pub fn new_query_quota() -> PerClientQuota<ClientQuotaKey> {
    PerClientQuota::new(MAX_QUERIES_PER_CLIENT, MAX_TOTAL_QUERIES)
}

pub fn new_tcp_connection_quota() -> PerClientQuota<ClientQuotaKey> {
    let total = raise_fd_limit_and_return_fraction(TCP_CONNECTION_FD_DIVISOR)
        .min(MAX_TOTAL_TCP_CONNECTIONS);
    PerClientQuota::new(MAX_TCP_CONNECTIONS_PER_CLIENT, total)
}

/// Returns the quota for sockets to upstream servers. A query has one socket for each server that
/// it waits for.
pub fn new_upstream_socket_quota() -> PerClientQuota<ClientQuotaKey> {
    PerClientQuota::new(
        2 * MAX_QUERIES_PER_CLIENT,
        raise_fd_limit_and_return_fraction(UPSTREAM_SOCKET_FD_DIVISOR).min(MAX_TOTAL_QUERIES),
    )
}

/// Per-client queues of received datagrams, which are served in turn.
///
/// The kernel's single socket buffer would drop every client's datagrams when one client fills it,
/// so it is drained into these queues.
pub struct FairDatagramQueue<T> {
    by_client: HashMap<ClientQuotaKey, VecDeque<T>>,
    count: usize,
}

impl<T> FairDatagramQueue<T> {
    pub fn new() -> Self {
        Self { by_client: HashMap::new(), count: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Queues a datagram, or drops it if the client's queue or the total is full. There is always
    /// room for a client's next batch. `build_datagram` is called only if there is room.
    pub fn push(&mut self, client: ClientQuotaKey, build_datagram: impl FnOnce() -> T) {
        let queue = self.by_client.entry(client).or_default();
        let fits_in_next_batch = queue.len() < QUERIES_PER_CLIENT_BATCH;
        let is_within_limits =
            queue.len() < MAX_QUERIES_PER_CLIENT && self.count < MAX_TOTAL_QUERIES;
        if fits_in_next_batch || is_within_limits {
            queue.push_back(build_datagram());
            self.count += 1;
        }
    }

    pub fn pop_datagram_batch_from_each_client(&mut self) -> Vec<(ClientQuotaKey, T)> {
        let mut batch = Vec::new();
        for (client, queue) in &mut self.by_client {
            let batch_len = QUERIES_PER_CLIENT_BATCH.min(queue.len());
            batch.extend(queue.drain(..batch_len).map(|datagram| (*client, datagram)));
        }

        self.by_client.retain(|_, queue| !queue.is_empty());
        self.count -= batch.len();
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ClientQuotaKey, FairDatagramQueue, MAX_QUERIES_PER_CLIENT, QUERIES_PER_CLIENT_BATCH,
    };

    #[test]
    fn a_question_does_not_wait_behind_the_floods_of_others() {
        let mut backlog = FairDatagramQueue::new();
        for flooder in 0..10 {
            for _ in 0..2 * MAX_QUERIES_PER_CLIENT {
                backlog.push(ClientQuotaKey::Container(flooder), || ());
            }
        }
        // Eight full queues reach the total limit, so the last two flooders get one batch each.
        assert_eq!(backlog.count, 8 * MAX_QUERIES_PER_CLIENT + 2 * QUERIES_PER_CLIENT_BATCH);

        backlog.push(ClientQuotaKey::Host, || ());
        let batch = backlog.pop_datagram_batch_from_each_client();
        assert_eq!(batch.len(), 10 * QUERIES_PER_CLIENT_BATCH + 1);
        assert!(batch.contains(&(ClientQuotaKey::Host, ())));

        while !backlog.is_empty() {
            assert!(!backlog.pop_datagram_batch_from_each_client().is_empty());
        }
    }
}

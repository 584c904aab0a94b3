//! What one client of the DNS server may hold, and all together. docs/dns.md states these numbers.

use std::collections::{HashMap, VecDeque};

use crate::ClientQuotaKey;
use crate::quota::PerClientQuota;
use netpipe_sys::procfile;

/// The open questions of one client, which is what Docker's server allows, and of all.
const MAX_QUERIES_PER_CLIENT: usize = 1024;
const MAX_TOTAL_QUERIES: usize = 8192;

/// The questions of one client that begin before others have their turn.
const QUERIES_PER_CLIENT_BATCH: usize = 16;

/// One of so many parts of the files that this process may open.
fn raise_and_divide_fd_limit(parts: u64) -> usize {
    usize::try_from(procfile::raise_fd_limit() / parts).unwrap_or(usize::MAX)
}

pub fn new_query_quota() -> PerClientQuota<ClientQuotaKey> {
    PerClientQuota::new(MAX_QUERIES_PER_CLIENT, MAX_TOTAL_QUERIES)
}

pub fn new_tcp_connection_quota() -> PerClientQuota<ClientQuotaKey> {
    PerClientQuota::new(256, raise_and_divide_fd_limit(8).min(1024))
}

/// The sockets to other servers. A question has one for each server that it waits for.
pub fn new_upstream_socket_quota() -> PerClientQuota<ClientQuotaKey> {
    PerClientQuota::new(
        2 * MAX_QUERIES_PER_CLIENT,
        raise_and_divide_fd_limit(4).min(MAX_TOTAL_QUERIES),
    )
}

/// Datagrams that wait for their client's turn. The kernel's one queue would drop everybody's when one
/// client fills it, so it is emptied into these.
pub struct FairDatagramQueue<T> {
    by_client: HashMap<ClientQuotaKey, VecDeque<T>>,
    count: usize,
}

impl<T> FairDatagramQueue<T> {
    pub fn new() -> Self {
        Self {
            by_client: HashMap::new(),
            count: 0,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Drops what is too much. There is always room for a client's next turn.
    pub fn push(&mut self, client: ClientQuotaKey, datagram: impl FnOnce() -> T) {
        let own = self.by_client.entry(client).or_default();
        if own.len() < QUERIES_PER_CLIENT_BATCH
            || own.len() < MAX_QUERIES_PER_CLIENT && self.count < MAX_TOTAL_QUERIES
        {
            own.push_back(datagram());
            self.count += 1;
        }
    }

    /// The next few of each client.
    pub fn pop_batch(&mut self) -> Vec<(ClientQuotaKey, T)> {
        let mut next = Vec::new();
        self.by_client.retain(|client, own| {
            next.extend(
                own.drain(..QUERIES_PER_CLIENT_BATCH.min(own.len()))
                    .map(|one| (*client, one)),
            );
            !own.is_empty()
        });
        self.count -= next.len();
        next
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
            (0..2 * MAX_QUERIES_PER_CLIENT)
                .for_each(|_| backlog.push(ClientQuotaKey::Container(flooder), || ()));
        }
        assert_eq!(
            backlog.count,
            8 * MAX_QUERIES_PER_CLIENT + 2 * QUERIES_PER_CLIENT_BATCH
        );
        backlog.push(ClientQuotaKey::Host, || ());
        let turn = backlog.pop_batch();
        assert_eq!(turn.len(), 10 * QUERIES_PER_CLIENT_BATCH + 1);
        assert!(turn.contains(&(ClientQuotaKey::Host, ())));
        while !backlog.is_empty() {
            assert!(!backlog.pop_batch().is_empty());
        }
    }
}

//! What one client of the DNS server may hold, and all together. docs/dns.md states these numbers.

use std::collections::{HashMap, VecDeque};

use crate::Account;
use crate::quota::Quota;
use netpipe_sys::procfile;

/// The open questions of one client, which is what Docker's server allows, and of all.
const QUESTIONS: usize = 1024;
const ALL_QUESTIONS: usize = 8192;

/// The questions of one client that begin before others have their turn.
const TURN: usize = 16;

/// One of so many parts of the files that this process may open.
fn part_of_files(parts: u64) -> usize {
    usize::try_from(procfile::raise_limit() / parts).unwrap_or(usize::MAX)
}

pub fn questions() -> Quota<Account> {
    Quota::new(QUESTIONS, ALL_QUESTIONS)
}

pub fn connections() -> Quota<Account> {
    Quota::new(256, part_of_files(8).min(1024))
}

/// The sockets to other servers. A question has one for each server that it waits for.
pub fn sockets() -> Quota<Account> {
    Quota::new(2 * QUESTIONS, part_of_files(4).min(ALL_QUESTIONS))
}

/// Datagrams that wait for their client's turn. The kernel's one queue would drop everybody's when one
/// client fills it, so it is emptied into these.
pub struct Backlog<T> {
    by_client: HashMap<Account, VecDeque<T>>,
    count: usize,
}

impl<T> Backlog<T> {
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
    pub fn push(&mut self, client: Account, datagram: impl FnOnce() -> T) {
        let own = self.by_client.entry(client).or_default();
        if own.len() < TURN || own.len() < QUESTIONS && self.count < ALL_QUESTIONS {
            own.push_back(datagram());
            self.count += 1;
        }
    }

    /// The next few of each client.
    pub fn turn(&mut self) -> Vec<(Account, T)> {
        let mut next = Vec::new();
        self.by_client.retain(|client, own| {
            next.extend(own.drain(..TURN.min(own.len())).map(|one| (*client, one)));
            !own.is_empty()
        });
        self.count -= next.len();
        next
    }
}

#[cfg(test)]
mod tests {
    use super::{Account, Backlog, QUESTIONS, TURN};

    #[test]
    fn a_question_does_not_wait_behind_the_floods_of_others() {
        let mut backlog = Backlog::new();
        for flooder in 0..10 {
            (0..2 * QUESTIONS).for_each(|_| backlog.push(Account::Container(flooder), || ()));
        }
        assert_eq!(backlog.count, 8 * QUESTIONS + 2 * TURN);
        backlog.push(Account::Host, || ());
        let turn = backlog.turn();
        assert_eq!(turn.len(), 10 * TURN + 1);
        assert!(turn.contains(&(Account::Host, ())));
        while !backlog.is_empty() {
            assert!(!backlog.turn().is_empty());
        }
    }
}

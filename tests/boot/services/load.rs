//! Steady HTTP requests. Each has its own thread, so one that hangs does not hold up the next.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};

use crate::namespaces::Namespaces;
use crate::poll::until_within;

/// The time between two requests of one client.
const INTERVAL: Duration = Duration::from_millis(50);

/// The kernel accepts a connection, however busy the programs are. This leaves time to resend a
/// dropped packet.
pub const LONG_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection fails unless its first packet is answered, because the second follows after a second.
pub const SINGLE_SYN_TIMEOUT: Duration = Duration::from_millis(900);

/// The timeout for a response, which is long because a slow response is not a lost one.
const ANSWER: Duration = Duration::from_secs(60);

const LONGEST_WAIT: Duration = Duration::from_secs(180);

/// The number of answers that show which backends a client gets.
const SAMPLE: usize = 16;

#[derive(Clone)]
pub struct LoadClient {
    /// The file of the client's network namespace.
    pub netns: String,
    /// The root directory with the client's /etc/resolv.conf.
    pub root: String,
    /// A name or an address, with a port. Each request looks the name up again.
    pub server: String,
    /// For a reverse proxy, the idle keep-alive connections. With `None`, each request opens its own.
    pub kept: Option<Arc<Mutex<Vec<TcpStream>>>>,
}

#[derive(Debug, Clone)]
pub struct LoadRequest {
    pub server: String,
    /// Taken before the first packet, so a client that waits for a CPU makes no request look later.
    pub began: Instant,
    /// The backend that has answered, or the failure. None while the request runs.
    pub outcome: Option<Result<String, String>>,
}

/// The requests go on until this is finished or dropped.
pub struct LoadGenerator {
    servers: Vec<String>,
    requests: Arc<Mutex<Vec<LoadRequest>>>,
    has_ended: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

/// The name of the backend, which must have seen the client's own address.
fn get(server: &str, patience: Duration) -> io::Result<String> {
    let address = server.to_socket_addrs()?.next().unwrap();
    let mut stream = TcpStream::connect_timeout(&address, patience)?;
    let (own, mut answer) = (stream.local_addr()?.ip().to_string(), String::new());
    stream.set_read_timeout(Some(ANSWER))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut answer)?;
    let body = answer.lines().last().and_then(|it| it.split_once(' '));
    match body {
        Some((name, seen)) if answer.starts_with("HTTP/1.1 200 ") && seen == own => Ok(name.into()),
        _ => Err(io::Error::other(format!("{own} got {answer:?}"))),
    }
}

/// The name of the backend behind a proxy. The request takes a kept connection, if one is free.
fn http_get_with_keepalive(server: &str, kept: &Mutex<Vec<TcpStream>>) -> io::Result<String> {
    let free = kept.lock().unwrap().pop();
    let mut stream = free.map_or_else(|| TcpStream::connect(server), Ok)?;
    stream.set_read_timeout(Some(ANSWER))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: shop.example.com\r\n\r\n")?;
    let mut lines = BufReader::new(&stream).lines();
    let head = lines.by_ref().take_while(|it| !it.as_ref().is_ok_and(String::is_empty));
    let head = head.collect::<io::Result<Vec<_>>>()?;
    if !head.first().is_some_and(|it| it.starts_with("HTTP/1.1 200")) {
        return Err(io::Error::other(format!("{head:?}")));
    }
    let body = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    if !head.iter().any(|it| it.eq_ignore_ascii_case("connection: close")) {
        kept.lock().unwrap().push(stream);
    }
    Ok(body.split(' ').next().unwrap().into())
}

impl LoadClient {
    /// New threads inherit the namespace and the root.
    fn run(&self, patience: Duration, all: &Arc<Mutex<Vec<LoadRequest>>>, has_ended: &AtomicBool) {
        unshare(CloneFlags::CLONE_FS).unwrap();
        std::os::unix::fs::chroot(&self.root).unwrap();
        while !has_ended.load(Ordering::Relaxed) {
            let (server, all) = (self.server.clone(), all.clone());
            let mut requests = all.lock().unwrap();
            let nth = requests.len();
            requests.push(LoadRequest {
                server: server.clone(),
                began: Instant::now(),
                outcome: None,
            });
            drop(requests);
            let kept = self.kept.clone();
            thread::spawn(move || {
                let outcome = kept.map_or_else(
                    || get(&server, patience),
                    |kept| http_get_with_keepalive(&server, &kept),
                );
                let outcome = outcome.map_err(|error| error.to_string());
                all.lock().unwrap()[nth].outcome = Some(outcome);
            });
            thread::sleep(INTERVAL);
        }
    }
}

impl LoadGenerator {
    /// `patience` limits the wait for a connection.
    pub fn start(clients: &[LoadClient], patience: Duration) -> Self {
        let (requests, has_ended) = (Arc::default(), Arc::<AtomicBool>::default());
        let start = |client: &LoadClient| {
            let (client, all, ended) = (client.clone(), Arc::clone(&requests), has_ended.clone());
            let place = Namespaces::open(&client.netns);
            thread::spawn(move || place.run(|| client.run(patience, &all, &ended)))
        };
        Self {
            servers: clients.iter().map(|it| it.server.clone()).collect(),
            threads: clients.iter().map(start).collect(),
            requests,
            has_ended,
        }
    }

    /// The requests that began after `moment`.
    pub fn requests_since(&self, moment: Instant) -> Vec<LoadRequest> {
        let all = self.requests.lock().unwrap();
        Vec::from_iter(all.iter().filter(|it| it.began > moment).cloned())
    }

    /// Waits until each client's latest requests are all answered, by exactly these backends.
    #[track_caller]
    pub fn wait_for_backends(&self, backends: &[&str]) {
        let (now, wanted) = (Instant::now(), backends.iter().map(|it| Ok(it.to_string())));
        let wanted = BTreeSet::from_iter(wanted);
        until_within(LONGEST_WAIT, &format!("requests to {backends:?}"), || {
            let all = self.requests_since(now);
            self.servers.iter().try_for_each(|server| {
                let own = all.iter().rev().filter(|it| it.server == *server);
                let last = Vec::from_iter(own.filter_map(|it| it.outcome.clone()).take(SAMPLE));
                let (is_enough, found) = (last.len() == SAMPLE, BTreeSet::from_iter(last));
                (is_enough && found == wanted).ok_or((server, found))
            })
        });
    }

    /// Asserts that no further request goes to the backend `drained`, until all go to `other`.
    #[track_caller]
    pub fn assert_drained(&self, drained: &str, other: &str) {
        let (now, drained) = (Instant::now(), Some(Ok(drained.to_owned())));
        self.wait_for_backends(&[other]);
        let late = self.requests_since(now).into_iter().find(|it| it.outcome == drained);
        assert!(late.is_none(), "after the drain: {late:?}");
    }

    /// Stops sending, and asserts that all requests that began after `moment` are answered.
    #[track_caller]
    pub fn stop_and_assert_no_loss(&mut self, moment: Instant, what: &str) {
        self.has_ended.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|it| it.join().unwrap());
        let all = until_within(LONGEST_WAIT, "a request does not end", || {
            let all = self.requests_since(moment);
            let open = all.iter().filter(|it| it.outcome.is_none()).count();
            (open == 0).then_some(all).ok_or(open)
        });
        let lost = Vec::from_iter(all.iter().filter_map(|it| {
            let (error, after) = (it.outcome.clone()?.err()?, it.began - moment);
            Some(format!("{after:.2?} later, {}: {error}", it.server))
        }));
        eprintln!("{what}: {} of {} requests lost", lost.len(), all.len());
        assert!(!all.is_empty(), "{what}: no request was made");
        assert!(lost.is_empty(), "{what}:\n{}", lost.join("\n"));
    }
}

impl Drop for LoadGenerator {
    fn drop(&mut self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }
}

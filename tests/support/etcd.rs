//! A real etcd on the loopback interface of a namespace.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::server::{Etcd35, TestKvServer};
use super::{Namespaces, TestCommand};

/// An etcd that is killed on drop.
pub struct TestEtcd {
    place: Namespaces,
    server: TestKvServer,
    pub url: String,
}

/// A proxy in front of etcd that counts the bytes that clients read.
pub struct ByteCountingProxy {
    pub url: String,
    bytes: Arc<AtomicUsize>,
}

impl TestEtcd {
    pub fn start(place: &Namespaces) -> Self {
        let url = format!("http://{}", bind_loopback_listener(place).local_addr().unwrap());
        let place = Namespaces::open(&place.netns_path());
        let server = TestKvServer::new(Etcd35, &url).in_namespaces(&place);
        let server = server.with_options("--listen-peer-urls unix://peer:0");
        let mut etcd = Self { place, server, url };
        etcd.start_again();
        etcd
    }

    pub fn etcdctl(&self, line: &str) -> TestCommand<'_> {
        let line = format!("--endpoints {} {line}", self.url);
        TestCommand::new(&self.place, Etcd35.tool_path("etcdctl"), line)
    }

    /// Restarts etcd with its existing data.
    pub fn start_again(&mut self) {
        // The socket for peers is a file in the working directory.
        let directory = self.server.directory().to_owned();
        self.server.spawn_with(|etcd| etcd.current_dir(directory));
        self.server.await_serving();
    }

    pub fn stop(&mut self) {
        self.server.kill();
    }

    pub fn data_dir(&self) -> &Path {
        &self.server.data
    }

    /// After SIGSTOP, etcd accepts connections but never responds.
    pub fn send_signal(&self, signal: Signal) {
        self.server.send_signal(signal);
    }

    /// Writes keys and values of ASCII text.
    #[track_caller]
    pub fn put(&self, pairs: &[(String, String)]) {
        let path = self.server.directory().join("txn");
        // The default of --max-txn-ops.
        for some in pairs.chunks(128) {
            // etcdctl 3.5.16 cuts words in single quotes short.
            let put = |(key, value): &(String, String)| format!("put {key:?} {value:?}\n");
            let puts: String = some.iter().map(put).collect();
            fs::write(&path, format!("\n{puts}\n\n")).unwrap();
            let txn = self.etcdctl("--command-timeout 30s txn");
            txn.stdin(File::open(&path).unwrap()).run().status(0);
        }
    }

    pub fn start_counting_proxy(&self) -> ByteCountingProxy {
        let (listener, behind) = (bind_loopback_listener(&self.place), self.server.address());
        let meter = ByteCountingProxy {
            url: format!("http://{}", listener.local_addr().unwrap()),
            bytes: Arc::default(),
        };
        let bytes = Arc::clone(&meter.bytes);
        // A thread inherits its creator's namespace. This one runs until the test process exits.
        let relay = move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(behind) else {
                    continue;
                };
                let (back, forth) = (client.try_clone().unwrap(), server.try_clone().unwrap());
                let bytes = Arc::clone(&bytes);
                thread::spawn(move || relay_and_count(&server, &back, &bytes));
                thread::spawn(move || relay_and_count(&client, &forth, &AtomicUsize::new(0)));
            }
        };
        self.place.run(|| drop(thread::spawn(relay)));
        meter
    }
}

impl ByteCountingProxy {
    /// Waits until clients read no more in half a second than a lease renewal needs.
    #[track_caller]
    pub fn wait_until_idle(&self) {
        let end = Instant::now() + Duration::from_secs(60);
        while self.bytes_read_during(|| thread::sleep(Duration::from_millis(500))) > 200 {
            assert!(Instant::now() < end, "it reads all the time");
        }
    }

    /// The bytes that etcd sends while some work is done.
    pub fn bytes_read_during(&self, work: impl FnOnce()) -> usize {
        let before = self.bytes.load(Ordering::SeqCst);
        work();
        self.bytes.load(Ordering::SeqCst) - before
    }
}

fn bind_loopback_listener(place: &Namespaces) -> TcpListener {
    place.run(|| TcpListener::bind("127.0.0.1:0")).unwrap()
}

fn relay_and_count(mut from: &TcpStream, mut to: &TcpStream, bytes: &AtomicUsize) {
    let _ = to.set_nodelay(true);
    let mut buffer = [0; 16 * 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        bytes.fetch_add(length, Ordering::SeqCst);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

//! `netpipe kv proxy` between the clients and the members.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use netpipe_test_support::ChildGuard;

/// A proxy in the clients' namespace, killed on drop.
#[derive(Debug)]
pub struct Proxy {
    process: ChildGuard,
}

const ADDRESS: &str = "127.0.0.1:23790";

impl Proxy {
    /// Starts a proxy for these members. `words` are the program and its first arguments.
    pub async fn start(words: &str, urls: &[String], dir: &Path) -> Self {
        let log = File::create(dir.join("proxy.log")).unwrap();
        let mut words = words.split_whitespace();
        let child = Command::new(words.next().unwrap())
            .args(words)
            .args(["--endpoints", &urls.join(","), "--listen-addr", ADDRESS])
            .stdin(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        let process = ChildGuard(child);
        let mut proxy = Self { process };
        while tokio::net::TcpStream::connect(ADDRESS).await.is_err() {
            let ended = proxy.process.0.try_wait().unwrap();
            assert!(ended.is_none(), "the proxy ended: {}", dir.join("proxy.log").display());
            tokio::task::yield_now().await;
        }
        proxy
    }

    pub fn url() -> String {
        format!("http://{ADDRESS}")
    }
}

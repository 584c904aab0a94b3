//! Both sides of a connection between members, over real sockets.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::Raft;
use tokio::net::TcpListener;

use super::link::Purpose;
use super::{Answer, Handler, Links, Question, frame, serve};
use crate::certs::{self, CertRequest};
use crate::machine::Machine;
use crate::tls::{Connector, Listener, Tls, TlsFiles};
use crate::{MemberId, TypeConfig};

const CLUSTER: u64 = 7;
const ASKER: MemberId = 1;
const ASKED: MemberId = 2;

/// A member that gets another CA between a request and its answer.
#[derive(Clone)]
struct Rotating {
    tls: Arc<Tls>,
    trusted: PathBuf,
    next: PathBuf,
}

impl Handler for Rotating {
    fn raft(&self) -> &Raft<TypeConfig, Machine> {
        panic!("a question needs no log")
    }

    fn machine(&self) -> &Machine {
        panic!("a question needs no state")
    }

    fn own(&self) -> (MemberId, u64) {
        (ASKED, CLUSTER)
    }

    fn admits(&self, _: MemberId) -> bool {
        true
    }

    fn has_room(&self) -> bool {
        true
    }

    fn hear(&self) {}

    async fn answer(&self, _: MemberId, _: Question) -> Answer {
        // The connection waits for its next frame first, as it does while a snapshot is installed.
        tokio::task::yield_now().await;
        std::fs::rename(&self.next, &self.trusted).unwrap();
        drop(self.tls.server());
        Answer::Done
    }
}

/// Makes a CA, and returns the files of a member.
fn make(directory: &Path) -> TlsFiles {
    let request = CertRequest {
        directory: directory.to_owned(),
        hosts: Vec::new(),
        users: Vec::new(),
        days: 1,
        force: false,
    };
    certs::make(&request).unwrap();
    TlsFiles {
        cert: directory.join("peer.crt"),
        key: directory.join("peer.key"),
        trusted_ca: Some(directory.join("ca.crt")),
        ..TlsFiles::default()
    }
}

/// The sender of a snapshot waits without a limit and sends nothing more, so it would wait for ever.
#[tokio::test]
async fn a_connection_ends_when_a_new_ca_keeps_an_answer_back() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (files, next) = (make(old.path()), make(new.path()));
    let member = Rotating {
        tls: Tls::load(files.clone()).unwrap(),
        trusted: files.trusted_ca.clone().unwrap(),
        next: next.trusted_ca.unwrap(),
    };
    let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("https://{}", tcp.local_addr().unwrap());
    let listener = Listener::new(tcp, Some(Arc::clone(&member.tls)));
    tokio::spawn(serve(member, listener));

    let connector = Connector::new(Some(Tls::load(files).unwrap()));
    let links = Arc::new(Links::new(connector, CLUSTER, ASKER));
    links.note(ASKED, &[url]);
    let connection = links.connection(ASKED, Purpose::Snapshot).await.unwrap();
    let mut channel = connection.channel();
    let sent = channel.send(frame::Kind::Ask, &Question::Who).await;
    sent.unwrap();
    let answer = tokio::time::timeout(Duration::from_secs(20), channel.receive::<Answer>()).await;
    let error = answer.expect("the connection stays open").unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}

//! How a member responds to requests from web pages in a browser.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use crate::server::{Etcd35, Netpipe, TestKvServer};

/// Sends a request with these header lines. Returns the status, the headers for the browser, and
/// the body if it is text.
fn ask(address: &str, first: &str, lines: &str) -> (String, Vec<String>, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    let request = format!(
        "{first} HTTP/1.1\r\n{lines}Connection: close\r\nContent-Length: 14\r\n\r\n{{\"key\":\"YQ==\"}}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let mut head: Vec<_> = head.lines().map(str::to_ascii_lowercase).collect();
    let status = head.remove(0);
    let words = head.iter().any(|line| line.contains("text/plain"));
    head.retain(|line| line.starts_with("access-control-"));
    head.sort();
    let body = if words { body } else { "" };
    (status[9..12].to_owned(), head, body.to_owned())
}

#[test]
fn cors_and_host_whitelist_responses_match_etcd() {
    let flags = ["--cors=http://a.b:80,https://c.d:8443", "--host-whitelist=foo,::1"];
    let (ours, theirs) = (
        TestKvServer::start_with_options(Netpipe, flags),
        TestKvServer::start_with_options(Etcd35, flags),
    );
    let mut statuses = std::collections::BTreeSet::new();
    for first in ["GET /health", "OPTIONS /health", "POST /v3/kv/range", "OPTIONS /v3/kv/put"] {
        for lines in [
            "Host: foo\r\n",
            "Host: foo:99\r\nOrigin: http://a.b:80\r\n",
            "Host: [::1]:99\r\nOrigin: https://c.d:8443\r\n",
            "Host: foo\r\nOrigin: http://x.y:80\r\n",
            "Host: evil\r\nOrigin: http://a.b:80\r\n",
            "Host: evil\r\nContent-Type: application/grpc\r\n",
        ] {
            let [ours, theirs] =
                [&ours, &theirs].map(|server| ask(server.endpoint(), first, lines));
            assert_eq!(ours, theirs, "{first} {lines}");
            statuses.insert(ours.0);
        }
    }
    assert!(statuses.into_iter().eq(["200", "421"]));
}

#[test]
fn browser_requests_are_refused_unless_cors_allows_them() {
    let lines = "Host: foo\r\nOrigin: http://a.b\r\n";
    let told = |program, flags: &[&str]| {
        let server = TestKvServer::start_with_options(program, flags);
        ask(server.endpoint(), "GET /health", lines).1
    };
    let all = told(Etcd35, &[]);
    assert_eq!(all.len(), 3);
    assert_eq!(told(Netpipe, &["--cors=*"]), all);
    assert!(told(Netpipe, &[]).is_empty());
    let server = TestKvServer::start(Netpipe);
    let put = "POST /v3/kv/put";
    assert_eq!(ask(server.endpoint(), put, lines).0, "403");
    assert_eq!(ask(server.endpoint(), put, "Host: foo\r\n").0, "200");
}

//! A mock of a container engine's API, with canned responses.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use serde_json::{Value, json};

use super::Host;

/// Starts an engine with one container, `web`. Returns its address, and a receiver of its requests.
pub fn start(host: &Host, version: Value, web: Value) -> (String, Receiver<String>) {
    let path = host.directory().join("engine.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let (tell, told) = channel();
    // The thread runs until the test process exits.
    thread::spawn(move || {
        for client in listener.incoming() {
            handle_request(&client.unwrap(), &version, &web, &tell);
        }
    });
    (format!("unix://{}", path.display()), told)
}

fn handle_request(mut client: &UnixStream, version: &Value, web: &Value, tell: &Sender<String>) {
    let mut lines = BufReader::new(client).lines().map_while(Result::ok);
    let question = lines.next().unwrap_or_default();
    // Read all headers, because closing with unread data would reset the connection.
    lines.take_while(|line| !line.is_empty()).for_each(drop);
    let list = json!([web]);
    let body = match &question {
        asked if asked.contains("/version") => version,
        asked if asked.contains("/containers/web/json") => web,
        asked if asked.contains("/containers/json") => &list,
        asked if asked.contains("/info") => &version["Info"],
        asked if asked.contains("/networks") => &version["Networks"],
        _ => &Value::Null,
    };
    let _ = tell.send(question);
    let (body, status) = match body {
        Value::Null => (String::new(), "404 Not Found"),
        body => (body.to_string(), "200 OK"),
    };
    let length = body.len();
    let head = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close");
    let _ = write!(client, "{head}\r\n\r\n{body}");
}

//! A proxy between netpipe and the engine, to observe requests and to act between them.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use super::engine::Engine;
use crate::support::Host;

/// Called with each piece of a request before it is forwarded.
type Watch = dyn Fn(&str, &UnixStream) + Send + Sync;

/// Starts a proxy on a socket in the host's directory, and returns its address.
pub fn start(host: &Host, engine: &Engine, watch: impl Fn(&str) + Send + Sync + 'static) -> String {
    let path: PathBuf = host.directory().join("proxy.sock");
    serve(UnixListener::bind(&path).unwrap(), engine, watch);
    format!("unix://{}", path.display())
}

pub fn serve(
    listener: UnixListener,
    engine: &Engine,
    watch: impl Fn(&str) + Send + Sync + 'static,
) {
    serve_with_client(listener, engine, move |text, _| watch(text));
}

/// Like `serve`, but the watcher also gets the client's connection.
pub fn serve_with_client(
    listener: UnixListener,
    engine: &Engine,
    watch: impl Fn(&str, &UnixStream) + Send + Sync + 'static,
) {
    let behind = engine.url.strip_prefix("unix://").unwrap().to_owned();
    let watch: Arc<Watch> = Arc::new(watch);
    // Threads end with their connections, the listener with the test's process.
    thread::spawn(move || {
        for client in listener.incoming() {
            let (client, engine) = (client.unwrap(), UnixStream::connect(&behind).unwrap());
            let (back, forth) = (client.try_clone().unwrap(), engine.try_clone().unwrap());
            let watch = watch.clone();
            thread::spawn(move || pass(&engine, &back, |_| {}));
            thread::spawn(move || pass(&client, &forth, |text| watch(text, &client)));
        }
    });
}

fn pass(mut from: &UnixStream, mut to: &UnixStream, watch: impl Fn(&str)) {
    let mut buffer = [0; 16 * 1024];
    while let Ok(length) = from.read(&mut buffer) {
        if length == 0 {
            break;
        }
        watch(&String::from_utf8_lossy(&buffer[..length]));
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(std::net::Shutdown::Both);
    let _ = from.shutdown(std::net::Shutdown::Both);
}

//! A TCP proxy to a member that can lose or delay traffic.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ProxyMode {
    Pass,
    /// Drops responses.
    Mute,
    /// Drops requests.
    Deaf,
    /// Holds requests back.
    Late,
}

/// A TCP proxy; its threads end with the test's process.
pub struct FaultProxy {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

struct State {
    mode: ProxyMode,
    /// The client's and the member's end of each connection.
    connections: Vec<[TcpStream; 2]>,
    late: Vec<(TcpStream, Vec<u8>)>,
}

impl FaultProxy {
    pub fn start(member: SocketAddr) -> Self {
        let listener = TcpListener::bind((member.ip(), 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(Mutex::new(State {
            mode: ProxyMode::Pass,
            connections: Vec::new(),
            late: Vec::new(),
        }));
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for client in listener.incoming() {
                let (client, server) = (client.unwrap(), TcpStream::connect(member).unwrap());
                let ends = [client.try_clone().unwrap(), server.try_clone().unwrap()];
                shared.lock().unwrap().connections.push(ends);
                let ends = (client.try_clone().unwrap(), server.try_clone().unwrap());
                pump(client, server, ProxyMode::Deaf, Arc::clone(&shared));
                pump(ends.1, ends.0, ProxyMode::Mute, Arc::clone(&shared));
            }
        });
        Self { address, state }
    }

    pub fn set_mode(&self, mode: ProxyMode) {
        self.state.lock().unwrap().mode = mode;
    }

    /// Closes all connections. New ones work.
    pub fn close_connections(&self) {
        let mut state = self.state.lock().unwrap();
        state.mode = ProxyMode::Pass;
        for end in state.connections.drain(..).flatten() {
            let _ = end.shutdown(Shutdown::Both);
        }
    }

    /// Closes only the clients' side of all connections. New ones work.
    pub fn close_client_sides(&self) {
        let mut state = self.state.lock().unwrap();
        state.mode = ProxyMode::Pass;
        for [client, _] in &state.connections {
            let _ = client.shutdown(Shutdown::Both);
        }
    }

    /// Waits until a request with these bytes is held back.
    pub fn wait_for_delayed_request(&self, bytes: &[u8]) {
        let has = |(_, late): &(TcpStream, Vec<u8>)| late.windows(bytes.len()).any(|w| w == bytes);
        while !self.state.lock().unwrap().late.iter().any(has) {
            std::thread::yield_now();
        }
    }

    pub fn deliver_delayed_requests(&self) {
        for (mut member, bytes) in self.state.lock().unwrap().late.drain(..) {
            member.write_all(&bytes).unwrap();
        }
    }
}

/// Copies bytes one way, except while the mode is `lost`, and except requests that are held back.
fn pump(mut from: TcpStream, mut to: TcpStream, lost: ProxyMode, state: Arc<Mutex<State>>) {
    std::thread::spawn(move || {
        let mut buffer = [0; 64 << 10];
        let mut late = false;
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            // Under the lock, so that nothing passes after the mode was set.
            let mut state = state.lock().unwrap();
            if late || lost == ProxyMode::Deaf && state.mode == ProxyMode::Late {
                let bytes = buffer[..count].to_vec();
                state.late.push((to.try_clone().unwrap(), bytes));
                late = true;
            } else if state.mode != lost && to.write_all(&buffer[..count]).is_err() {
                break;
            }
        }
        if !late {
            let _ = to.shutdown(Shutdown::Both);
        }
    });
}

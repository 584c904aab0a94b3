//! A transfer over TCP, large enough that a wrong MTU or checksum shows.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use super::Namespaces;

/// Slightly more than 10 MiB.
const TRANSFER_BYTES: usize = 10 * 1024 * 1024 + 7;

const SOCKET_TIMEOUT: Duration = Duration::from_secs(50);

/// Sends 10 MB from one namespace to an address in another one.
#[track_caller]
pub fn assert_transfers(from: &Namespaces, to: &Namespaces, address: &str) {
    measure_transfer_time(from, to, address, TRANSFER_BYTES);
}

/// Measures how long `length` bytes take from one namespace to an address in another.
#[track_caller]
pub fn measure_transfer_time(
    from: &Namespaces,
    to: &Namespaces,
    address: &str,
    length: usize,
) -> Duration {
    let ip: IpAddr = address.parse().unwrap();
    let listener = to.run(|| TcpListener::bind((ip, 0))).unwrap();
    let end = listener.local_addr().unwrap();
    // The pattern's period is prime, so that misplaced segments are detected. Whole slices are
    // copied and compared, because a debug build is slow per byte.
    let period: Vec<u8> = (0..=250).collect();
    let sent = &period.repeat(length / period.len() + 1)[..length];
    let mut received = Vec::with_capacity(length);
    let start = Instant::now();
    // A socket stays in the namespace that it was made in.
    let sender = from.run(|| TcpStream::connect_timeout(&end, SOCKET_TIMEOUT));
    let mut sender = sender.unwrap_or_else(|error| panic!("cannot reach {address}: {error}"));
    let (mut receiver, _) = listener.accept().unwrap();
    receiver.set_read_timeout(Some(SOCKET_TIMEOUT)).unwrap();
    sender.set_write_timeout(Some(SOCKET_TIMEOUT)).unwrap();
    let ended = thread::scope(|scope| {
        scope.spawn(move || sender.write_all(sent));
        receiver.read_to_end(&mut received)
    });
    let (time, count) = (start.elapsed(), received.len());
    let is_whole = ended.is_ok() && received == sent;
    assert!(is_whole, "{count} of {length} bytes to {address}: {ended:?}");
    time
}

//! Tables of the kernel, read by the test's own process from the calling thread's network
//! namespace: a program for each would cost more than the commands that are tested.

use std::io::{Error, Result};

use netlink_sys::{Socket, SocketAddr};

const NLMSG_HDRLEN: usize = 16;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_DUMP_INTR: u16 = 0x10;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP_FLAGS: u16 = 0x301;
/// `NLM_F_REQUEST | NLM_F_ACK`.
const GET_FLAGS: u16 = 0x5;

/// Returns the bodies of all messages of a dump. Retries if the table changed during the dump.
pub fn dump(protocol: i32, question: u16, body: &[u8]) -> Result<Vec<Vec<u8>>> {
    let socket = Socket::new(protocol)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    for _ in 0..100 {
        if let Some(answers) = send_request(&socket, (question, DUMP_FLAGS), body)? {
            return Ok(answers);
        }
    }
    Err(Error::other("the table changes all the time"))
}

/// Returns the body of the response to a request for a single object.
pub fn get(protocol: i32, question: u16, body: &[u8]) -> Result<Vec<u8>> {
    let socket = Socket::new(protocol)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let answers = send_request(&socket, (question, GET_FLAGS), body)?;
    Ok(answers.unwrap_or_default().concat())
}

fn send_request(
    socket: &Socket,
    (question, flags): (u16, u16),
    body: &[u8],
) -> Result<Option<Vec<Vec<u8>>>> {
    let length = u32::try_from(NLMSG_HDRLEN + body.len()).unwrap();
    let mut request = length.to_ne_bytes().to_vec();
    request.extend(question.to_ne_bytes());
    request.extend(flags.to_ne_bytes());
    request.extend([0; 8]);
    request.extend(body);
    socket.send(&request, 0)?;
    let mut buffer = vec![0; 64 * 1024];
    let (mut answers, mut whole) = (Vec::new(), true);
    loop {
        let received = socket.recv(&mut buffer, 0)?;
        let mut rest = &buffer[..received];
        while rest.len() >= NLMSG_HDRLEN {
            let length = parse_u32(rest) as usize;
            let (message, kind) = (&rest[NLMSG_HDRLEN..length], parse_u16(&rest[4..]));
            whole &= parse_u16(&rest[6..]) & NLM_F_DUMP_INTR == 0;
            match kind {
                // Both messages begin with an error number, or zero.
                NLMSG_ERROR | NLMSG_DONE => {
                    return match parse_u32(message).cast_signed() {
                        0 => Ok(whole.then_some(answers)),
                        error => Err(Error::from_raw_os_error(-error)),
                    };
                }
                _ => answers.push(message.to_vec()),
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// The attributes of a message, each with its type (`struct nlattr` in linux/netlink.h).
pub fn iter_attributes(all: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    /// The upper two bits of an attribute's type are flags for nesting and byte order.
    const NLA_TYPE_MASK: u16 = 0x3fff;
    let mut rest = all;
    std::iter::from_fn(move || {
        let length = usize::from(parse_u16(rest.get(..4)?));
        let (kind, value) = (parse_u16(&rest[2..]) & NLA_TYPE_MASK, rest.get(4..length)?);
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value))
    })
}

pub fn find_attribute(all: &[u8], wanted: u16) -> Option<&[u8]> {
    iter_attributes(all).find_map(|(kind, value)| (kind == wanted).then_some(value))
}

/// Reads the first two bytes in native byte order.
pub fn parse_u16(bytes: &[u8]) -> u16 {
    u16::from_ne_bytes([bytes[0], bytes[1]])
}

/// Reads the first four bytes in native byte order.
pub fn parse_u32(bytes: &[u8]) -> u32 {
    u32::from_ne_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])
}

/// Reads a string, dropping trailing NUL bytes.
pub fn parse_string(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    text.trim_end_matches('\0').to_owned()
}

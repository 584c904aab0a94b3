//! A fast path for inspecting a container by raw HTTP, because starting the full client's async
//! runtime takes longer than the engine takes to respond. It handles only a plain response with
//! status 200, and leaves anything else to the full client, which can explain what is wrong.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use bollard::models::ContainerInspectResponse;

use crate::api::parse_skipping_invalid_fields;
use crate::container::Container;
use crate::engine;
use netpipe_base::Result;
use netpipe_spec::escape_and_truncate;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::unix_socket::connect_with_deadline;
use netpipe_sys::wait_notice;

/// The maximum size of a response. A response about one container is around 10 KiB.
const MAX_RESPONSE_BYTES: u64 = 16 << 20;

/// Inspects the container with this name, id or id prefix, and runs `side_task` while waiting for
/// the response. Fails on a timeout or a signal. Returns `None` for anything else but a simple
/// success; the caller must then use the full client in [`crate::engine`].
pub(super) fn try_inspect_via_raw_http(
    socket: &Path,
    name: &str,
    timeout: Duration,
    interrupt: &Interrupt,
    side_task: &dyn Fn(),
) -> Result<Option<Container>> {
    // The name goes into the request's path without escaping, so an unusual one is left to the full
    // client.
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_name_byte) {
        return Ok(None);
    }

    let deadline = Instant::now() + timeout;
    let request_result = connect_with_deadline(socket, deadline, interrupt)?
        .and_then(|stream| send_inspect_request(stream, name));
    let stream = match request_result {
        Ok(stream) => stream,
        // The listener's queue stayed full until the deadline.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(engine::engine_timeout_error(socket));
        }
        Err(_) => return Ok(None),
    };

    side_task();
    read_inspect_response(socket, stream, deadline, interrupt)
}

/// Reads the engine's response. Returns `None` unless it is a simple success that describes a
/// container.
fn read_inspect_response(
    socket: &Path,
    mut stream: UnixStream,
    deadline: Instant,
    interrupt: &Interrupt,
) -> Result<Option<Container>> {
    let mut response = Vec::with_capacity(16 << 10);
    loop {
        wait_for_data(socket, &stream, deadline, interrupt)?;

        let read_result = (&mut stream).take(MAX_RESPONSE_BYTES).read_to_end(&mut response);
        let is_finished = match read_result {
            Ok(_) => true,
            // A proxy may keep the connection open after the response is complete.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                is_response_complete(&response)
            }
            Err(_) => return Ok(None),
        };
        if is_finished {
            return Ok(parse_inspect_response(&response));
        }

        if response.len() as u64 >= MAX_RESPONSE_BYTES {
            return Ok(None);
        }
    }
}

fn wait_for_data(
    socket: &Path,
    stream: &UnixStream,
    deadline: Instant,
    interrupt: &Interrupt,
) -> Result<()> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    let silent_wait = remaining.min(wait_notice::NOTICE_DELAY);
    if interrupt.wait_readable(stream, silent_wait)? {
        return Ok(());
    }

    let engine = escape_and_truncate(&socket.to_string_lossy());
    wait_notice::print(&format!("waiting for the container engine at {engine}"));
    if interrupt.wait_readable(stream, remaining.saturating_sub(silent_wait))? {
        return Ok(());
    }
    Err(engine::engine_timeout_error(socket))
}

fn send_inspect_request(mut stream: UnixStream, name: &str) -> io::Result<UnixStream> {
    // With HTTP/1.0, the response is not chunked, and ends when the connection closes.
    let request = format!("GET /containers/{name}/json HTTP/1.0\r\nHost: docker\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    Ok(stream)
}

fn split_http_head_and_body(response: &[u8]) -> Option<(&str, &[u8])> {
    let end = response.windows(4).position(|window| window == b"\r\n\r\n")?;
    let head = std::str::from_utf8(response.get(..end)?).ok()?;
    Some((head, response.get(end + 4..)?))
}

/// Returns whether the body has reached the length that `Content-Length` announces. Without that
/// header the answer is `false`, and the response ends when the connection closes.
fn is_response_complete(response: &[u8]) -> bool {
    let is_complete = split_http_head_and_body(response).and_then(|(head, body)| {
        let mut fields = head.split("\r\n").filter_map(|line| line.split_once(':'));
        let (_, length) = fields.find(|(name, _)| name.eq_ignore_ascii_case("content-length"))?;
        Some(body.len() >= length.trim().parse().ok()?)
    });
    is_complete.unwrap_or(false)
}

fn plain_success_body(response: &[u8]) -> Option<&[u8]> {
    let (head, body) = split_http_head_and_body(response)?;
    let mut lines = head.split("\r\n");
    let status = lines.next()?.split(' ').nth(1)?;
    let chunked = lines.any(|line| line.to_ascii_lowercase().starts_with("transfer-encoding:"));
    (status == "200" && !chunked).then_some(body)
}

fn parse_inspect_response(response: &[u8]) -> Option<Container> {
    let body = plain_success_body(response)?;

    let parse_leniently = || parse_skipping_invalid_fields(serde_json::from_slice(body).ok()?).ok();
    let inspected: ContainerInspectResponse =
        serde_json::from_slice(body).ok().or_else(parse_leniently)?;
    (inspected.id.is_some() && inspected.name.is_some() && inspected.state.is_some())
        .then(|| inspected.into())
}

#[cfg(test)]
mod tests {
    use super::{is_response_complete, parse_inspect_response};

    const SAMPLE_RESPONSE_BODY: &str =
        r#"{"Id":"4f","Created":"x","State":{"Running":true,"Pid":42,"OOM":[]},"Name":"/web"}"#;

    #[test]
    fn a_plain_answer_is_read() {
        let response = format!(
            "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{SAMPLE_RESPONSE_BODY}"
        );
        let container = parse_inspect_response(response.as_bytes()).unwrap();
        assert_eq!((container.name.as_str(), container.pid), ("web", Some(42)));

        let stopped = response.replace("true", "false");
        assert_eq!(parse_inspect_response(stopped.as_bytes()).unwrap().pid, None);
    }

    #[test]
    fn an_answer_is_whole_when_its_length_is_there() {
        let head =
            format!("HTTP/1.0 200 OK\r\nContent-length: {}\r\n\r\n", SAMPLE_RESPONSE_BODY.len());
        assert!(is_response_complete(format!("{head}{SAMPLE_RESPONSE_BODY}").as_bytes()));
        assert!(!is_response_complete(format!("{head}{}", &SAMPLE_RESPONSE_BODY[1..]).as_bytes()));
        assert!(!is_response_complete(head.trim_end().as_bytes()));
        assert!(!is_response_complete(
            format!("HTTP/1.0 200 OK\r\n\r\n{SAMPLE_RESPONSE_BODY}").as_bytes()
        ));
    }

    #[test]
    fn every_other_answer_is_left_to_the_client() {
        for response in [
            String::new(),
            format!("HTTP/1.1 404 Not Found\r\n\r\n{SAMPLE_RESPONSE_BODY}"),
            format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{SAMPLE_RESPONSE_BODY}"),
            format!("HTTP/1.1 200 OK\r\n\r\n{}", &SAMPLE_RESPONSE_BODY[..40]),
            format!("HTTP/1.1 200 OK\r\n{SAMPLE_RESPONSE_BODY}"),
        ] {
            assert!(parse_inspect_response(response.as_bytes()).is_none(), "{response}");
        }
    }
}

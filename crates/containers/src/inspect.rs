//! The one question that every command on a container asks the engine, without a runtime:
//! a client that can do more takes longer to start than the engine to answer.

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

/// The most bytes of an answer that are read; a container's own is some 10 KiB.
const MAX_RESPONSE_BYTES: u64 = 16 << 20;

/// The container of that name, id or id prefix, if the engine simply says which it is. None
/// means nothing but that [`crate::engine`]'s client must be asked, which knows all answers.
/// While the engine thinks about it, `meanwhile` is called.
pub(super) fn try_inspect_via_raw_http(
    socket: &Path,
    name: &str,
    timeout: Duration,
    interrupt: &Interrupt,
    meanwhile: &dyn Fn(),
) -> Result<Option<Container>> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if name.is_empty() || !name.bytes().all(plain) {
        return Ok(None);
    }
    let deadline = Instant::now() + timeout;
    let asked = connect_with_deadline(socket, deadline, interrupt)?
        .and_then(|stream| send_inspect_request(stream, name));
    let stream = match asked {
        Ok(stream) => stream,
        // Its queue was full all the while.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(engine::engine_timeout_error(socket));
        }
        Err(_) => return Ok(None),
    };
    meanwhile();
    read_inspect_response(socket, stream, deadline, interrupt)
}

/// The container in the engine's answer, if that is plain.
fn read_inspect_response(
    socket: &Path,
    mut stream: UnixStream,
    deadline: Instant,
    interrupt: &Interrupt,
) -> Result<Option<Container>> {
    let mut answer = Vec::with_capacity(16 << 10);
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let quiet = left.min(wait_notice::NOTICE_DELAY);
        if !interrupt.wait_readable(&stream, quiet)? {
            let engine = escape_and_truncate(&socket.to_string_lossy());
            wait_notice::print(&format!("waiting for the container engine at {engine}"));
            if !interrupt.wait_readable(&stream, left.saturating_sub(quiet))? {
                return Err(engine::engine_timeout_error(socket));
            }
        }
        match (&mut stream)
            .take(MAX_RESPONSE_BYTES)
            .read_to_end(&mut answer)
        {
            Ok(_) => return Ok(parse_inspect_response(&answer)),
            // A proxy in between may keep the connection open all the same.
            Err(error)
                if error.kind() == io::ErrorKind::WouldBlock && is_response_complete(&answer) =>
            {
                return Ok(parse_inspect_response(&answer));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return Ok(None),
        }
        if answer.len() as u64 >= MAX_RESPONSE_BYTES {
            return Ok(None);
        }
    }
}

fn send_inspect_request(mut stream: UnixStream, name: &str) -> io::Result<UnixStream> {
    // In HTTP/1.0 an answer comes in one piece, and ends with the connection.
    let question = format!("GET /containers/{name}/json HTTP/1.0\r\nHost: docker\r\n\r\n");
    stream.write_all(question.as_bytes())?;
    Ok(stream)
}

fn split_http_head_and_body(answer: &[u8]) -> Option<(&str, &[u8])> {
    let end = answer.windows(4).position(|four| four == b"\r\n\r\n")?;
    let head = std::str::from_utf8(answer.get(..end)?).ok()?;
    Some((head, answer.get(end + 4..)?))
}

fn is_response_complete(answer: &[u8]) -> bool {
    let told = split_http_head_and_body(answer).and_then(|(head, body)| {
        let mut fields = head.split("\r\n").filter_map(|line| line.split_once(':'));
        let (_, length) = fields.find(|(name, _)| name.eq_ignore_ascii_case("content-length"))?;
        Some(body.len() >= length.trim().parse().ok()?)
    });
    told.unwrap_or(false)
}

fn parse_inspect_response(answer: &[u8]) -> Option<Container> {
    let (head, body) = split_http_head_and_body(answer)?;
    let mut lines = head.split("\r\n");
    let status = lines.next()?.split(' ').nth(1)?;
    let chunked = lines.any(|line| line.to_ascii_lowercase().starts_with("transfer-encoding:"));
    if status != "200" || chunked {
        return None;
    }
    let leniently = || parse_skipping_invalid_fields(serde_json::from_slice(body).ok()?).ok();
    let found: ContainerInspectResponse = serde_json::from_slice(body).ok().or_else(leniently)?;
    (found.id.is_some() && found.name.is_some() && found.state.is_some()).then(|| found.into())
}

#[cfg(test)]
mod tests {
    use super::{is_response_complete, parse_inspect_response};

    const SAMPLE_RESPONSE_BODY: &str =
        r#"{"Id":"4f","Created":"x","State":{"Running":true,"Pid":42,"OOM":[]},"Name":"/web"}"#;

    #[test]
    fn a_plain_answer_is_read() {
        let answer = format!(
            "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{SAMPLE_RESPONSE_BODY}"
        );
        let found = parse_inspect_response(answer.as_bytes()).unwrap();
        assert_eq!((found.name.as_str(), found.pid), ("web", Some(42)));
        let stopped = answer.replace("true", "false");
        assert_eq!(
            parse_inspect_response(stopped.as_bytes()).unwrap().pid,
            None
        );
    }

    #[test]
    fn an_answer_is_whole_when_its_length_is_there() {
        let head = format!(
            "HTTP/1.0 200 OK\r\nContent-length: {}\r\n\r\n",
            SAMPLE_RESPONSE_BODY.len()
        );
        assert!(is_response_complete(
            format!("{head}{SAMPLE_RESPONSE_BODY}").as_bytes()
        ));
        assert!(!is_response_complete(
            format!("{head}{}", &SAMPLE_RESPONSE_BODY[1..]).as_bytes()
        ));
        assert!(!is_response_complete(head.trim_end().as_bytes()));
        assert!(!is_response_complete(
            format!("HTTP/1.0 200 OK\r\n\r\n{SAMPLE_RESPONSE_BODY}").as_bytes()
        ));
    }

    #[test]
    fn every_other_answer_is_left_to_the_client() {
        for answer in [
            String::new(),
            format!("HTTP/1.1 404 Not Found\r\n\r\n{SAMPLE_RESPONSE_BODY}"),
            format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{SAMPLE_RESPONSE_BODY}"),
            format!("HTTP/1.1 200 OK\r\n\r\n{}", &SAMPLE_RESPONSE_BODY[..40]),
            format!("HTTP/1.1 200 OK\r\n{SAMPLE_RESPONSE_BODY}"),
        ] {
            assert!(
                parse_inspect_response(answer.as_bytes()).is_none(),
                "{answer}"
            );
        }
    }
}

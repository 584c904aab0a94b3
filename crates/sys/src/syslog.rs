//! The system's log (syslog(3)), for commands whose output nobody sees.

use std::os::unix::net::UnixDatagram;

/// The facility and the severity: a warning of a daemon.
const DAEMON_WARNING_PRIORITY: &str = "<28>";

/// Notes a warning, if there is a log that takes it at once.
pub fn send_warning(text: &str) {
    let line = format!(
        "{DAEMON_WARNING_PRIORITY}netpipe[{}]: {text}",
        std::process::id()
    );
    if let Ok(socket) = UnixDatagram::unbound()
        && socket.set_nonblocking(true).is_ok()
    {
        let _ = socket.send_to(line.as_bytes(), "/dev/log");
    }
}

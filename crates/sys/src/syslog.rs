//! Writes to the system log (syslog(3)), for commands whose output is not shown to the user.

use std::os::unix::net::UnixDatagram;

/// The syslog priority for facility `daemon` and severity `warning`.
const DAEMON_WARNING_PRIORITY: &str = "<28>";

/// Sends a warning to /dev/log. The message is dropped if sending fails or would block.
pub fn send_warning(text: &str) {
    let line = format!("{DAEMON_WARNING_PRIORITY}netpipe[{}]: {text}", std::process::id());
    if let Ok(socket) = UnixDatagram::unbound()
        && socket.set_nonblocking(true).is_ok()
    {
        let _ = socket.send_to(line.as_bytes(), "/dev/log");
    }
}

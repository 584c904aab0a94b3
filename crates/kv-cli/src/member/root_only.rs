//! Keeps a host's records from other users, although a member or a proxy serves them on TCP ports.
//! Root and the server's own user get in, as they do through the store's file.

use std::io;
use std::net::TcpStream;

use nix::unistd::Uid;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_console::GlobalOptions;
use netpipe_kv_server::config::MemberConfig;
use netpipe_kv_server::tls::ConnectionGate;
use netpipe_store::local::takeover::is_taken_over_by_member;
use netpipe_sys::tcp_peer;

pub(super) fn build_member_gate(config: &MemberConfig) -> Option<ConnectionGate> {
    let serves_host_records = config.local_state_dir.is_some();
    (serves_host_records && !config.insecure).then(|| ConnectionGate::new(require_privileged_peer))
}

/// The proxy lends its user and its certificate to its clients. One store has many addresses, so
/// any endpoint may lead to the host's records once they are in a server.
pub(super) fn build_proxy_gate(global: &GlobalOptions) -> ConnectionGate {
    let gate = ConnectionGate::new(require_privileged_peer);
    match global.load_settings() {
        // A member may take the records over after the proxy has started.
        Ok(settings) if settings.remote.is_none() => {
            let state_dir = settings.state_dir;
            gate.open_while(move || !is_taken_over_by_member(&state_dir))
        }
        _ => gate,
    }
}

fn require_privileged_peer(stream: &TcpStream) -> Result<()> {
    let owner = tcp_peer::find_peer_owner(stream)
        .or_fail_with(|| "refused a connection, because its user is unknown".into())?;
    let stranger = match (owner, stream.peer_addr()) {
        (Some(user), _) if user.is_root() || user == Uid::effective() => return Ok(()),
        (Some(user), _) => format!("user {user}"),
        (None, Ok(peer)) if !peer.ip().to_canonical().is_loopback() => peer.ip().to_string(),
        // A probe of the port, which deserves no warning.
        (None, _) => {
            let cause = io::Error::from(io::ErrorKind::ConnectionReset);
            return Err(Error::failed("a client has left at once").with_cause(cause));
        }
    };
    Err(Error::failed(format!(
        "refused a connection from {stranger}: this host's records are only for root; to admit \
         others, require client certificates, or pass --insecure"
    )))
}

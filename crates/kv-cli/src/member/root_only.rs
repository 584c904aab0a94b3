//! Keeps a host's records from other users, although a member or a proxy serves them on TCP ports.
//! Root and the server's own user get in, as they do through the store's file.

use std::io;
use std::net::TcpStream;

use nix::unistd::Uid;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_console::GlobalOptions;
use netpipe_kv_server::config::{MemberConfig, MemberTlsConfig, MemberUrl};
use netpipe_kv_server::tls::ConnectionGate;
use netpipe_store::local::takeover::is_embedded_store_taken_over_by_server;
use netpipe_sys::tcp_peer;

pub(super) fn build_root_only_check_for_server(
    config: &MemberConfig,
) -> Result<Option<ConnectionGate>> {
    let serves_host_records = config.local_state_dir.is_some();
    if !serves_host_records || config.insecure {
        return Ok(None);
    }

    if has_tcp_url_without_client_cert_auth(&config.listen_client, &config.client_tls)
        || has_tcp_url_without_client_cert_auth(&config.listen_peer, &config.peer_tls)
    {
        tcp_peer::require_kernel_reports_socket_uids()?;
    }
    Ok(Some(ConnectionGate::new(require_privileged_peer)))
}

fn has_tcp_url_without_client_cert_auth(urls: &[MemberUrl], tls: &MemberTlsConfig) -> bool {
    let requires_certificate = |url: &MemberUrl| url.tls && tls.ca.is_some();
    urls.iter().any(|url| url.socket_path().is_none() && !requires_certificate(url))
}

/// The proxy lends its user and its certificate to its clients. One store has many addresses, so
/// any endpoint may lead to the host's records once they are in a server.
pub(super) fn build_root_only_check_for_proxy(
    global: &GlobalOptions,
    urls: &[MemberUrl],
    tls: &MemberTlsConfig,
) -> Result<ConnectionGate> {
    let local = global.load_settings().ok().filter(|settings| settings.remote.is_none());
    let state_dir = local.map(|settings| settings.state_dir);
    // A member may take the records over after the proxy has started.
    let is_open =
        move || state_dir.as_ref().is_some_and(|dir| !is_embedded_store_taken_over_by_server(dir));

    if !is_open() && has_tcp_url_without_client_cert_auth(urls, tls) {
        tcp_peer::require_kernel_reports_socket_uids()?;
    }
    Ok(ConnectionGate::new(require_privileged_peer).extend_gate_to_admit_all_while(is_open))
}

fn require_privileged_peer(stream: &TcpStream) -> Result<()> {
    let owner = tcp_peer::find_uid_of_local_tcp_peer(stream)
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

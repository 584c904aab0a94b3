//! Saves the other members' client URLs, and the paths of a certificate to use there, in a file
//! next to the host's socket. netpipe on this host falls back to them while its own member is
//! stopped.

use std::path::{Path, PathBuf};

use crate::config::{MemberTlsConfig, MemberUrl};
use crate::{RaftMember, RaftNode};
use netpipe_store::client_config::ClientTlsFiles;
use netpipe_store::local_member;

pub(super) async fn keep_endpoints_file_updated(node: RaftNode, socket: PathBuf) {
    let config = node.config();
    let tls = select_outgoing_tls_files(&config.client_tls, &config.peer_tls);
    node.on_each_membership_change(|| save_other_members_client_urls(&node, &socket, &tls)).await;
}

fn save_other_members_client_urls(node: &RaftNode, socket: &Path, tls: &ClientTlsFiles) {
    let members = node.members();
    // An empty list means that the membership is not known yet, so keep the saved URLs.
    if members.is_empty() {
        return;
    }

    let urls: Vec<_> = members
        .iter()
        .filter(|(id, _)| *id != node.id())
        .flat_map(|(_, member)| dialable_client_urls(member, tls))
        .collect();
    if let Err(error) = local_member::save_member_urls_and_tls_paths(socket, &urls, tls) {
        tracing::warn!("this host cannot use the other members while this member is down: {error}");
    }
}

/// Chooses the certificate that netpipe on this host presents to other members. Uses the peer
/// certificate if clients and peers share a CA, because that certificate is sure to allow client
/// authentication. Returns no files if no client CA is configured.
fn select_outgoing_tls_files(client: &MemberTlsConfig, peer: &MemberTlsConfig) -> ClientTlsFiles {
    let Some(ca) = &client.ca else {
        return ClientTlsFiles::default();
    };

    let use_peer_cert = client.ca == peer.ca && peer.cert.is_some();
    let source = if use_peer_cert { peer } else { client };
    ClientTlsFiles {
        ca: Some(ca.clone()),
        cert: source.client_cert.clone().or_else(|| source.cert.clone()),
        key: source.client_key.clone().or_else(|| source.key.clone()),
        server_name: None,
    }
}

/// Returns the client URLs of `member` that this host can connect to: its `https` URLs if `tls` is
/// configured, and otherwise its `http` URLs. Omits wildcard addresses, and loopback addresses
/// unless the member runs on this host.
fn dialable_client_urls(member: &RaftMember, tls: &ClientTlsFiles) -> Vec<String> {
    let parse_url = |url: &String| url.parse::<MemberUrl>().ok();
    let is_wildcard = |url: &MemberUrl| ["0.0.0.0", "::"].contains(&url.host.as_str());
    // A member that its peers reach only over loopback must run on this host.
    let is_on_this_host =
        member.peer_urls.iter().filter_map(parse_url).all(|url| url.is_loopback());

    member
        .client_urls
        .iter()
        .filter_map(parse_url)
        .filter(|url| url.tls == tls.is_configured() && !is_wildcard(url))
        .filter(|url| is_on_this_host || !url.is_loopback())
        .map(|url| url.to_string())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{ClientTlsFiles, RaftMember, dialable_client_urls};

    #[test]
    fn wildcard_loopback_and_wrong_scheme_urls_are_omitted() {
        let urls = ["https://b:1", "http://b:2", "https://localhost:3", "https://0.0.0.0:4"];
        let member = RaftMember {
            peer_urls: vec!["https://b:2380".into()],
            client_urls: urls.map(Into::into).into(),
            ..RaftMember::default()
        };
        let tls = ClientTlsFiles { ca: Some("ca".into()), ..ClientTlsFiles::default() };

        assert_eq!(dialable_client_urls(&member, &tls), ["https://b:1"]);
        assert_eq!(dialable_client_urls(&member, &ClientTlsFiles::default()), ["http://b:2"]);
    }
}

//! What a member tells its host: how to reach the other members while its own is stopped.

use std::path::PathBuf;

use crate::config::{TlsFiles, Url};
use crate::{Member, Node};
use netpipe_store::access::Tls;
use netpipe_store::own_member;

/// Keeps the note beside the host's socket equal to the cluster's members.
pub(super) async fn note_others(node: Node, socket: PathBuf) {
    let config = node.config();
    let tls = credentials(&config.client_tls, &config.peer_tls);
    let note = || {
        let mut members = node.members();
        if members.is_empty() {
            return;
        }
        members.retain(|(id, _)| *id != node.id());
        let urls = members.iter().flat_map(|(_, member)| usable(member, &tls));
        if let Err(error) = own_member::note_others(&socket, &urls.collect::<Vec<_>>(), &tls) {
            tracing::warn!(
                "this host cannot use the other members while this one is away: {error}"
            );
        }
    };
    node.at_changes_of_members(note).await;
}

/// The member's own certificate, as a client's. That for peers is certain to be allowed as one, but
/// counts only if both sides trust the same CA.
fn credentials(client: &TlsFiles, peer: &TlsFiles) -> Tls {
    let is_same = client.ca == peer.ca && peer.cert.is_some();
    let files = if is_same { peer } else { client };
    match &client.ca {
        None => Tls::default(),
        Some(ca) => Tls {
            ca: Some(ca.clone()),
            cert: files.client_cert.clone().or_else(|| files.cert.clone()),
            key: files.client_key.clone().or_else(|| files.key.clone()),
            server_name: None,
        },
    }
}

/// The URLs of another member that lead to it from here, and are as protected as this member's.
fn usable(member: &Member, tls: &Tls) -> Vec<String> {
    let parsed = |url: &String| url.parse::<Url>().ok();
    let mut peers = member.peer_urls.iter().filter_map(parsed);
    let is_here = peers.all(|url| url.is_loopback());
    let urls = member.client_urls.iter().filter_map(parsed);
    let is_any = |url: &Url| ["0.0.0.0", "::"].contains(&url.host.as_str());
    urls.filter(|url| url.tls == tls.is_given() && !is_any(url) && (is_here || !url.is_loopback()))
        .map(|url| url.to_string())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{Member, Tls, usable};

    #[test]
    fn only_urls_that_lead_to_the_member_safely_are_used() {
        let urls = [
            "https://b:1",
            "http://b:2",
            "https://localhost:3",
            "https://0.0.0.0:4",
        ];
        let member = Member {
            peer_urls: vec!["https://b:2380".into()],
            client_urls: urls.map(Into::into).into(),
            ..Member::default()
        };
        let tls = Tls {
            ca: Some("ca".into()),
            ..Tls::default()
        };
        assert_eq!(usable(&member, &tls), ["https://b:1"]);
        assert_eq!(usable(&member, &Tls::default()), ["http://b:2"]);
    }
}

//! Computes the ids of a cluster and of its members.
//!
//! The founders must agree on everybody's id before they have talked to each other, so an id is a
//! hash of flags that all of them were given. The derivation is etcd's
//! (`server/etcdserver/api/membership/member.go`, `cluster.go`).

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::MemberId;
use netpipe_base::since_epoch;

pub(super) fn derive_initial_member_id<'a>(
    urls: impl IntoIterator<Item = &'a str>,
    token: &str,
) -> MemberId {
    // Leave the time out, so that all founding members derive the same id for this member.
    let no_time = "";
    hash_member_id(urls, token, no_time)
}

/// Generates the id of a member that joins later. The hash includes the time in nanoseconds (etcd
/// uses seconds), because an id must never be reused.
pub(super) fn generate_added_member_id<'a>(
    urls: impl IntoIterator<Item = &'a str>,
    token: &str,
) -> MemberId {
    hash_member_id(urls, token, &since_epoch().as_nanos().to_string())
}

pub(super) fn hash_member_ids_to_cluster_id(members: impl IntoIterator<Item = MemberId>) -> u64 {
    let mut ids: Vec<MemberId> = members.into_iter().collect();
    ids.sort_unstable();
    let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_be_bytes()).collect();
    sha1_prefix_u64(&bytes)
}

fn hash_member_id<'a>(urls: impl IntoIterator<Item = &'a str>, token: &str, time: &str) -> u64 {
    let mut urls: Vec<&str> = urls.into_iter().collect();
    urls.sort_unstable();
    let input = urls.concat() + token + time;
    sha1_prefix_u64(input.as_bytes())
}

fn sha1_prefix_u64(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    let prefix = hash.as_ref().first_chunk().copied().unwrap_or_default();
    u64::from_be_bytes(prefix)
}

#[cfg(test)]
mod tests {
    use super::{
        derive_initial_member_id, generate_added_member_id, hash_member_ids_to_cluster_id,
    };

    #[test]
    fn ids_are_those_of_etcd() {
        // The expected ids come from an etcd that was started without flags.
        let id = derive_initial_member_id(["http://localhost:2380"], "etcd-cluster");
        assert_eq!(id, 0x8e9e_05c5_2164_694d);
        assert_eq!(hash_member_ids_to_cluster_id([id]), 0xcdf8_1819_4e3a_8c32);
    }

    #[test]
    fn ids_ignore_the_order_of_urls_and_members() {
        let derive_id = |urls: [&'static str; 2]| derive_initial_member_id(urls, "t");
        assert_eq!(
            derive_id(["http://a:1", "http://b:2"]),
            derive_id(["http://b:2", "http://a:1"])
        );
        assert_eq!(hash_member_ids_to_cluster_id([1, 2]), hash_member_ids_to_cluster_id([2, 1]));
    }

    #[test]
    fn added_members_get_a_new_id_each_time() {
        assert_ne!(
            generate_added_member_id(["http://a:1"], "t"),
            generate_added_member_id(["http://a:1"], "t")
        );
    }
}

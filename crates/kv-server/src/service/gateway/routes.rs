//! Maps the HTTP paths of the JSON gateway to gRPC methods.
//!
//! The paths follow no rule. They come from the `google.api.http` options of etcd's
//! `api/etcdserverpb/rpc.proto`, `v3lock.proto` and `v3election.proto`.

/// Builds a list of pairs. For example, `v3lockpb { "lock/lock" = "Lock/Lock", }` becomes
/// `&[("lock/lock", "/v3lockpb.Lock/Lock")]`.
macro_rules! build_route_table {
    ($($package:ident { $($path:literal = $call:literal,)* })*) => {
        &[$($(($path, concat!("/", stringify!($package), ".", $call)),)*)*]
    };
}

/// The HTTP paths under `/v3/`, all for POST, with their gRPC methods.
const ROUTES: &[(&str, &str)] = build_route_table! {
    etcdserverpb {
        "kv/range" = "KV/Range",
        "kv/put" = "KV/Put",
        "kv/deleterange" = "KV/DeleteRange",
        "kv/txn" = "KV/Txn",
        "kv/compaction" = "KV/Compact",
        "watch" = "Watch/Watch",
        "lease/grant" = "Lease/LeaseGrant",
        "lease/revoke" = "Lease/LeaseRevoke",
        "kv/lease/revoke" = "Lease/LeaseRevoke",
        "lease/keepalive" = "Lease/LeaseKeepAlive",
        "lease/timetolive" = "Lease/LeaseTimeToLive",
        "kv/lease/timetolive" = "Lease/LeaseTimeToLive",
        "lease/leases" = "Lease/LeaseLeases",
        "kv/lease/leases" = "Lease/LeaseLeases",
        "cluster/member/add" = "Cluster/MemberAdd",
        "cluster/member/remove" = "Cluster/MemberRemove",
        "cluster/member/update" = "Cluster/MemberUpdate",
        "cluster/member/list" = "Cluster/MemberList",
        "cluster/member/promote" = "Cluster/MemberPromote",
        "maintenance/alarm" = "Maintenance/Alarm",
        "maintenance/status" = "Maintenance/Status",
        "maintenance/defragment" = "Maintenance/Defragment",
        "maintenance/hash" = "Maintenance/Hash",
        "maintenance/hashkv" = "Maintenance/HashKV",
        "maintenance/snapshot" = "Maintenance/Snapshot",
        "maintenance/transfer-leadership" = "Maintenance/MoveLeader",
        "maintenance/downgrade" = "Maintenance/Downgrade",
        "auth/enable" = "Auth/AuthEnable",
        "auth/disable" = "Auth/AuthDisable",
        "auth/status" = "Auth/AuthStatus",
        "auth/authenticate" = "Auth/Authenticate",
        "auth/user/add" = "Auth/UserAdd",
        "auth/user/get" = "Auth/UserGet",
        "auth/user/list" = "Auth/UserList",
        "auth/user/delete" = "Auth/UserDelete",
        "auth/user/changepw" = "Auth/UserChangePassword",
        "auth/user/grant" = "Auth/UserGrantRole",
        "auth/user/revoke" = "Auth/UserRevokeRole",
        "auth/role/add" = "Auth/RoleAdd",
        "auth/role/get" = "Auth/RoleGet",
        "auth/role/list" = "Auth/RoleList",
        "auth/role/delete" = "Auth/RoleDelete",
        "auth/role/grant" = "Auth/RoleGrantPermission",
        "auth/role/revoke" = "Auth/RoleRevokePermission",
    }
    v3lockpb {
        "lock/lock" = "Lock/Lock",
        "lock/unlock" = "Lock/Unlock",
    }
    v3electionpb {
        "election/campaign" = "Election/Campaign",
        "election/proclaim" = "Election/Proclaim",
        "election/leader" = "Election/Leader",
        "election/observe" = "Election/Observe",
        "election/resign" = "Election/Resign",
    }
};

/// Returns the gRPC method for an HTTP path under `/v3/` or `/v3beta/`.
pub fn http_path_to_grpc_method(path: &str) -> Option<&'static str> {
    let relative_path = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    ROUTES.iter().find(|(route, _)| *route == relative_path).map(|(_, call)| *call)
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::ROUTES;
    use netpipe_store::proto::FILE_DESCRIPTOR_SET;

    #[test]
    fn the_routes_cover_exactly_the_grpc_methods() {
        let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
        let mut described = Vec::new();
        for service in pool.services() {
            for method in service.methods() {
                let service_name = service.full_name();
                let method_name = method.name();
                described.push(format!("/{service_name}/{method_name}"));
            }
        }
        let mut routed: Vec<String> = ROUTES.iter().map(|(_, call)| (*call).to_owned()).collect();

        described.sort();
        routed.sort();
        routed.dedup();
        assert_eq!(routed, described);
    }
}

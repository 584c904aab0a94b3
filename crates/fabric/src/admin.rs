//! The client with which a manager administers the store's users, roles and Raft members.
//!
//! No host may overwrite another's records, so each has a store user with two roles. The common
//! role `hosts` reads everything and writes the shared records, and its own role writes the host's.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use crate::pki::{self, STORE_ROOT_USER};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::records::{add_fabric_status_hint, removed_hosts};
use netpipe_context::{Context, SharedStoreConfig};
use netpipe_registry::fabric::{self, FabricHosts, FabricRecord};
use netpipe_registry::record::{decode, encode};
use netpipe_registry::{Registry, keys, service_announcement, trust::RemovedHosts};
use netpipe_spec::{HexBytes32, join_with_commas};
use netpipe_store::etcd::EtcdKv;
use netpipe_store::proto::authpb::permission::Type;
use netpipe_store::proto::authpb::{Permission, UserAddOptions};
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::{Compare, Kv as _, Op, Txn, prefix_range_end};

const HOSTS_ROLE: &str = "hosts";

/// The maximum request timeout for one store member. A request that the store is unavailable for is
/// retried for three times the timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) const MAX_CAS_ATTEMPTS: usize = 16;

pub struct FabricAdminClient {
    pub(super) kv: EtcdKv,
    /// Whether the fabric runs its own store. In an external etcd, netpipe manages no users or
    /// members.
    pub(super) runs_own_store: bool,
    /// The roles that are known to have all permissions of this release.
    renewed_roles: BTreeSet<String>,
}

macro_rules! call_store_rpc {
    ($admin:expr, $service:ident.$method:ident($request:expr)) => {{
        let request = $request;
        let result = $admin.kv.blocking_call_with_retries(|client| {
            let request = request.clone();
            async move { client.$service().$method(request).await }
        });
        result.map_err(Error::from)
    }};
}

/// Ignores etcd's errors for creating something that already exists, or deleting something that
/// does not.
fn ignore_exists_or_not_found<T>(result: Result<T>) -> Result<()> {
    let harmless = ["already exists", "name not found"];
    match result {
        Err(error) if !harmless.iter().any(|text| error.to_string().contains(text)) => Err(error),
        _ => Ok(()),
    }
}

/// Returns the store connection settings with a manager's permissions. `etcd` is the external store
/// from the host's settings, if any.
pub(super) fn store_client_config_as_manager(
    state_dir: &Path,
    membership: &FabricMembership,
    etcd: Option<&SharedStoreConfig>,
) -> Result<SharedStoreConfig> {
    match etcd.filter(|_| membership.etcd.is_some()) {
        Some(remote) => membership.fill_in_fabric_etcd_credentials(state_dir, remote.clone()),
        None => membership.shared_store_config(state_dir, FabricFileName::ManagerCertificate),
    }
}

fn key_permission(kind: Type, key: Vec<u8>) -> Permission {
    Permission { perm_type: kind.into(), key, range_end: Vec::new() }
}

fn build_etcd_key_prefix_permission(kind: Type, prefix: Vec<u8>) -> Permission {
    Permission { perm_type: kind.into(), range_end: prefix_range_end(&prefix), key: prefix }
}

/// Every host reads all records, and writes the shared ones.
fn list_etcd_permissions_of_all_hosts() -> Vec<Permission> {
    let shared = [
        keys::all_addresses_prefix(),
        keys::networks_prefix(),
        service_announcement::SERVICES_KEY_PREFIX.into(),
    ];
    let mut permissions = vec![build_etcd_key_prefix_permission(Type::Read, keys::root_prefix())];
    permissions
        .extend(shared.map(|prefix| build_etcd_key_prefix_permission(Type::Readwrite, prefix)));
    permissions
}

fn list_host_specific_write_permissions(host: &str) -> Vec<Permission> {
    let (singles, prefixes) = keys::keys_writable_by_host(host);
    let singles = singles.map(|key| key_permission(Type::Write, key));
    let prefixes =
        prefixes.into_iter().map(|prefix| build_etcd_key_prefix_permission(Type::Write, prefix));
    prefixes.chain(singles).collect()
}

impl FabricAdminClient {
    pub(super) fn open(remote: &SharedStoreConfig, runs_own_store: bool) -> Result<Self> {
        let mut access = remote.access.clone();
        access.request_timeout = access.request_timeout.min(REQUEST_TIMEOUT);
        let kv = EtcdKv::open(&access)?.with_key_prefix(remote.prefix.as_str());
        // Each writing transaction also puts a marker key, so that its outcome can be looked up if
        // the response is lost. The marker `@managers` belongs to no host, so administrative writes
        // do not count as any host's writes.
        let kv = kv.with_txn_commit_marker_key(keys::host_last_write_key("@managers"));
        Ok(Self { kv, runs_own_store, renewed_roles: BTreeSet::new() })
    }

    /// Opens the store for a command. `action` is named in the error if this host is not a manager.
    pub fn open_for_command(ctx: &Context, action: &str) -> Result<Self> {
        let membership = ctx.membership.as_ref().ok_or_else(crate::not_in_fabric_error)?;

        if ctx.records.is_host_removed() {
            return Err(removed_hosts::host_removed_error().into_generic_failure());
        }
        // Without a manager's certificate, this host is no manager. It can still read the store, so
        // the error can name the hosts on which the command would work.
        if !FabricFileName::ManagerCertificate.path(&ctx.state_dir).exists() {
            let hosts = FabricHosts::read(ctx.records.kv()?)?;
            let managers = Vec::from_iter(hosts.managers());
            return Err(Error::failed(format!(
                "only a manager may {action}, and this host is not a manager"
            ))
            .with_hint(format!("run this on: {}", join_with_commas(&managers))));
        }

        let remote = store_client_config_as_manager(
            &ctx.state_dir,
            membership,
            ctx.records.shared_store_config(),
        )?;
        let admin =
            Self::open(&remote, membership.etcd.is_none()).map_err(add_fabric_status_hint)?;

        // Check for this host's removal explicitly, because a removed manager's credentials still
        // open the store.
        if let Some(key) = removed_hosts::read_own_public_key_digest(&ctx.state_dir)
            && admin.kv.get(&keys::removed_host_key(key))?.is_some()
        {
            return Err(removed_hosts::host_removed_error().into_generic_failure());
        }
        Ok(admin)
    }

    pub(super) fn read_fabric_record(&self) -> Result<FabricRecord> {
        fabric::read_fabric_record(&self.kv)?
            .ok_or_else(|| Error::failed("the store has lost the fabric's records"))
    }

    pub(super) fn read_hosts(&self) -> Result<FabricHosts> {
        FabricHosts::read(&self.kv)
    }

    /// Changes a record by compare-and-swap. Does nothing if the record does not exist.
    pub(super) fn update_record<T>(&self, key: &[u8], change: impl Fn(&mut T)) -> Result<()>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
    {
        update_record_with_cas(&self.kv, key, change)
    }

    fn create_etcd_role_with_permissions(
        &self,
        name: &str,
        permissions: Vec<Permission>,
    ) -> Result<()> {
        let role = pb::AuthRoleAddRequest { name: name.into() };
        ignore_exists_or_not_found(call_store_rpc!(self, auth.role_add(role)))?;

        self.grant_permissions(name, permissions)
    }

    fn grant_permissions(&self, role: &str, permissions: Vec<Permission>) -> Result<()> {
        for permission in permissions {
            let grant =
                pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(permission) };
            call_store_rpc!(self, auth.role_grant_permission(grant))?;
        }
        Ok(())
    }

    /// Grants `role` those of `permissions` that it lacks. Returns false if there is no such role.
    fn grant_missing_permissions(
        &self,
        role: &str,
        mut permissions: Vec<Permission>,
    ) -> Result<bool> {
        let request = pb::AuthRoleGetRequest { role: role.into() };
        let granted = match call_store_rpc!(self, auth.role_get(request)) {
            Ok(response) => response.perm,
            Err(error) => return ignore_exists_or_not_found::<()>(Err(error)).map(|()| false),
        };

        permissions.retain(|permission| !granted.contains(permission));
        self.grant_permissions(role, permissions)?;
        Ok(true)
    }

    /// Grants the prefixes that the release which admitted a host did not know. Checks each role
    /// once per connection, and never creates one, because its host may be being removed.
    pub(super) fn grant_missing_permissions_to_host_roles(
        &mut self,
        hosts: &FabricHosts,
    ) -> Result<()> {
        if !self.runs_own_store {
            return Ok(());
        }

        let own_roles =
            hosts.0.iter().map(|(name, (node, _))| (pki::store_user_name(node.key), Some(name)));
        for (role, host) in own_roles.chain([(HOSTS_ROLE.to_owned(), None)]) {
            if self.renewed_roles.contains(&role) {
                continue;
            }
            let permissions = match host {
                Some(name) => list_host_specific_write_permissions(name),
                None => list_etcd_permissions_of_all_hosts(),
            };
            if self.grant_missing_permissions(&role, permissions)? {
                self.renewed_roles.insert(role);
            }
        }
        Ok(())
    }

    fn add_user(&self, name: &str, roles: &[&str]) -> Result<()> {
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        ignore_exists_or_not_found(call_store_rpc!(self, auth.user_add(user)))?;

        for role in roles {
            let user = name.into();
            let role = (*role).into();
            let grant = pb::AuthUserGrantRoleRequest { user, role };
            call_store_rpc!(self, auth.user_grant_role(grant))?;
        }
        Ok(())
    }

    /// Enables authentication in a new store. Creates the root user, and the hosts' common role.
    pub(super) fn enable_auth(&self) -> Result<()> {
        self.create_etcd_role_with_permissions(HOSTS_ROLE, list_etcd_permissions_of_all_hosts())?;
        self.create_etcd_role_with_permissions(STORE_ROOT_USER, Vec::new())?;
        self.add_user(STORE_ROOT_USER, &[STORE_ROOT_USER])?;
        call_store_rpc!(self, auth.auth_enable(pb::AuthEnableRequest {})).map(drop)
    }

    /// Lets the host with public key digest `key` write its own records. Does nothing in an
    /// external etcd, and fails if the host has been removed meanwhile.
    pub(super) fn grant_host_access(&self, host: &str, key: HexBytes32) -> Result<()> {
        if !self.runs_own_store {
            return Ok(());
        }

        let user = pki::store_user_name(key);
        self.create_etcd_role_with_permissions(&user, list_host_specific_write_permissions(host))?;
        self.add_user(&user, &[HOSTS_ROLE, &user])?;

        // Recheck the node record to catch a concurrent removal. A removal deletes the node record
        // and then the user, so either it deletes the user added above, or this check sees the
        // record missing.
        let node: Option<fabric::NodeRecord> =
            fabric::get_and_decode_by_key(&self.kv, &keys::node_enrolment_key(host))?;
        if node.is_some_and(|node| node.key == key) {
            return Ok(());
        }
        self.revoke_host_access(key)?;
        Err(removed_hosts::host_removed_error())
    }

    /// Deletes the store user of the host with public key digest `key`. The store members then
    /// close that host's connections.
    pub(super) fn revoke_host_access(&self, key: HexBytes32) -> Result<()> {
        if !self.runs_own_store {
            return Ok(());
        }

        let name = pki::store_user_name(key);
        let role = pb::AuthRoleDeleteRequest { role: name.clone() };
        let user = pb::AuthUserDeleteRequest { name };
        ignore_exists_or_not_found(call_store_rpc!(self, auth.user_delete(user)))?;
        ignore_exists_or_not_found(call_store_rpc!(self, auth.role_delete(role)))
    }

    /// Makes the store members reject each removed host that may hold a manager's certificate.
    pub(super) fn revoke_removed_managers(&self, removed: &RemovedHosts) -> Result<()> {
        let holders = self.read_ca_record()?.holders;
        if !self.runs_own_store {
            return Ok(());
        }

        // `holders` lists the hosts that have been managers under the current certificate
        // authority. For each removed one, an empty role with a special name marks its key as
        // revoked.
        for key in removed.0.keys().filter(|key| holders.contains(key)) {
            let role = netpipe_store::local_member::revoked_key_marker_role_name(&key.to_string());
            self.create_etcd_role_with_permissions(&role, Vec::new())?;
        }
        Ok(())
    }

    /// Deletes all records of a host. Retries on conflicts, because the host's agent may still be
    /// shutting down.
    pub(super) fn delete_host_records(&self, registry: &Registry<'_>, host: &str) -> Result<()> {
        let delete_once = || {
            self.kv.delete(&keys::running_agent_key(host))?;
            registry.delete_host_records(host, &registry.list_records_if_host_is_stopped(host)?)
        };

        for _ in 0..MAX_CAS_ATTEMPTS {
            match delete_once() {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                result => return result,
            }
        }
        delete_once()
    }

    pub(super) fn list_members(&self) -> Result<Vec<pb::Member>> {
        let request = pb::MemberListRequest { linearizable: true };
        Ok(call_store_rpc!(self, cluster.member_list(request))?.members)
    }

    /// Adds a non-voting Raft member at the peer URL `url`, and returns its member ID.
    pub(super) fn add_learner(&self, url: String) -> Result<Option<u64>> {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
        let added = call_store_rpc!(self, cluster.member_add(request))?;
        Ok(added.member.map(|member| member.id))
    }

    pub(super) fn promote_member(&self, id: u64) -> Result<()> {
        let request = pb::MemberPromoteRequest { id };
        call_store_rpc!(self, cluster.member_promote(request)).map(drop)
    }

    pub(super) fn update_member_url(&self, id: u64, url: String) -> Result<()> {
        let peer_ur_ls = vec![url];
        let request = pb::MemberUpdateRequest { id, peer_ur_ls };
        call_store_rpc!(self, cluster.member_update(request)).map(drop)
    }

    pub(super) fn remove_member(&self, id: u64) -> Result<()> {
        call_store_rpc!(self, cluster.member_remove(pb::MemberRemoveRequest { id })).map(drop)
    }
}

/// Changes a record by compare-and-swap. Does nothing if the record does not exist.
pub(super) fn update_record_with_cas<T>(
    kv: &dyn netpipe_store::Kv,
    key: &[u8],
    change: impl Fn(&mut T),
) -> Result<()>
where
    T: serde::Serialize + serde::de::DeserializeOwned,
{
    for _ in 0..MAX_CAS_ATTEMPTS {
        let Some(pair) = kv.get(key)? else {
            return Ok(());
        };

        let mut record = decode(key, &pair.value)?;
        change(&mut record);
        let value = encode(&record)?;

        let if_unchanged = Txn::when([Compare::mod_revision_equals(key, pair.mod_revision)]);
        if value == pair.value || kv.txn(&if_unchanged.then([Op::put(key, value)]))?.succeeded {
            return Ok(());
        }
    }
    Err(too_many_conflicts_error())
}

pub(super) fn too_many_conflicts_error() -> Error {
    Error::failed("other hosts keep changing the fabric's records").with_hint("try again")
}

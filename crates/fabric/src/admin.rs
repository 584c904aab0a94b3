//! A manager's operations on the store: the hosts' users, and members.

use std::path::Path;
use std::time::Duration;

use crate::pki::{self, ROOT};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::records::membership::{File, Membership};
use netpipe_context::records::{removed, with_way_back};
use netpipe_context::{Context, Remote};
use netpipe_registry::fabric::{self, FabricRecord, Hosts};
use netpipe_registry::record::{decode, encode};
use netpipe_registry::{Registry, announced, keys, trust::Removed};
use netpipe_spec::{Hex32, listed};
use netpipe_store::etcd::EtcdKv;
use netpipe_store::proto::authpb::permission::Type;
use netpipe_store::proto::authpb::{Permission, UserAddOptions};
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::{Compare, Kv as _, Op, Txn, prefix_end};

/// The role with the permissions that every host has.
const HOSTS: &str = "hosts";

/// The request timeout for one member. A refused membership change is retried for three times as long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of attempts at a compare-and-swap.
pub(super) const TRIES: usize = 16;

pub struct Admin {
    pub(super) kv: EtcdKv,
    /// Whether the fabric runs the store. In an external etcd, netpipe manages no users or members.
    pub(super) has_members: bool,
}

/// Calls a gRPC method of the store.
macro_rules! call {
    ($admin:expr, $service:ident.$method:ident($request:expr)) => {{
        let request = $request;
        let done = $admin.kv.call(|to| {
            let request = request.clone();
            async move { to.$service().$method(request).await }
        });
        done.map_err(Error::from)
    }};
}

/// Ignores etcd's errors for creating what exists and deleting what does not.
fn idempotent<T>(done: Result<T>) -> Result<()> {
    let harmless = ["already exists", "name not found"];
    match done {
        Err(error) if !harmless.iter().any(|it| error.to_string().contains(it)) => Err(error),
        _ => Ok(()),
    }
}

/// The connection settings for the store, with a manager's permissions. `etcd` comes from the host's settings.
pub(super) fn remote(state_dir: &Path, own: &Membership, etcd: Option<&Remote>) -> Result<Remote> {
    match etcd.filter(|_| own.etcd.is_some()) {
        Some(remote) => Ok(remote.clone()),
        None => own.remote(state_dir, File::ManagerCertificate),
    }
}

impl Admin {
    pub(super) fn open(remote: &Remote, has_members: bool) -> Result<Self> {
        let mut access = remote.access.clone();
        access.request_timeout = access.request_timeout.min(REQUEST_TIMEOUT);
        let kv = EtcdKv::open(&access)?.within(remote.prefix.as_str());
        // No host has this name, so these writes move no host's mark.
        let kv = kv.marked(keys::mark("@managers"));
        Ok(Self { kv, has_members })
    }

    /// Opens the store for a command. `what` names the action in the error on a host that is no manager.
    pub fn for_command(ctx: &Context, what: &str) -> Result<Self> {
        let own = ctx.membership.as_ref().ok_or_else(crate::no_fabric)?;
        if ctx.records.is_removed() {
            return Err(removed::error().as_failed());
        }
        if !File::ManagerCertificate.path(&ctx.state_dir).exists() {
            let hosts = Hosts::read(ctx.records.kv()?)?;
            let managers = Vec::from_iter(hosts.managers());
            return Err(Error::failed(format!(
                "only a manager may {what}, and this host is not a manager"
            ))
            .hint(format!("run this on: {}", listed(&managers))));
        }
        let remote = remote(&ctx.state_dir, own, ctx.records.remote())?;
        let admin = Self::open(&remote, own.etcd.is_none()).map_err(with_way_back)?;
        // A manager's credentials still open the store after its removal.
        let removal = removed::own_key(&ctx.state_dir).map(|key| admin.kv.get(&keys::removal(key)));
        match removal.transpose()?.flatten() {
            Some(_) => Err(removed::error().as_failed()),
            None => Ok(admin),
        }
    }

    pub(super) fn fabric(&self) -> Result<FabricRecord> {
        fabric::record(&self.kv)?
            .ok_or_else(|| Error::failed("the store has lost the fabric's records"))
    }

    pub(super) fn hosts(&self) -> Result<Hosts> {
        Hosts::read(&self.kv)
    }

    /// Changes a record by compare-and-swap, if it is there.
    pub(super) fn change<T>(&self, key: &[u8], change: impl Fn(&mut T)) -> Result<()>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
    {
        change_in(&self.kv, key, change)
    }

    /// Adds a role with these permissions, each for a single key or a prefix.
    fn add_role(&self, name: &str, permissions: Vec<(Type, Vec<u8>, bool)>) -> Result<()> {
        let role = pb::AuthRoleAddRequest { name: name.into() };
        idempotent(call!(self, auth.role_add(role)))?;
        for (kind, key, is_prefix) in permissions {
            let range_end = if is_prefix {
                prefix_end(&key)
            } else {
                Vec::new()
            };
            let permission = Permission {
                perm_type: kind.into(),
                key,
                range_end,
            };
            let (name, perm) = (name.into(), Some(permission));
            let grant = pb::AuthRoleGrantPermissionRequest { name, perm };
            call!(self, auth.role_grant_permission(grant))?;
        }
        Ok(())
    }

    fn add_user(&self, name: &str, roles: &[&str]) -> Result<()> {
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        idempotent(call!(self, auth.user_add(user)))?;
        for role in roles {
            let (user, role) = (name.into(), (*role).into());
            let grant = pb::AuthUserGrantRoleRequest { user, role };
            call!(self, auth.user_grant_role(grant))?;
        }
        Ok(())
    }

    /// Enables authentication in a new store.
    pub(super) fn enable_auth(&self) -> Result<()> {
        let shared = [
            keys::all_addresses(),
            keys::networks(),
            announced::ADDRESSES.into(),
        ];
        let mut permissions = vec![(Type::Read, keys::all(), true)];
        permissions.extend(shared.map(|prefix| (Type::Readwrite, prefix, true)));
        self.add_role(HOSTS, permissions)?;
        self.add_role(ROOT, Vec::new())?;
        self.add_user(ROOT, &[ROOT])?;
        call!(self, auth.auth_enable(pb::AuthEnableRequest {})).map(drop)
    }

    /// Lets the host with that key write its own records.
    pub(super) fn grant(&self, host: &str, key: Hex32) -> Result<()> {
        if !self.has_members {
            return Ok(());
        }
        let (user, (singles, prefixes)) = (pki::user(key), keys::written_by(host));
        let singles = singles.map(|key| (Type::Write, key, false));
        let prefixes = prefixes.into_iter().map(|key| (Type::Write, key, true));
        self.add_role(&user, prefixes.chain(singles).collect())?;
        self.add_user(&user, &[HOSTS, &user])?;
        // A removal deletes the node and then the user, so one of the two sides sees the other's work.
        let node: Option<fabric::NodeRecord> = fabric::one(&self.kv, &keys::node(host))?;
        if node.is_some_and(|node| node.key == key) {
            return Ok(());
        }
        self.revoke(key).and(Err(removed::error()))
    }

    /// Deletes the user of the host with that key. The members then close the host's connections.
    pub(super) fn revoke(&self, key: Hex32) -> Result<()> {
        if !self.has_members {
            return Ok(());
        }
        let name = pki::user(key);
        let role = pb::AuthRoleDeleteRequest { role: name.clone() };
        let user = pb::AuthUserDeleteRequest { name };
        idempotent(call!(self, auth.user_delete(user)))?;
        idempotent(call!(self, auth.role_delete(role)))
    }

    /// Has the members refuse those of these removed hosts that may have a manager's certificate.
    pub(super) fn revoke_managers(&self, removed: &Removed) -> Result<()> {
        let holders = self.ca()?.holders;
        let mut keys = removed
            .0
            .keys()
            .filter(|key| self.has_members && holders.contains(key));
        keys.try_for_each(|key| {
            self.add_role(
                &netpipe_store::own_member::revocation(&key.to_string()),
                Vec::new(),
            )
        })
    }

    /// Frees all records of a host. Retries on conflicts, because its agent may still be shutting down.
    pub(super) fn retire(&self, registry: &Registry<'_>, host: &str) -> Result<()> {
        let retire = || {
            self.kv.delete(&keys::agent(host))?;
            registry.retire(host, &registry.estate(host)?)
        };
        for _ in 0..TRIES {
            match retire() {
                Err(error) if error.kind() == Kind::Conflict => {}
                done => return done,
            }
        }
        retire()
    }

    pub(super) fn members(&self) -> Result<Vec<pb::Member>> {
        let request = pb::MemberListRequest { linearizable: true };
        Ok(call!(self, cluster.member_list(request))?.members)
    }

    /// Adds a learner, and returns its id.
    pub(super) fn add_member(&self, url: String) -> Result<Option<u64>> {
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![url],
            is_learner: true,
        };
        let added = call!(self, cluster.member_add(request))?;
        Ok(added.member.map(|member| member.id))
    }

    pub(super) fn promote_member(&self, id: u64) -> Result<()> {
        let request = pb::MemberPromoteRequest { id };
        call!(self, cluster.member_promote(request)).map(drop)
    }

    pub(super) fn move_member(&self, id: u64, url: String) -> Result<()> {
        let peer_ur_ls = vec![url];
        let request = pb::MemberUpdateRequest { id, peer_ur_ls };
        call!(self, cluster.member_update(request)).map(drop)
    }

    pub(super) fn remove_member(&self, id: u64) -> Result<()> {
        call!(self, cluster.member_remove(pb::MemberRemoveRequest { id })).map(drop)
    }
}

/// Changes a record by compare-and-swap, if it is there.
pub(super) fn change_in<T>(
    kv: &dyn netpipe_store::Kv,
    key: &[u8],
    change: impl Fn(&mut T),
) -> Result<()>
where
    T: serde::Serialize + serde::de::DeserializeOwned,
{
    for _ in 0..TRIES {
        let Some(pair) = kv.get(key)? else {
            return Ok(());
        };
        let mut record = decode(key, &pair.value)?;
        change(&mut record);
        let value = encode(&record)?;
        let same = Txn::when([Compare::mod_revision(key, pair.mod_revision)]);
        if value == pair.value || kv.txn(&same.then([Op::put(key, value)]))?.succeeded {
            return Ok(());
        }
    }
    Err(too_many_conflicts())
}

pub(super) fn too_many_conflicts() -> Error {
    Error::failed("other hosts keep changing the fabric's records").hint("try again")
}

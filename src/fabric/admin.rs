//! The store as a manager sees it: tokens, the users of hosts, and members.

use std::path::Path;
use std::time::Duration;

use super::pki::{self, ROOT};
use super::token::Token;
use crate::error::{Error, Kind, Result};
use crate::ops::context::membership::{File, Membership};
use crate::ops::{Context, Remote};
use crate::registry::fabric::{self, FabricRecord, Hosts, NodeRecord, TokenRecord};
use crate::registry::lease::now;
use crate::registry::record::{VERSION, decode, encode};
use crate::registry::{Registry, keys, service};
use crate::spec::{Hex32, listed};
use netpipe_store::etcd::EtcdKv;
use netpipe_store::proto::authpb::{Permission, UserAddOptions, permission::Type};
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::{Compare, Kv as _, Op, Txn, prefix_end};

/// The role with what all hosts may do.
const HOSTS: &str = "hosts";

/// The time for one member. A refused change of members is repeated for three times as long.
const ANSWER: Duration = Duration::from_secs(3);

/// The attempts at a change that others may come between.
pub(super) const TRIES: usize = 16;

pub struct Admin {
    pub(super) kv: EtcdKv,
    /// Whether the store is the fabric's own. An etcd's users and members are its administrator's.
    pub(super) has_members: bool,
}

/// Makes a call of a service with a request.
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

/// etcd refuses what is so already.
fn or_so<T>(done: Result<T>) -> Result<()> {
    let is_so = |error: &Error| {
        ["already exists", "name not found"]
            .iter()
            .any(|it| error.to_string().contains(it))
    };
    match done {
        Err(error) if !is_so(&error) => Err(error),
        _ => Ok(()),
    }
}

/// The way to the store with a manager's rights. `etcd` is that of the host's settings.
pub(super) fn remote(state_dir: &Path, own: &Membership, etcd: Option<&Remote>) -> Result<Remote> {
    match etcd.filter(|_| own.etcd.is_some()) {
        Some(remote) => Ok(remote.clone()),
        None => own.remote(state_dir, File::ManagerCertificate),
    }
}

impl Admin {
    pub(super) fn open(remote: &Remote, has_members: bool) -> Result<Self> {
        let mut access = remote.access.clone();
        access.request_timeout = access.request_timeout.min(ANSWER);
        let kv = EtcdKv::open(&access)?.within(remote.prefix.as_str());
        // No host has this name, so no host's position moves.
        let kv = kv.marked(keys::mark("@managers"));
        Ok(Self { kv, has_members })
    }

    /// For a command on a manager. `what` it is to do is for the refusal elsewhere.
    pub fn of(ctx: &Context, what: &str) -> Result<Self> {
        let own = ctx.membership.as_ref().ok_or_else(super::no_fabric)?;
        if !File::ManagerCertificate.path(&ctx.state_dir).exists() {
            let managers: Vec<_> = Hosts::read(ctx.kv()?)?
                .managers()
                .map(String::from)
                .collect();
            return Err(
                Error::failed(format!("only a manager may {what}, and this host is none"))
                    .hint(format!("run this on: {}", listed(&managers))),
            );
        }
        Self::open(
            &remote(&ctx.state_dir, own, ctx.remote.as_ref())?,
            own.etcd.is_none(),
        )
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

    /// Makes a token, and forgets those that have expired.
    pub fn token(&self, seconds: u64, uses: Option<u32>) -> Result<Token> {
        for pair in self.kv.prefix(&keys::tokens())? {
            if decode::<TokenRecord>(&pair.key, &pair.value).is_ok_and(|it| it.expires < now()) {
                self.kv.delete(&pair.key)?;
            }
        }
        let fabric = self.fabric()?;
        let token = Token {
            fabric: fabric.id,
            secret: pki::random()?,
            expires: now() + seconds,
            port: fabric.control_port,
            managers: fabric.managers,
        };
        let (version, expires) = (VERSION, token.expires);
        let key = keys::token(Hex32::digest(&token.secret));
        self.kv.put(
            &key,
            &encode(&TokenRecord {
                version,
                expires,
                uses,
            })?,
        )?;
        Ok(token)
    }

    /// Adds a role with these rights, each to a single key or to a prefix.
    fn add_role(&self, name: &str, rights: Vec<(Type, Vec<u8>, bool)>) -> Result<()> {
        or_so(call!(
            self,
            auth.role_add(pb::AuthRoleAddRequest { name: name.into() })
        ))?;
        for (kind, key, is_prefix) in rights {
            let range_end = if is_prefix {
                prefix_end(&key)
            } else {
                Vec::new()
            };
            let (name, perm) = (
                name.into(),
                Some(Permission {
                    perm_type: kind.into(),
                    key,
                    range_end,
                }),
            );
            call!(
                self,
                auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name, perm })
            )?;
        }
        Ok(())
    }

    fn add_user(&self, name: &str, roles: &[&str]) -> Result<()> {
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        or_so(call!(self, auth.user_add(user)))?;
        for role in roles {
            let (user, role) = (name.into(), (*role).into());
            call!(
                self,
                auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role })
            )?;
        }
        Ok(())
    }

    /// Has a new store ask who calls.
    pub(super) fn require_users(&self) -> Result<()> {
        let shared = [
            keys::all_addresses(),
            keys::networks(),
            service::ADDRESSES.into(),
        ];
        let shared = shared.map(|prefix| (Type::Readwrite, prefix, true));
        self.add_role(
            HOSTS,
            [(Type::Read, keys::all(), true)]
                .into_iter()
                .chain(shared)
                .collect(),
        )?;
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
        self.add_user(&user, &[HOSTS, &user])
    }

    /// Takes a host out of the fabric, after `free` has dealt with its records. Its certificate is worthless
    /// from the first step on, and a repetition finishes what was begun. Returns whether it was in.
    pub fn expel(
        &self,
        host: &str,
        free: impl FnOnce(&Registry<'_>) -> Result<()>,
    ) -> Result<bool> {
        let node: Option<NodeRecord> = fabric::one(&self.kv, &keys::node(host))?;
        if let Some(node) = node.as_ref().filter(|_| self.has_members) {
            let (name, role) = (pki::user(node.key), pki::user(node.key));
            or_so(call!(
                self,
                auth.user_delete(pb::AuthUserDeleteRequest { name })
            ))?;
            or_so(call!(
                self,
                auth.role_delete(pb::AuthRoleDeleteRequest { role })
            ))?;
        }
        free(&Registry::new(&self.kv, ""))?;
        self.kv.txn(&Txn::all(
            [keys::node(host), keys::vtep(host)].map(Op::delete),
        ))?;
        Ok(node.is_some())
    }

    /// Frees all that a host has, whose agent may just be ending.
    pub(super) fn retire(&self, registry: &Registry<'_>, host: &str) -> Result<()> {
        let retire = || {
            self.kv.delete(&keys::agent(host))?;
            registry.retire(host, &registry.estate(host)?)
        };
        let mut outcomes = std::iter::repeat_with(retire).take(TRIES);
        let is_final =
            |done: &Result<()>| !done.as_ref().is_err_and(|it| it.kind() == Kind::Conflict);
        outcomes.find(is_final).unwrap_or_else(retire)
    }

    pub(super) fn members(&self) -> Result<Vec<pb::Member>> {
        let all = call!(
            self,
            cluster.member_list(pb::MemberListRequest { linearizable: true })
        )?;
        Ok(all.members)
    }

    /// Adds a learner, and returns its id.
    pub(super) fn add_member(&self, url: String) -> Result<Option<u64>> {
        let (peer_ur_ls, is_learner) = (vec![url], true);
        let added = call!(
            self,
            cluster.member_add(pb::MemberAddRequest {
                peer_ur_ls,
                is_learner
            })
        )?;
        Ok(added.member.map(|member| member.id))
    }

    pub(super) fn promote_member(&self, id: u64) -> Result<()> {
        call!(
            self,
            cluster.member_promote(pb::MemberPromoteRequest { id })
        )
        .map(drop)
    }

    pub(super) fn move_member(&self, id: u64, url: String) -> Result<()> {
        let peer_ur_ls = vec![url];
        call!(
            self,
            cluster.member_update(pb::MemberUpdateRequest { id, peer_ur_ls })
        )
        .map(drop)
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
    Err(overtaken())
}

pub(super) fn overtaken() -> Error {
    Error::failed("other hosts keep changing the fabric's records").hint("try again")
}

//! `netpipe kv role`

use clap::{Arg, Args, Subcommand, ValueEnum};

use super::json::base64;
use super::prelude::*;
use super::value::{Keys, quoted};
use netpipe_store::proto::authpb::Permission;
use netpipe_store::proto::authpb::permission::Type;
use netpipe_store::types::prefix_end;

/// Manage roles: permissions to read and write keys
///
/// A role has permissions for keys, and a user has roles. The role `root` has all permissions.
#[derive(Debug, Subcommand)]
pub enum Role {
    /// Create a role
    Add(Name),
    /// Delete a role
    Delete(Name),
    /// Show the permissions of a role
    Get(Name),
    /// List the roles
    List,
    /// Grant a permission to a role
    #[command(after_long_help = "\
Example:
  netpipe kv role grant-permission web readwrite config/web/ --prefix")]
    #[command(mut_args(told))]
    GrantPermission {
        /// The role
        role: String,
        /// The kind of permission
        #[arg(ignore_case = true)]
        permission: Kind,
        #[command(flatten)]
        keys: Keys,
    },
    /// Revoke a permission; specify the same keys as for `grant-permission`
    #[command(after_long_help = "\
Example:
  netpipe kv role revoke-permission web config/web/ --prefix")]
    #[command(mut_args(told))]
    RevokePermission {
        /// The role
        role: String,
        #[command(flatten)]
        keys: Keys,
    },
}

#[derive(Debug, Args)]
pub struct Name {
    /// The role
    role: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Kind {
    Read,
    Write,
    Readwrite,
}

/// The key range of a permission, which always has a first key.
fn interval(keys: Keys) -> (Vec<u8>, Vec<u8>) {
    match keys.span() {
        (key, end) if key.is_empty() => (vec![0], end),
        interval => interval,
    }
}

/// The help texts for keys, as a permission needs them.
fn told(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "key" => arg.help("The key, or the first of a range"),
        _ => arg,
    }
}

impl Role {
    pub async fn run(self, remote: Remote, printer: Printer<'_>) -> Result<()> {
        match self {
            Self::Add(Name { role }) => {
                let request = pb::AuthRoleAddRequest { name: role.clone() };
                let header = rpc!(remote.call(auth.role_add(request)))?.header;
                let text = format!("Role {role} created");
                printer.print(&Done::new(header, text, named(&role)))
            }
            Self::Delete(Name { role }) => {
                let request = pb::AuthRoleDeleteRequest { role: role.clone() };
                let header = rpc!(remote.call(auth.role_delete(request)))?.header;
                let text = format!("Role {role} deleted");
                printer.print(&Done::new(header, text, named(&role)))
            }
            Self::Get(Name { role }) => printer.print(&get(&remote, role).await?),
            Self::List => {
                let request = pb::AuthRoleListRequest {};
                printer.print(&rpc!(remote.call(auth.role_list(request)))?)
            }
            Self::GrantPermission {
                role,
                permission,
                keys,
            } => grant(&remote, role, permission, keys, printer).await,
            Self::RevokePermission { role, keys } => revoke(&remote, role, keys, printer).await,
        }
    }
}

fn named(role: &str) -> Json {
    object! { "role": role }
}

async fn grant(
    remote: &Remote,
    role: String,
    permission: Kind,
    keys: Keys,
    printer: Printer<'_>,
) -> Result<()> {
    let kind = match permission {
        Kind::Read => Type::Read,
        Kind::Write => Type::Write,
        Kind::Readwrite => Type::Readwrite,
    };
    let (key, range_end) = interval(keys);
    let perm = Permission {
        perm_type: kind.into(),
        key,
        range_end,
    };
    let json = named(&role).and(object! { "permission": own(&perm) });
    let request = pb::AuthRoleGrantPermissionRequest {
        name: role.clone(),
        perm: Some(perm),
    };
    let header = rpc!(remote.call(auth.role_grant_permission(request)))?.header;
    printer.print(&Done::new(header, format!("Role {role} updated"), json))
}

async fn revoke(remote: &Remote, role: String, keys: Keys, printer: Printer<'_>) -> Result<()> {
    let (key, range_end) = interval(keys);
    let shown = String::from_utf8_lossy(&key).into_owned();
    let of = match range_end.as_slice() {
        [] => format!("key {shown}"),
        [0] => format!("range [{shown}, <open ended>"),
        end => format!("range [{shown}, {})", String::from_utf8_lossy(end)),
    };
    let json = named(&role).and(range(&key, &range_end));
    let text = format!("Permission of {of} is revoked from role {role}");
    let request = pb::AuthRoleRevokePermissionRequest {
        role,
        key,
        range_end,
    };
    let header = rpc!(remote.call(auth.role_revoke_permission(request)))?.header;
    printer.print(&Done::new(header, text, json))
}

/// A role and its permissions.
pub struct Described {
    name: String,
    response: pb::AuthRoleGetResponse,
}

pub async fn get(remote: &Remote, name: String) -> Result<Described> {
    let request = pb::AuthRoleGetRequest { role: name.clone() };
    let response = rpc!(remote.call(auth.role_get(request)))?;
    Ok(Described { name, response })
}

fn range(key: &[u8], end: &[u8]) -> Json {
    let end = Json::bytes("range_end", "range_end_base64", end);
    Json::bytes("key", "key_base64", key).and(end)
}

/// A permission as netpipe's JSON has it.
fn own(permission: &Permission) -> Json {
    object! { "type": permission.perm_type().as_str_name().to_lowercase() }
        .and(range(&permission.key, &permission.range_end))
}

impl Described {
    fn lists(&self, page: &mut Page, title: &str, kind: Type) {
        page.line(title);
        if self.name == "root" && self.response.perm.is_empty() {
            return page.line("\t[, <open ended>");
        }
        for permission in &self.response.perm {
            if [kind, Type::Readwrite].contains(&permission.perm_type()) {
                page.line(line(permission));
            }
        }
    }
}

fn line(permission: &Permission) -> String {
    let Permission { key, range_end, .. } = permission;
    let [first, end] = [key, range_end].map(|bytes| String::from_utf8_lossy(bytes));
    let mut line = match range_end.as_slice() {
        [] => return format!("\t{first}"),
        [0] => format!("\t[{first}, <open ended>"),
        _ => format!("\t[{first}, {end})"),
    };
    if !key.is_empty() && prefix_end(key) == *range_end {
        line += &format!(" (prefix {first})");
    }
    line
}

impl Answer for Described {
    fn simple(&self, page: &mut Page) {
        page.line(format!("Role {}", self.name));
        self.lists(page, "KV Read:", Type::Read);
        self.lists(page, "KV Write:", Type::Write);
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.response.header);
        for permission in &self.response.perm {
            // With two blanks, as etcdctl has it.
            page.line(format!(
                "\"PermType\" :  {}",
                permission.perm_type().as_str_name()
            ));
            page.field("Key", quoted(&permission.key));
            page.field("RangeEnd", quoted(&permission.range_end));
        }
    }

    fn etcd(&self, _hex: bool) -> Json {
        let permissions = self.response.perm.iter().map(|permission| {
            let (key, end) = (base64(&permission.key), base64(&permission.range_end));
            let kind = i64::from(permission.perm_type);
            object! { "permType": kind, "key": key, "range_end": end }.set()
        });
        headed(
            self.response.header,
            object! { "perm": Json::list(permissions) },
        )
    }

    fn json(&self) -> Json {
        let permissions = self.response.perm.iter().map(own);
        named(&self.name).and(object! { "permissions": Json::list(permissions) })
    }
}

impl Answer for pb::AuthRoleListResponse {
    fn simple(&self, page: &mut Page) {
        self.roles.iter().for_each(|role| page.line(role));
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        let roles = self.roles.iter();
        let roles: String = roles
            .map(|role| format!(" {}", quoted(role.as_bytes())))
            .collect();
        page.line(format!("\"Roles\" :{roles}"));
    }

    fn etcd(&self, _hex: bool) -> Json {
        headed(self.header, self.json())
    }

    fn json(&self) -> Json {
        object! { "roles": Json::list(&self.roles) }
    }
}

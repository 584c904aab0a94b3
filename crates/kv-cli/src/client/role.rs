//! `netpipe kv role`: manages roles and their permissions to read and write keys.
//!
//! As everywhere in etcd's API, a range is a first key and an end, where an empty end means that
//! one key, and a zero byte means no upper bound.

use clap::{Arg, Args, Subcommand, ValueEnum};

use super::json::encode_base64;
use super::prelude::*;
use super::value_format::{KeyRangeArgs, format_go_quoted};
use netpipe_store::proto::authpb::Permission;
use netpipe_store::proto::authpb::permission::Type;
use netpipe_store::types::prefix_range_end;

/// Manage roles: permissions to read and write keys
///
/// A role has permissions for keys, and a user has roles. The role `root` has all permissions.
#[derive(Debug, Subcommand)]
pub enum RoleSubcommand {
    /// Create a role
    Add(RoleNameArgs),
    /// Delete a role
    Delete(RoleNameArgs),
    /// Show the permissions of a role
    Get(RoleNameArgs),
    /// List the roles
    List,
    /// Grant a permission to a role
    #[command(after_long_help = "\
Example:
  netpipe kv role grant-permission web readwrite config/web/ --prefix")]
    #[command(mut_args(override_key_arg_help))]
    GrantPermission {
        /// The role
        role: String,
        /// The kind of permission
        #[arg(ignore_case = true)]
        permission: PermissionTypeArg,
        #[command(flatten)]
        keys: KeyRangeArgs,
    },
    /// Revoke a permission; specify the same keys as for `grant-permission`
    #[command(after_long_help = "\
Example:
  netpipe kv role revoke-permission web config/web/ --prefix")]
    #[command(mut_args(override_key_arg_help))]
    RevokePermission {
        /// The role
        role: String,
        #[command(flatten)]
        keys: KeyRangeArgs,
    },
}

#[derive(Debug, Args)]
pub struct RoleNameArgs {
    /// The role
    role: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum PermissionTypeArg {
    Read,
    Write,
    Readwrite,
}

/// Returns the key range of a permission. An empty start key becomes the zero byte, because a
/// permission must have a start key.
fn keys_to_permission_range(keys: KeyRangeArgs) -> (Vec<u8>, Vec<u8>) {
    match keys.into_key_range() {
        (key, end) if key.is_empty() => (vec![0], end),
        range => range,
    }
}

/// Replaces the help text of the `key` argument with one that suits a permission.
fn override_key_arg_help(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "key" => arg.help("The key, or the first of a range"),
        _ => arg,
    }
}

impl RoleSubcommand {
    pub async fn run(self, remote: KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        match self {
            Self::Add(RoleNameArgs { role }) => {
                let request = pb::AuthRoleAddRequest { name: role.clone() };
                let header = call_rpc!(remote.call_at_most_once(auth.role_add(request)))?.header;
                let text = format!("Role {role} created");
                printer.print(&SuccessMessage::new(header, text, role_name_to_json(&role)))
            }
            Self::Delete(RoleNameArgs { role }) => {
                let request = pb::AuthRoleDeleteRequest { role: role.clone() };
                let header = call_rpc!(remote.call_at_most_once(auth.role_delete(request)))?.header;
                let text = format!("Role {role} deleted");
                printer.print(&SuccessMessage::new(header, text, role_name_to_json(&role)))
            }
            Self::Get(RoleNameArgs { role }) => {
                printer.print(&fetch_role_with_permissions(&remote, role).await?)
            }
            Self::List => {
                let request = pb::AuthRoleListRequest {};
                printer.print(&call_rpc!(remote.call_at_most_once(auth.role_list(request)))?)
            }
            Self::GrantPermission { role, permission, keys } => {
                grant_permission(&remote, role, permission, keys, printer).await
            }
            Self::RevokePermission { role, keys } => {
                revoke_permission(&remote, role, keys, printer).await
            }
        }
    }
}

fn role_name_to_json(role: &str) -> OrderedJson {
    json_object! { "role": role }
}

async fn grant_permission(
    remote: &KvServerConnection,
    role: String,
    permission: PermissionTypeArg,
    keys: KeyRangeArgs,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let kind = match permission {
        PermissionTypeArg::Read => Type::Read,
        PermissionTypeArg::Write => Type::Write,
        PermissionTypeArg::Readwrite => Type::Readwrite,
    };
    let (key, range_end) = keys_to_permission_range(keys);
    let perm = Permission { perm_type: kind.into(), key, range_end };

    let json = role_name_to_json(&role)
        .with_fields(json_object! { "permission": permission_to_json(&perm) });
    let request = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(perm) };
    let header = call_rpc!(remote.call_at_most_once(auth.role_grant_permission(request)))?.header;
    printer.print(&SuccessMessage::new(header, format!("Role {role} updated"), json))
}

async fn revoke_permission(
    remote: &KvServerConnection,
    role: String,
    keys: KeyRangeArgs,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let (key, range_end) = keys_to_permission_range(keys);
    let key_text = String::from_utf8_lossy(&key).into_owned();
    let description = match range_end.as_slice() {
        [] => format!("key {key_text}"),
        [0] => format!("range [{key_text}, <open ended>"),
        end => format!("range [{key_text}, {})", String::from_utf8_lossy(end)),
    };

    let json = role_name_to_json(&role).with_fields(key_range_to_json(&key, &range_end));
    let text = format!("Permission of {description} is revoked from role {role}");
    let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
    let header = call_rpc!(remote.call_at_most_once(auth.role_revoke_permission(request)))?.header;
    printer.print(&SuccessMessage::new(header, text, json))
}

pub struct RoleGetOutput {
    name: String,
    response: pb::AuthRoleGetResponse,
}

pub async fn fetch_role_with_permissions(
    remote: &KvServerConnection,
    name: String,
) -> Result<RoleGetOutput> {
    let request = pb::AuthRoleGetRequest { role: name.clone() };
    let response = call_rpc!(remote.call_at_most_once(auth.role_get(request)))?;
    Ok(RoleGetOutput { name, response })
}

fn key_range_to_json(key: &[u8], end: &[u8]) -> OrderedJson {
    let end = OrderedJson::text_or_base64_field("range_end", "range_end_base64", end);
    OrderedJson::text_or_base64_field("key", "key_base64", key).with_fields(end)
}

fn permission_to_json(permission: &Permission) -> OrderedJson {
    json_object! { "type": permission.perm_type().as_str_name().to_lowercase() }
        .with_fields(key_range_to_json(&permission.key, &permission.range_end))
}

impl RoleGetOutput {
    fn write_permission_section(&self, output: &mut OutputBuffer, title: &str, kind: Type) {
        output.push_line(title);
        // The role `root` may do everything without having any permission stored, so it is shown
        // with a range that covers all keys.
        if self.name == "root" && self.response.perm.is_empty() {
            return output.push_line("\t[, <open ended>");
        }
        for permission in &self.response.perm {
            if [kind, Type::Readwrite].contains(&permission.perm_type()) {
                output.push_line(format_permission_range(permission));
            }
        }
    }
}

fn format_permission_range(permission: &Permission) -> String {
    let Permission { key, range_end, .. } = permission;
    let [first, end] = [key, range_end].map(|bytes| String::from_utf8_lossy(bytes));
    let mut line = match range_end.as_slice() {
        [] => return format!("\t{first}"),
        [0] => format!("\t[{first}, <open ended>"),
        _ => format!("\t[{first}, {end})"),
    };
    if !key.is_empty() && prefix_range_end(key) == *range_end {
        line += &format!(" (prefix {first})");
    }
    line
}

impl PrintableResponse for RoleGetOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(format!("Role {}", self.name));
        self.write_permission_section(output, "KV Read:", Type::Read);
        self.write_permission_section(output, "KV Write:", Type::Write);
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.response.header);
        for permission in &self.response.perm {
            // The two spaces after the colon match etcdctl's output.
            output.push_line(format!("\"PermType\" :  {}", permission.perm_type().as_str_name()));
            output.push_field("Key", format_go_quoted(&permission.key));
            output.push_field("RangeEnd", format_go_quoted(&permission.range_end));
        }
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let permissions = self.response.perm.iter().map(|permission| {
            let key = encode_base64(&permission.key);
            let end = encode_base64(&permission.range_end);
            let kind = i64::from(permission.perm_type);
            json_object! { "permType": kind, "key": key, "range_end": end }.without_default_fields()
        });
        json_with_header(
            self.response.header,
            json_object! { "perm": OrderedJson::from_items(permissions) },
        )
    }

    fn to_json(&self) -> OrderedJson {
        let permissions = self.response.perm.iter().map(permission_to_json);
        role_name_to_json(&self.name)
            .with_fields(json_object! { "permissions": OrderedJson::from_items(permissions) })
    }
}

impl PrintableResponse for pb::AuthRoleListResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for role in &self.roles {
            output.push_line(role);
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        let roles: String = self
            .roles
            .iter()
            .map(|role| format!(" {}", format_go_quoted(role.as_bytes())))
            .collect();
        output.push_line(format!("\"Roles\" :{roles}"));
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        json_with_header(self.header, self.to_json())
    }

    fn to_json(&self) -> OrderedJson {
        json_object! { "roles": OrderedJson::from_items(&self.roles) }
    }
}

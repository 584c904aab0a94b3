//! `netpipe kv user`: manages users, their passwords and their roles.
//!
//! These are the users of an etcd-compatible cluster, not of the host. The messages are worded as
//! in etcdctl.

use clap::{ArgAction, Args, Subcommand};

use super::prelude::*;
use super::{password, role};
use netpipe_store::proto::authpb::UserAddOptions;

/// Manage users
///
/// A user logs in with a password or with a certificate that has the user's name. The
/// permissions come from the user's roles.
#[derive(Debug, Subcommand)]
pub enum UserSubcommand {
    /// Create a user
    ///
    /// netpipe prompts for the password twice, unless you pass it in an option or in the argument.
    #[command(after_long_help = "\
Examples:
  netpipe kv user add alice
  netpipe kv user add host-a --no-password
  netpipe kv user add alice --interactive=false <password-file")]
    Add {
        /// The user, as NAME or NAME:PASSWORD
        name: String,
        /// The password
        #[arg(long, value_name = "PASSWORD", conflicts_with = "no_password")]
        new_user_password: Option<String>,
        /// Create a user without a password, who logs in with a certificate
        #[arg(long)]
        no_password: bool,
        #[command(flatten)]
        password_source: PasswordSourceArgs,
    },
    /// Delete a user
    Delete {
        /// The user
        name: String,
    },
    /// Show the roles of a user
    Get {
        /// The user
        name: String,
        /// Show the permissions of the roles too
        #[arg(long)]
        detail: bool,
    },
    /// List the users
    List,
    /// Change a user's password
    Passwd {
        /// The user
        name: String,
        #[command(flatten)]
        password_source: PasswordSourceArgs,
    },
    /// Grant a role to a user
    #[command(after_long_help = "\
Example:
  netpipe kv user grant-role alice web")]
    GrantRole {
        /// The user
        name: String,
        /// The role
        role: String,
    },
    /// Revoke a user's role
    #[command(after_long_help = "\
Example:
  netpipe kv user revoke-role alice web")]
    RevokeRole {
        /// The user
        name: String,
        /// The role
        role: String,
    },
}

/// The source of a password.
#[derive(Debug, Args)]
pub struct PasswordSourceArgs {
    /// Prompt for the password twice in the terminal; `false` reads the first line of stdin instead
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    interactive: bool,
}

impl PasswordSourceArgs {
    fn read_password(&self, account: &str) -> Result<String> {
        if self.interactive {
            password::prompt_and_confirm(account)
        } else {
            password::read_from_stdin()
        }
    }
}

impl UserSubcommand {
    pub async fn run(self, remote: KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        let remote = &remote;
        match self {
            Self::Add { name, new_user_password, no_password, password_source } => {
                let (name, password) = if no_password {
                    (name, String::new())
                } else if let Some(password) = new_user_password {
                    (name, password)
                } else {
                    split_user_and_password_or_prompt(name, &password_source)?
                };
                printer.print(&add_user(remote, &name, password, no_password).await?)
            }
            Self::Passwd { name, password_source } => {
                let password = password_source.read_password(&name)?;
                printer.print(&change_password(remote, &name, password).await?)
            }
            Self::Get { name, detail } => fetch_and_print_user(remote, name, detail, printer).await,
            Self::Delete { name } => printer.print(&delete_user(remote, name).await?),
            Self::GrantRole { name, role } => printer.print(&grant_role(remote, name, role).await?),
            Self::RevokeRole { name, role } => {
                printer.print(&revoke_role(remote, name, role).await?)
            }
            Self::List => {
                let request = pb::AuthUserListRequest {};
                let users = call_rpc!(remote.call_at_most_once(auth.user_list(request)))?;
                printer.print(&users)
            }
        }
    }
}

async fn add_user(
    remote: &KvServerConnection,
    name: &str,
    password: String,
    no_password: bool,
) -> Result<SuccessMessage> {
    let request = pb::AuthUserAddRequest {
        name: name.to_owned(),
        password,
        options: Some(UserAddOptions { no_password }),
        hashed_password: String::new(),
    };
    let header = call_rpc!(remote.call_at_most_once(auth.user_add(request)))?.header;
    let text = format!("User {name} created");
    Ok(SuccessMessage::new(header, text, user_name_to_json(name)))
}

async fn change_password(
    remote: &KvServerConnection,
    name: &str,
    password: String,
) -> Result<SuccessMessage> {
    let request = pb::AuthUserChangePasswordRequest {
        password,
        name: name.to_owned(),
        hashed_password: String::new(),
    };
    let header = call_rpc!(remote.call_at_most_once(auth.user_change_password(request)))?.header;
    Ok(SuccessMessage::new(header, "Password updated", user_name_to_json(name)))
}

async fn delete_user(remote: &KvServerConnection, name: String) -> Result<SuccessMessage> {
    let text = format!("User {name} deleted");
    let json = user_name_to_json(&name);
    let request = pb::AuthUserDeleteRequest { name };
    let header = call_rpc!(remote.call_at_most_once(auth.user_delete(request)))?.header;
    Ok(SuccessMessage::new(header, text, json))
}

async fn grant_role(
    remote: &KvServerConnection,
    name: String,
    role: String,
) -> Result<SuccessMessage> {
    let text = format!("Role {role} is granted to user {name}");
    let json = user_name_to_json(&name).with_fields(json_object! { "role": &role });
    let request = pb::AuthUserGrantRoleRequest { user: name, role };
    let header = call_rpc!(remote.call_at_most_once(auth.user_grant_role(request)))?.header;
    Ok(SuccessMessage::new(header, text, json))
}

async fn revoke_role(
    remote: &KvServerConnection,
    name: String,
    role: String,
) -> Result<SuccessMessage> {
    let text = format!("Role {role} is revoked from user {name}");
    let json = user_name_to_json(&name).with_fields(json_object! { "role": &role });
    let request = pb::AuthUserRevokeRoleRequest { name, role };
    let header = call_rpc!(remote.call_at_most_once(auth.user_revoke_role(request)))?.header;
    Ok(SuccessMessage::new(header, text, json))
}

fn user_name_to_json(user: &str) -> OrderedJson {
    json_object! { "user": user }
}

fn split_user_and_password_or_prompt(
    account: String,
    password_source: &PasswordSourceArgs,
) -> Result<(String, String)> {
    match account.split_once(':') {
        Some(("", _)) => Err(Error::usage("the user's name is empty")),
        Some((name, password)) => Ok((name.to_owned(), password.to_owned())),
        None => {
            let password = password_source.read_password(&account)?;
            Ok((account, password))
        }
    }
}

async fn fetch_and_print_user(
    remote: &KvServerConnection,
    name: String,
    detail: bool,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let request = pb::AuthUserGetRequest { name: name.clone() };
    let response = call_rpc!(remote.call_at_most_once(auth.user_get(request)))?;

    let mut role_details = None;
    if detail {
        let mut roles = Vec::new();
        for role in &response.roles {
            roles.push(role::fetch_role_with_permissions(remote, role.clone()).await?);
        }
        role_details = Some(roles);
    }

    printer.print(&UserGetOutput { name, response, role_details })
}

struct UserGetOutput {
    name: String,
    response: pb::AuthUserGetResponse,
    role_details: Option<Vec<role::RoleGetOutput>>,
}

impl PrintableResponse for UserGetOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(format!("User: {}", self.name));
        if let Some(roles) = &self.role_details {
            for role in roles {
                output.push_line("");
                role.write_simple_format(output);
            }
            return;
        }
        let role_names: String =
            self.response.roles.iter().map(|role| format!(" {role}")).collect();
        output.push_line(format!("Roles:{role_names}"));
    }

    /// Returns the JSON in etcdctl's form, which has the roles' names even with `--detail`.
    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let roles = OrderedJson::from_items(&self.response.roles);
        json_with_header(self.response.header, json_object! { "roles": roles })
    }

    fn to_json(&self) -> OrderedJson {
        let roles = match &self.role_details {
            Some(roles) => OrderedJson::from_items(roles.iter().map(PrintableResponse::to_json)),
            None => OrderedJson::from_items(&self.response.roles),
        };
        user_name_to_json(&self.name).with_fields(json_object! { "roles": roles })
    }
}

impl PrintableResponse for pb::AuthUserListResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for user in &self.users {
            output.push_line(user);
        }
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        json_with_header(self.header, self.to_json())
    }

    fn to_json(&self) -> OrderedJson {
        json_object! { "users": OrderedJson::from_items(&self.users) }
    }
}

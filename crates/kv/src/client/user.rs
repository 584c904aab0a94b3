//! `netpipe kv user`

use clap::{ArgAction, Args, Subcommand};

use super::prelude::*;
use super::{password, role};
use netpipe_store::proto::authpb::UserAddOptions;

/// Manage users
///
/// A user logs in with a password or with a certificate that has the user's name. The
/// permissions come from the user's roles.
#[derive(Debug, Subcommand)]
pub enum User {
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
        how: How,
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
        how: How,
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
pub struct How {
    /// Prompt for the password twice in the terminal; `false` reads the first line of stdin instead
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    interactive: bool,
}

impl How {
    fn ask(&self, account: &str) -> Result<String> {
        match self.interactive {
            true => password::ask_twice(account),
            false => password::from_stdin(),
        }
    }
}

impl User {
    pub async fn run(self, remote: Remote, printer: Printer<'_>) -> Result<()> {
        match self {
            Self::Add {
                name,
                new_user_password,
                no_password,
                how,
            } => {
                let (name, password) = match (no_password, new_user_password) {
                    (true, _) => (name, String::new()),
                    (false, Some(password)) => (name, password),
                    (false, None) => divided(name, &how)?,
                };
                let request = pb::AuthUserAddRequest {
                    name: name.clone(),
                    password,
                    options: Some(UserAddOptions { no_password }),
                    hashed_password: String::new(),
                };
                let header = rpc!(remote.call(auth.user_add(request)))?.header;
                let text = format!("User {name} created");
                printer.print(&Done::new(header, text, named(&name)))
            }
            Self::Passwd { name, how } => {
                let request = pb::AuthUserChangePasswordRequest {
                    password: how.ask(&name)?,
                    name: name.clone(),
                    hashed_password: String::new(),
                };
                let header = rpc!(remote.call(auth.user_change_password(request)))?.header;
                printer.print(&Done::new(header, "Password updated", named(&name)))
            }
            Self::Get { name, detail } => get(&remote, name, detail, printer).await,
            other => other.change(&remote, printer).await,
        }
    }

    /// Runs the subcommands that need no password.
    async fn change(self, remote: &Remote, printer: Printer<'_>) -> Result<()> {
        let (header, text, json) = match self {
            Self::Delete { name } => {
                let (text, json) = (format!("User {name} deleted"), named(&name));
                let request = pb::AuthUserDeleteRequest { name };
                let header = rpc!(remote.call(auth.user_delete(request)))?.header;
                (header, text, json)
            }
            Self::GrantRole { name, role } => {
                let text = format!("Role {role} is granted to user {name}");
                let json = named(&name).and(object! { "role": &role });
                let request = pb::AuthUserGrantRoleRequest { user: name, role };
                let header = rpc!(remote.call(auth.user_grant_role(request)))?.header;
                (header, text, json)
            }
            Self::RevokeRole { name, role } => {
                let text = format!("Role {role} is revoked from user {name}");
                let json = named(&name).and(object! { "role": &role });
                let request = pb::AuthUserRevokeRoleRequest { name, role };
                let header = rpc!(remote.call(auth.user_revoke_role(request)))?.header;
                (header, text, json)
            }
            _ => {
                let request = pb::AuthUserListRequest {};
                return printer.print(&rpc!(remote.call(auth.user_list(request)))?);
            }
        };
        printer.print(&Done::new(header, text, json))
    }
}

fn named(user: &str) -> Json {
    object! { "user": user }
}

/// The name and the password of NAME:PASSWORD; asks for the password of a NAME alone.
fn divided(account: String, how: &How) -> Result<(String, String)> {
    match account.split_once(':') {
        Some(("", _)) => Err(Error::usage("the user's name is empty")),
        Some((name, password)) => Ok((name.to_owned(), password.to_owned())),
        None => {
            let password = how.ask(&account)?;
            Ok((account, password))
        }
    }
}

async fn get(remote: &Remote, name: String, detail: bool, printer: Printer<'_>) -> Result<()> {
    let request = pb::AuthUserGetRequest { name: name.clone() };
    let response = rpc!(remote.call(auth.user_get(request)))?;
    let mut roles = Vec::new();
    if detail {
        for role in &response.roles {
            roles.push(role::get(remote, role.clone()).await?);
        }
    }
    printer.print(&Described {
        name,
        response,
        roles: detail.then_some(roles),
    })
}

/// A user, with its roles if they were requested.
struct Described {
    name: String,
    response: pb::AuthUserGetResponse,
    roles: Option<Vec<role::Described>>,
}

impl Answer for Described {
    fn simple(&self, page: &mut Page) {
        page.line(format!("User: {}", self.name));
        if let Some(roles) = &self.roles {
            for role in roles {
                page.line("");
                role.simple(page);
            }
            return;
        }
        let names = self.response.roles.iter();
        let names: String = names.map(|role| format!(" {role}")).collect();
        page.line(format!("Roles:{names}"));
    }

    fn etcd(&self, _hex: bool) -> Json {
        let roles = Json::list(&self.response.roles);
        headed(self.response.header, object! { "roles": roles })
    }

    fn json(&self) -> Json {
        let roles = match &self.roles {
            Some(roles) => Json::list(roles.iter().map(Answer::json)),
            None => Json::list(&self.response.roles),
        };
        named(&self.name).and(object! { "roles": roles })
    }
}

impl Answer for pb::AuthUserListResponse {
    fn simple(&self, page: &mut Page) {
        self.users.iter().for_each(|user| page.line(user));
    }

    fn etcd(&self, _hex: bool) -> Json {
        headed(self.header, self.json())
    }

    fn json(&self) -> Json {
        object! { "users": Json::list(&self.users) }
    }
}

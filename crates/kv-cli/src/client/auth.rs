//! `netpipe kv auth`: enables and disables authentication, and shows its status.
//!
//! An etcd-compatible server refuses to enable authentication unless the user `root` has the role
//! `root`, since nobody could administer it otherwise. `enable` saves the user that step: if the
//! server complains about the role, it creates and grants the role, and tries again.

use clap::Subcommand;

use super::prelude::*;

/// Enable or disable authentication
#[derive(Debug, Subcommand)]
pub enum AuthSubcommand {
    /// Require clients to log in, and restrict them to the permissions of their roles
    ///
    /// The user `root` must exist. It gets the role `root`, which is created if it is missing.
    #[command(after_long_help = "\
Example:
  netpipe kv user add root
  netpipe kv auth enable")]
    Enable,
    /// Let every client read and change everything
    Disable,
    /// Show whether authentication is on
    Status,
}

impl AuthSubcommand {
    pub async fn run(self, remote: KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        match self {
            Self::Enable => ensure_root_role_and_enable(&remote, printer).await,
            Self::Disable => {
                let response = call_rpc!(
                    remote.call_at_most_once(auth.auth_disable(pb::AuthDisableRequest {}))
                )?;
                let json = json_object! { "enabled": false };
                printer.print(&SuccessMessage::new(
                    response.header,
                    "Authentication Disabled",
                    json,
                ))
            }
            Self::Status => printer.print(&call_rpc!(
                remote.call_at_most_once(auth.auth_status(pb::AuthStatusRequest {}))
            )?),
        }
    }
}

async fn ensure_root_role_and_enable(
    remote: &KvServerConnection,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let enable = || async {
        call_rpc!(remote.call_at_most_once(auth.auth_enable(pb::AuthEnableRequest {})))
    };
    let response = match enable().await {
        Err(error) if is_missing_root_role_error(&error) => {
            create_and_grant_root_role(remote).await?;
            enable().await?
        }
        response => response?,
    };

    let json = json_object! { "enabled": true };
    printer.print(&SuccessMessage::new(response.header, "Authentication Enabled", json))
}

async fn create_and_grant_root_role(remote: &KvServerConnection) -> Result<()> {
    let name = || "root".to_owned();
    let added =
        call_rpc!(remote.call_at_most_once(auth.role_add(pb::AuthRoleAddRequest { name: name() })));
    if let Err(error) = added
        && !error.to_string().contains("already exists")
    {
        return Err(error);
    }

    let grant = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
    call_rpc!(remote.call_at_most_once(auth.user_grant_role(grant)))?;
    Ok(())
}

fn is_missing_root_role_error(error: &Error) -> bool {
    error.to_string().contains("root user does not have root role")
}

impl PrintableResponse for pb::AuthStatusResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(format!("Authentication Status: {}", self.enabled));
        output.push_line(format!("AuthRevision: {}", self.auth_revision));
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        output.push_field("Enabled", self.enabled);
        output.push_field("AuthRevision", self.auth_revision);
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let fields = json_object! { "enabled": self.enabled, "authRevision": self.auth_revision };
        json_with_header(self.header, fields)
    }

    fn to_json(&self) -> OrderedJson {
        json_object! { "enabled": self.enabled, "auth_revision": self.auth_revision }
    }
}

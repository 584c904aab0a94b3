//! `netpipe kv auth`

use clap::Subcommand;

use super::prelude::*;

/// Enable or disable authentication
#[derive(Debug, Subcommand)]
pub enum Auth {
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

impl Auth {
    pub async fn run(self, remote: Remote, printer: Printer<'_>) -> Result<()> {
        match self {
            Self::Enable => enable(&remote, printer).await,
            Self::Disable => {
                let done = rpc!(remote.call(auth.auth_disable(pb::AuthDisableRequest {})))?;
                let json = object! { "enabled": false };
                printer.print(&Done::new(done.header, "Authentication Disabled", json))
            }
            Self::Status => printer.print(&rpc!(
                remote.call(auth.auth_status(pb::AuthStatusRequest {}))
            )?),
        }
    }
}

async fn enable(remote: &Remote, printer: Printer<'_>) -> Result<()> {
    let enable = || async { rpc!(remote.call(auth.auth_enable(pb::AuthEnableRequest {}))) };
    let done = match enable().await {
        Err(error) if lacks_the_role(&error) => {
            let name = || "root".to_owned();
            match rpc!(remote.call(auth.role_add(pb::AuthRoleAddRequest { name: name() }))) {
                Err(error) if !error.to_string().contains("already exists") => return Err(error),
                _ => {}
            }
            let grant = pb::AuthUserGrantRoleRequest {
                user: name(),
                role: name(),
            };
            rpc!(remote.call(auth.user_grant_role(grant)))?;
            enable().await?
        }
        done => done?,
    };
    let json = object! { "enabled": true };
    printer.print(&Done::new(done.header, "Authentication Enabled", json))
}

/// Whether the error is that the user `root` lacks the role `root`.
fn lacks_the_role(error: &Error) -> bool {
    error
        .to_string()
        .contains("root user does not have root role")
}

impl Answer for pb::AuthStatusResponse {
    fn simple(&self, page: &mut Page) {
        page.line(format!("Authentication Status: {}", self.enabled));
        page.line(format!("AuthRevision: {}", self.auth_revision));
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        page.field("Enabled", self.enabled);
        page.field("AuthRevision", self.auth_revision);
    }

    fn etcd(&self, _hex: bool) -> Json {
        let fields = object! { "enabled": self.enabled, "authRevision": self.auth_revision };
        headed(self.header, fields)
    }

    fn json(&self) -> Json {
        object! { "enabled": self.enabled, "auth_revision": self.auth_revision }
    }
}

//! The `netpipe fabric token` and `netpipe fabric rotate-ca` commands.
//!
//! Tokens are listed and revoked by an ID, so that the secret is not shown again.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use netpipe_base::{Result, unix_now_secs};
use netpipe_console::GlobalOptions;
use netpipe_console::output::{ConsolePrinter, split_column_names};
use netpipe_context::StoreAccessMode;
use netpipe_fabric::{CaRotationOutcome, FabricAdminClient, TokenId};
use netpipe_spec::join_with_commas;
use netpipe_sys::signal::Interrupt;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct JoinTokenCommand {
    #[command(subcommand)]
    verb: Option<JoinTokenSubcommand>,
    /// The lifetime of the token, such as 90s, 30m or 2h; at most 8760h
    #[arg(long, value_name = "TIME", default_value = "1h")]
    #[arg(value_parser = netpipe_console::seconds_parser::<u64>(1..=31_536_000))]
    ttl: u64,
    /// The number of hosts that can join with the token
    #[arg(long, value_name = "N", default_value = "1")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
}

#[derive(Debug, Subcommand)]
enum JoinTokenSubcommand {
    /// List the IDs of the valid join tokens
    #[command(after_long_help = "\
Example:
  netpipe fabric token list")]
    #[command(visible_alias = "ls")]
    List,
    /// Revoke a join token; hosts that have already joined stay in the fabric
    #[command(after_long_help = "\
Examples:
  netpipe fabric token revoke 3f9a61c07b2e
  netpipe fabric token revoke --all")]
    Revoke {
        /// The token, or its ID from `netpipe fabric token list`
        #[arg(required_unless_present = "all")]
        token: Option<String>,
        /// Revoke all tokens
        #[arg(long, conflicts_with = "token")]
        all: bool,
    },
}

impl JoinTokenCommand {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        let open_admin = |operation| {
            let ctx = global.build_context(StoreAccessMode::Read, Interrupt::default())?;
            FabricAdminClient::open_for_command(&ctx, operation)
        };

        match self.verb {
            None => {
                let token = open_admin("create a token")?.create_token(self.ttl, self.uses)?;
                let view = json!({
                    "token": token.to_string(), "expires": token.expires, "uses": self.uses,
                    "id": token.id().to_string(),
                });
                out.print_json_or_line(&view, &token.to_string());
                Ok(())
            }
            Some(JoinTokenSubcommand::List) => {
                print_token_ids_expiry_and_uses(&open_admin("list the tokens")?, out)
            }
            Some(JoinTokenSubcommand::Revoke { token, .. }) => {
                // Parse the token here and not in clap, whose errors would quote the secret.
                let id: Option<TokenId> = token.map(|arg| arg.parse()).transpose()?;
                let admin = open_admin("revoke a token")?;
                // clap requires either a token or `--all`, so a missing ID means all tokens.
                let ids = match id {
                    Some(id) => {
                        admin.revoke_token(id)?;
                        vec![id]
                    }
                    None => admin.revoke_all_tokens()?,
                };

                let ids = Vec::from_iter(ids.iter().map(ToString::to_string));
                out.print_json(&json!({ "revoked": ids }));
                for id in &ids {
                    out.print_line(&format!("revoked: token {id}"));
                }
                if ids.is_empty() {
                    out.print_line("unchanged: the fabric has no token");
                }
                Ok(())
            }
        }
    }
}

fn print_token_ids_expiry_and_uses(admin: &FabricAdminClient, out: &ConsolePrinter) -> Result<()> {
    let tokens = admin.list_valid_tokens()?;
    let views = tokens.iter().map(
        |(id, token)| json!({ "id": id.to_string(), "expires": token.expires, "uses": token.uses }),
    );
    out.print_json(&views.collect::<Vec<_>>());

    let rows = tokens.iter().map(|(id, token)| {
        let minutes = token.expires.saturating_sub(unix_now_secs()).div_ceil(60);
        vec![
            id.to_string(),
            format!("in {}h{:02}m", minutes / 60, minutes % 60),
            token.uses.map_or("any".into(), |uses_left| uses_left.to_string()),
        ]
    });
    out.print_table(&split_column_names("ID EXPIRES USES"), rows);
    Ok(())
}

pub fn rotate_ca(global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
    let ctx = global.build_context(StoreAccessMode::Read, Interrupt::default())?;
    let rotated = FabricAdminClient::open_for_command(&ctx, "replace the CA")?.rotate_ca(&ctx)?;
    out.print_json(&print_ca_rotation(out, &rotated));
    Ok(())
}

/// Prints the outcome of a CA rotation as text, and returns it as JSON.
pub fn print_ca_rotation(
    out: &ConsolePrinter,
    CaRotationOutcome { ca, outdated_hosts }: &CaRotationOutcome,
) -> Value {
    out.print_line("replaced: the fabric's CA; all tokens are revoked");
    if !outdated_hosts.is_empty() {
        out.print_warning(&format!(
            "these hosts trust the old CA until their agents reach a manager: {}",
            join_with_commas(outdated_hosts)
        ));
    }
    out.print_line(
        "next: earlier backups have the old CA, so create a new backup on a manager: netpipe \
         fabric backup FILE",
    );
    json!({ "ca": ca, "behind": outdated_hosts })
}
